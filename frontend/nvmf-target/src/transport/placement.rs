//! Queue placement: has a Connect screened and its host authenticated, and moves the connection, with any bytes
//! already received, to the core with the fewest queues (NVME N6, N14, N20).

use std::marker::PhantomData;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_auth::Credentials;
use ashlar_nvme::fabrics::{ConnectResponse, InvalidParameter};
use ashlar_nvme::status::StatusField;
use ashlar_nvme::{Cntlid, Cqe, Nqn, Qid, Status, redact_host_nqn};
use ashlar_reactor::net::DetachedStream;

use crate::backend::OpenBackend;
use crate::controller::connect::{AdminAdmission, ConnectRejection, IoQueueAdmission};
use crate::controller::{
    Access, Controller, ControllerKind, ControllerSettings, ControllerShared, ControllerState, Host,
};
use crate::target::association::{Association, IoQueueCores};
use crate::target::core_state::{CoreState, Lifecycle};
use crate::target::health::SubsystemHealth;
use crate::target::host_paths::Endpoints;
use crate::target::hosts::HostSlot;
use crate::target::remote_queues::RemoteQueues;
use crate::target::reservations::BackendPersistence;
use crate::target::shared::QueueKind;
use crate::target::shares::{Charge, Claim, ConnectionShortage};
use crate::transport::authentication::{self, Exchange};
use crate::transport::binding::TCP_BINDING;
use crate::transport::handshake::{self, Connect, ConnectionParams, HandshakeError, Input};
use crate::transport::holders;
use crate::transport::pending_connection::PendingConnection;
use crate::transport::queue::{Queue, QueueParts, QueueRole};
use crate::transport::screening::{self, Screened};
use crate::transport::tasks;

/// The connection state sent to the destination core.
struct Handoff {
    socket: DetachedStream,
    params: ConnectionParams,
    connect: Connect,
    surplus: Vec<u8>,
    local: SocketAddr,
    peer: SocketAddr,
    credentials: Credentials,
    answered: Option<Answered>,
    charge: Charge,
}

/// The state of a connection whose Connect was answered before placement, so that the host could authenticate.
#[derive(Clone, Copy)]
struct Answered {
    cntlid: Cntlid,
    /// Commands completed so far, including Connect.
    commands: u16,
}

/// Why a connection did not become a queue.
struct PlacementError {
    /// `None` if the connection was lost on the way to another core.
    socket: Option<DetachedStream>,
    rejection: ConnectRejection,
}

impl PlacementError {
    const LOST: Self = Self { socket: None, rejection: ConnectRejection::BUSY };

    fn new(socket: DetachedStream, rejection: ConnectRejection) -> Self {
        Self { socket: Some(socket), rejection }
    }
}

/// Turns the connection into a queue, or rejects it.
pub(crate) async fn place<F: OpenBackend>(state: &Rc<CoreState<F>>, mut pending: PendingConnection<F>) {
    let connect = pending.connect.clone();
    let framing = pending.params.framing;
    let rejected = |rejection: ConnectRejection| {
        let host = connect.data.host();
        let subsystem = connect.data.subsystem();
        let host = host.map_or_else(|_| "?".to_owned(), |host| redact_host_nqn(host.as_str()));
        let subsystem = subsystem.map_or_else(|_| "?".to_owned(), |subsystem| subsystem.to_string());
        let reason = rejection.status.fabrics_name().unwrap_or("unknown status");
        if let Some(suppressed) = state.acceptors.rejection_log.allow(ashlar_reactor::now()) {
            tracing::info!(host, subsystem, reason, suppressed, "host connect rejected");
        }
        let field = StatusField::new(rejection.status, rejection.retry());
        HandshakeError::Rejected(framing, Cqe::with_field(connect.cid, 0, field).with_dw0(rejection.dw0))
    };
    let Screened { admin, challenge } = match screening::screen(state, &pending).await {
        Ok(screened) => screened,
        Err(rejection) => return handshake::reject(&pending.stream, rejected(rejection)).await,
    };
    let mut answered = None;
    if let Some(challenge) = challenge {
        let cntlid = challenge.cntlid;
        let Some(success) = authentication::authenticate(state, &mut pending, challenge).await else {
            return;
        };
        pending.credentials.dhchap = Some(success.authenticated.key);
        answered = Some(Answered { cntlid, commands: success.commands });
    }
    let is_admitted = match &admin {
        Some(admission) => {
            let endpoints = Endpoints { portal: pending.local, source: pending.peer.ip().to_canonical() };
            holders::admit(state, admission, endpoints).await
        }
        None => true,
    };
    let charged = if is_admitted { charge(state, &pending, admin.as_ref()) } else { None };
    let PendingConnection { stream, credentials, params, surplus, local, peer, slot, .. } = pending;
    // A refusal after the authentication answers the commands that have arrived since.
    let unanswered = if answered.is_some() { surplus.clone() } else { Vec::new() };
    let (stream, rejection) = match charged {
        Some(charge) => match stream.detach() {
            Ok(socket) => {
                let connect = pending.connect;
                let handoff =
                    Handoff { socket, params, connect, surplus, local, peer, credentials, answered, charge };
                let placed = match admin {
                    Some(admission) => place_admin(state, handoff, admission).await,
                    None => place_io(state, handoff).await,
                };
                let Err(error) = placed else { return slot.keep() };
                (error.socket.map(DetachedStream::attach), error.rejection)
            }
            // Not expected: this fails only if the stream has I/O in flight.
            Err(stream) => (Some(stream), ConnectRejection::BUSY),
        },
        None => (Some(stream), ConnectRejection::BUSY),
    };
    let error = rejected(rejection);
    let Some(stream) = stream else { return };
    let Some(answered) = answered else { return handshake::reject(&stream, error).await };
    let input = Input { stream: &stream, bytes: unanswered };
    let exchange = Exchange::new(&state.context, input, params, &connect, peer);
    exchange.refuse(answered.commands, state.shared.limits.connect_timeout).await;
    stream.shut_down();
}

/// Charges a connection to the shares of its project and host, unless one is used up. The host must have authenticated
/// if it has to, or anyone could use up its shares.
fn charge<F: OpenBackend>(
    state: &CoreState<F>,
    pending: &PendingConnection<F>,
    admin: Option<&AdminAdmission>,
) -> Option<Charge> {
    // The path of an I/O controller watches the admin queue through a second descriptor.
    let is_watched = admin.is_some_and(|admission| admission.kind == ControllerKind::Io);
    let claim = Claim {
        parties: pending.connect.parties(),
        address: pending.peer.ip(),
        cost: if is_watched { 2 } else { 1 },
    };
    match state.shares.charge(&state.context.inventory(), claim, state.shared.limits.connections) {
        Ok(charge) => Some(charge),
        Err(shortage) => {
            state.shared.record_shortage(ashlar_reactor::now(), shortage);
            None
        }
    }
}

async fn place_admin<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    handoff: Handoff,
    admission: AdminAdmission,
) -> Result<(), PlacementError> {
    let host = HostSlot::new(admission.kind, &admission.host_nqn, handoff.peer, &handoff.credentials);
    let subsystem = admission.subsystem.clone();
    let host_id = admission.host_id;
    if !state.hosts.acquire_slot(&host, &subsystem, host_id, &state.shared.limits) {
        let shortage = ConnectionShortage::Controllers(handoff.peer.ip());
        state.shared.record_shortage(ashlar_reactor::now(), shortage);
        return Err(PlacementError::new(handoff.socket, ConnectRejection::BUSY));
    }
    let counts = &state.shared.connection_counts;
    let core = match handoff.answered {
        Some(answered) => {
            let owner = state.shared.owner_of(answered.cntlid);
            counts.assign_admin_to(owner);
            owner
        }
        None => state.shared.assign_admin_core(state.acceptors.nic_node(handoff.local)),
    };
    let open =
        move |remote_state: Rc<CoreState<F>>| async move { open_admin(&remote_state, handoff, admission) };
    let outcome = match state.shared.run_on(core, open).await {
        Ok(Some(outcome)) => outcome,
        Ok(None) | Err(_) => Err(PlacementError::LOST),
    };
    if outcome.is_err() {
        counts.unassign(QueueKind::Admin, core);
        state.hosts.release_slot(&host, &subsystem, host_id);
    }
    outcome
}

fn open_admin<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    handoff: Handoff,
    admission: AdminAdmission,
) -> Result<(), PlacementError> {
    let Handoff { socket, params, connect, surplus, local, peer, credentials, answered, charge } = handoff;
    let busy = |socket| Err(PlacementError::new(socket, ConnectRejection::BUSY));
    if state.lifecycle.get() == Lifecycle::Stopping {
        return busy(socket);
    }
    // The policy may have changed since the accepting core checked it. The host's next attempt meets the new one.
    if !state.context.inventory().accepts(&admission.subsystem, &admission.host_nqn, peer.ip(), &credentials)
    {
        return busy(socket);
    }
    let proposed = answered.map(|answered| answered.cntlid);
    let Some(cntlid) = unused_cntlid(state, &admission.subsystem, proposed) else { return busy(socket) };
    let Some(namespaces) = state.subsystem(&admission.subsystem) else { return busy(socket) };
    let AdminAdmission { kind, host_nqn, host_id, permission, subsystem, kato_ms, entries, flow_control } =
        admission;
    let cores = state.shared.cores.count();
    let host = Host { nqn: host_nqn, id: host_id, permission };
    let shared = Arc::new(ControllerShared::new(cntlid, kind, host, subsystem, state.context.id, cores));
    let queue_cores = Rc::new(IoQueueCores::default());
    let controller = new_controller(state, &shared, &queue_cores, kato_ms, local);
    // The accepting core may have validated the Connect before the host's access was revoked.
    if controller.access() == Access::Revoked {
        let rejection = ConnectRejection::status(Status::CONNECT_INVALID_HOST);
        return Err(PlacementError::new(socket, rejection));
    }
    let queue = Queue::new(QueueParts {
        core: Rc::clone(&state.context),
        controller: Arc::clone(&shared),
        subsystem: namespaces,
        role: QueueRole::Admin(Rc::clone(&controller)),
        qid: Qid::ADMIN,
        entries,
        flow_control,
        params,
        stream: socket.attach(),
        peer,
        credentials,
        charge,
    });
    // Without a descriptor to spare, the connection counts as closed, and does not survive a stall.
    if kind == ControllerKind::Io
        && let Ok(admin) = queue.stream.watch()
    {
        shared.path.watch(Box::new(admin));
    }
    let host = redact_host_nqn(shared.host_nqn.as_str());
    let subsystem = &shared.subsystem;
    tracing::info!(controller = %cntlid, host, %subsystem, authenticated = answered.is_some(), "host connected");
    let association = Association::new(controller, Rc::clone(&queue), queue_cores);
    state.associations.borrow_mut().insert(shared.key(), Rc::clone(&association));
    start(state, &queue, &connect, answered, surplus);
    Ok(())
}

/// Returns the ID for a new controller: `proposed`, if the host has already been told one. `None` if that is taken or
/// no ID is left.
fn unused_cntlid<F: OpenBackend>(
    state: &CoreState<F>,
    subsystem: &Nqn,
    proposed: Option<Cntlid>,
) -> Option<Cntlid> {
    let cntlid = proposed.or_else(|| state.next_cntlid(subsystem))?;
    // Another host may have taken the proposed ID while this one authenticated.
    if state.association(&(subsystem.clone(), cntlid)).is_some() {
        return None;
    }
    Some(cntlid)
}

/// Creates a controller that reaches its I/O queues, health counters and reservations through this core's state.
fn new_controller<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    shared: &Arc<ControllerShared>,
    queue_cores: &Rc<IoQueueCores>,
    kato_ms: u32,
    local_address: SocketAddr,
) -> Rc<Controller> {
    let health = SubsystemHealth { state: Rc::downgrade(state), subsystem: shared.subsystem.clone() };
    let persistence = BackendPersistence {
        state: Rc::downgrade(state),
        subsystem: shared.subsystem.clone(),
        host: shared.issuer,
    };
    let queues = RemoteQueues::<F> {
        shared: Arc::clone(&state.shared),
        controller: Arc::clone(shared),
        queue_cores: Rc::clone(queue_cores),
        opener: PhantomData,
    };
    let settings = ControllerSettings {
        inventory: Arc::clone(&state.context.inventory()),
        kato_ms,
        binding: TCP_BINDING,
        local_address,
        queues: Rc::new(queues),
        health: Rc::new(health),
        persistence: Rc::new(persistence),
        now: ashlar_reactor::now,
    };
    Controller::new(Arc::clone(shared), settings)
}

async fn place_io<F: OpenBackend>(state: &Rc<CoreState<F>>, handoff: Handoff) -> Result<(), PlacementError> {
    let command = handoff.connect.command;
    let data = handoff.connect.data.clone();
    let cntlid = data.controller();
    let qid = handoff.connect.qid();
    let Ok(subsystem) = data.subsystem() else {
        return Err(PlacementError::new(handoff.socket, ConnectRejection::invalid(InvalidParameter::SUBNQN)));
    };
    let owner = state.shared.owner_of(cntlid);
    let admit = move |remote_state: Rc<CoreState<F>>| async move {
        match remote_state.association(&(subsystem, cntlid)) {
            Some(association) => association.admit(&command, &data).await,
            None => Err(ConnectRejection::UNKNOWN_CONTROLLER),
        }
    };
    let admitted = match state.shared.run_on(owner, admit).await {
        Ok(Some(admitted)) => admitted,
        Ok(None) | Err(_) => Err(ConnectRejection::BUSY),
    };
    let (controller, admission) = match admitted {
        Ok(admitted) => admitted,
        Err(rejection) => return Err(PlacementError::new(handoff.socket, rejection)),
    };
    let endpoints = Endpoints { portal: handoff.local, source: handoff.peer.ip().to_canonical() };
    holders::add_path(state, &controller, endpoints, handoff.connect.cid);
    let counts = &state.shared.connection_counts;
    let weights =
        state.subsystem(&controller.subsystem).map(|subsystem| subsystem.core_weights()).unwrap_or_default();
    let core = state.shared.assign_io_core(&weights, state.acceptors.nic_node(handoff.local));
    let key = controller.key();
    let open = move |remote_state: Rc<CoreState<F>>| async move {
        open_io(&remote_state, handoff, controller, admission)
    };
    let outcome = match state.shared.run_on(core, open).await {
        Ok(Some(outcome)) => outcome,
        Ok(None) | Err(_) => Err(PlacementError::LOST),
    };
    let placed_on = outcome.is_ok().then_some(core);
    let finish = move |remote_state: Rc<CoreState<F>>| async move {
        if let Some(association) = remote_state.association(&key) {
            association.finish_placement(qid, placed_on);
            remote_state.shared.record_connection_change();
        }
    };
    let _stopped = state.shared.run_on(owner, finish).await;
    if outcome.is_err() {
        counts.unassign(QueueKind::Io, core);
    }
    outcome
}

fn open_io<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    handoff: Handoff,
    controller: Arc<ControllerShared>,
    admission: IoQueueAdmission,
) -> Result<(), PlacementError> {
    let Handoff { socket, params, connect, surplus, peer, credentials, answered, charge, .. } = handoff;
    let unknown = |socket| Err(PlacementError::new(socket, ConnectRejection::UNKNOWN_CONTROLLER));
    // The association may have ended while the connection was being moved.
    if state.lifecycle.get() != Lifecycle::Running || controller.state() != ControllerState::Ready {
        return unknown(socket);
    }
    let Some(namespaces) = state.subsystem(&controller.subsystem) else { return unknown(socket) };
    if !state.context.inventory().accepts(
        &controller.subsystem,
        &controller.host_nqn,
        peer.ip(),
        &credentials,
    ) {
        // The controller is about to end for the same reason. The host may retry with a new one.
        return unknown(socket);
    }
    let IoQueueAdmission { qid, entries, flow_control } = admission;
    let queue = Queue::new(QueueParts {
        core: Rc::clone(&state.context),
        controller,
        subsystem: namespaces,
        role: QueueRole::Io,
        qid,
        entries,
        flow_control,
        params,
        stream: socket.attach(),
        peer,
        credentials,
        charge,
    });
    start(state, &queue, &connect, answered, surplus);
    Ok(())
}

fn start<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    queue: &Rc<Queue<F>>,
    connect: &Connect,
    answered: Option<Answered>,
    surplus: Vec<u8>,
) {
    state.add_queue(queue);
    queue.record_traffic();
    if let Some(answered) = answered {
        for _ in 0..answered.commands {
            queue.advance_sqhd();
        }
    } else {
        let granted = ConnectResponse::default().with_cntlid(queue.controller.cntlid.0);
        let sqhd = queue.advance_sqhd();
        // Cannot fail: the outbox is new and empty.
        let _ = queue.outbox.response(Cqe::new(connect.cid, sqhd, Status::SUCCESS).with_dw0(granted.0));
    }
    tasks::start(state, queue, surplus);
}
