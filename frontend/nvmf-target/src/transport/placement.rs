//! Queue placement: validates a Connect, authenticates the host, and moves the connection, with any bytes already
//! received, to the core with the fewest queues (NVME N6, N14, N20).

use std::marker::PhantomData;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_auth::dhchap::{Failure, Parties};
use ashlar_auth::{Credentials, Requirement, Violation};
use ashlar_nvme::fabrics::{ConnectResponse, InvalidParameter};
use ashlar_nvme::status::StatusField;
use ashlar_nvme::{Cntlid, Cqe, Nqn, Qid, Status, redact_host_nqn};
use ashlar_reactor::net::{DetachedStream, MaybeTlsStream};

use crate::backend::OpenBackend;
use crate::controller::connect::{self, AdminAdmission, ConnectRejection, IoQueueAdmission};
use crate::controller::{
    Access, Controller, ControllerKind, ControllerSettings, ControllerShared, ControllerState,
};
use crate::inventory::Portal;
use crate::limits::CONNECT_GRACE_PERIOD;
use crate::target::association::{Association, HostSlot, IoQueueCores, RemoteQueues, SubsystemHealth};
use crate::target::core_state::{CoreState, Lifecycle};
use crate::target::reservations::BackendPersistence;
use crate::target::shared::QueueKind;
use crate::transport::accept::ConnectionSlot;
use crate::transport::authentication::{self, AuthenticationRequest};
use crate::transport::binding::TCP_BINDING;
use crate::transport::handshake::{self, Connect, HandshakeError};
use crate::transport::queue::{ConnectionParams, Queue, QueueParts, QueueRole};
use crate::transport::tasks;

/// A connection that has sent Connect and awaits placement.
pub(crate) struct PendingConnection<F: OpenBackend> {
    pub(crate) stream: MaybeTlsStream,
    /// The names in the PSK identity, if the connection uses TLS.
    pub(crate) identity: Option<Parties>,
    pub(crate) credentials: Credentials,
    pub(crate) params: ConnectionParams,
    pub(crate) connect: Connect,
    pub(crate) surplus: Vec<u8>,
    pub(crate) portal: Portal,
    pub(crate) local: SocketAddr,
    pub(crate) peer: SocketAddr,
    pub(crate) slot: ConnectionSlot<F>,
}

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
}

/// The state of a connection whose Connect was answered before placement, so that the host could authenticate.
#[derive(Clone, Copy)]
struct Answered {
    cntlid: Cntlid,
    /// Commands completed so far, including Connect.
    commands: u16,
}

/// A Connect that passed the checks that need no controller.
struct Screened {
    /// `None` for an I/O queue.
    admin: Option<AdminAdmission>,
    /// If the host must authenticate: its names, and the controller ID and request with which to answer.
    challenge: Option<(Parties, Cntlid, AuthenticationRequest)>,
}

/// A connection that the destination core rejected and handed back.
struct RejectedConnection {
    socket: DetachedStream,
    rejection: ConnectRejection,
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
    let Screened { admin, challenge } = match screen(state, &pending).await {
        Ok(screened) => screened,
        Err(rejection) => return handshake::reject(&pending.stream, rejected(rejection)).await,
    };
    let mut answered = None;
    if let Some((parties, cntlid, request)) = challenge {
        let authenticated = authentication::authenticate(state, &mut pending, parties, cntlid, request).await;
        let Some((authenticated, commands)) = authenticated else { return };
        pending.credentials.dhchap = Some(authenticated.key);
        answered = Some(Answered { cntlid, commands });
    }
    let PendingConnection { stream, credentials, params, connect, surplus, local, peer, slot, .. } = pending;
    let outcome = match stream.detach() {
        Ok(socket) => {
            let handoff = Handoff { socket, params, connect, surplus, local, peer, credentials, answered };
            let placed = match admin {
                Some(admission) => place_admin(state, handoff, admission).await,
                None => place_io(state, handoff).await,
            };
            placed.map_err(|(socket, rejection)| (socket.map(DetachedStream::attach), rejection))
        }
        // Not expected: this fails only if the stream has I/O in flight.
        Err(stream) => Err((Some(stream), ConnectRejection::BUSY)),
    };
    let Err((stream, rejection)) = outcome else { return slot.keep() };
    let error = rejected(rejection);
    if let Some(stream) = stream {
        // Once Connect has been answered, only closing the connection can make the host retry.
        handshake::reject(&stream, if answered.is_some() { HandshakeError::Disconnected } else { error })
            .await;
    }
}

/// Validates a Connect against the inventory and the security policy. Takes no controller ID and no queue ID.
async fn screen<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    pending: &PendingConnection<F>,
) -> Result<Screened, ConnectRejection> {
    let PendingConnection { connect: Connect { command, data, .. }, portal, credentials, .. } = pending;
    let is_admin = Qid(command.qid.get()).is_admin();
    if !is_admin && portal.discovery_only {
        return Err(ConnectRejection::UNKNOWN_CONTROLLER);
    }
    let named =
        data.host().ok().zip(data.subsystem().ok()).map(|(host, subsystem)| Parties { host, subsystem });
    if let Some(identity) = pending.identity.as_ref().filter(|&identity| Some(identity) != named.as_ref()) {
        state.record_authentication_failure(identity, pending.peer, Failure::TlsIdentity);
        return Err(ConnectRejection::status(Status::CONNECT_INVALID_HOST));
    }
    let check = || {
        let inventory = Arc::clone(&state.inventory.borrow());
        let admin = is_admin.then(|| connect::check_admin(command, data, &inventory, portal)).transpose()?;
        // Placement rejects an I/O Connect with invalid or unknown names.
        let violation = named.clone().and_then(|parties| {
            let policy = inventory.security(&parties.subsystem).cloned().unwrap_or_default();
            let violation = match portal.tls {
                Requirement::Required if credentials.tls.is_none() => Violation::TlsRequired,
                _ => policy.check(&parties.host, credentials).err()?,
            };
            let request = match violation {
                Violation::NotAuthenticated => Ok(AuthenticationRequest::Transaction),
                Violation::TlsRequired if is_admin && policy.allows_concatenation(&parties.host) => {
                    Ok(AuthenticationRequest::Concatenation)
                }
                _ => Err(violation),
            };
            Some((parties, request))
        });
        Ok::<_, ConnectRejection>((admin, violation))
    };
    let mut checked = check();
    let unknown = [Status::CONNECT_INVALID_HOST, Status::CONNECT_INVALID_PARAMETERS];
    if matches!(&checked, Err(rejection) if unknown.contains(&rejection.status))
        || matches!(checked, Ok((_, Some((_, Err(Violation::NoKey))))))
    {
        ashlar_reactor::sleep(CONNECT_GRACE_PERIOD).await;
        checked = check();
    }
    match checked? {
        (admin, None) => Ok(Screened { admin, challenge: None }),
        (admin, Some((parties, Ok(request)))) => {
            let cntlid = propose_cntlid(state, pending, parties.subsystem.clone()).await?;
            Ok(Screened { admin, challenge: Some((parties, cntlid, request)) })
        }
        (_, Some((parties, Err(violation)))) => {
            state.record_authentication_failure(&parties, pending.peer, violation.into());
            // An I/O queue's controller has ended for the same reason. The host learns why when it reconnects.
            let invalid_host = ConnectRejection::status(Status::CONNECT_INVALID_HOST);
            Err(if is_admin { invalid_host } else { ConnectRejection::UNKNOWN_CONTROLLER })
        }
    }
}

/// Returns the controller ID for a host that has yet to authenticate: that of the existing controller for an I/O
/// queue, or one that is unused now. It is not reserved, so that unauthenticated hosts cannot exhaust the IDs.
async fn propose_cntlid<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    pending: &PendingConnection<F>,
    subsystem: Nqn,
) -> Result<Cntlid, ConnectRejection> {
    let Connect { command, data, .. } = pending.connect.clone();
    let proposed = if Qid(command.qid.get()).is_admin() {
        let core = state.shared.assign_core(QueueKind::Admin, state.acceptors.nic_node(pending.local));
        state.shared.connection_counts.unassign(QueueKind::Admin, core);
        state.shared.run_on(core, move |remote_state: Rc<CoreState<F>>| async move {
            remote_state.next_cntlid(&subsystem).ok_or(ConnectRejection::BUSY)
        })
    } else {
        let cntlid = data.controller();
        let credentials = pending.credentials.clone();
        state.shared.run_on(state.shared.owner_of(cntlid), move |remote_state: Rc<CoreState<F>>| async move {
            let association = remote_state.association(&(subsystem, cntlid));
            let association = association.ok_or(ConnectRejection::UNKNOWN_CONTROLLER)?;
            association.check(&command, &data, &credentials).map(|()| cntlid)
        })
    };
    proposed.await.ok().flatten().unwrap_or(Err(ConnectRejection::BUSY))
}

/// Result of placement. The error has no socket if the connection was lost on the way to another core.
type PlacementResult = Result<(), (Option<DetachedStream>, ConnectRejection)>;

async fn place_admin<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    handoff: Handoff,
    admission: AdminAdmission,
) -> PlacementResult {
    let host = HostSlot::new(admission.kind, (&admission.host_nqn, handoff.peer), &handoff.credentials);
    if !state.acquire_host_slot(&host) {
        return Err((Some(handoff.socket), ConnectRejection::BUSY));
    }
    let counts = &state.shared.connection_counts;
    let core = match handoff.answered {
        Some(answered) => {
            let owner = state.shared.owner_of(answered.cntlid);
            counts.assign_admin_to(owner);
            owner
        }
        None => state.shared.assign_core(QueueKind::Admin, state.acceptors.nic_node(handoff.local)),
    };
    let open =
        move |remote_state: Rc<CoreState<F>>| async move { open_admin(&remote_state, handoff, admission) };
    let outcome = match state.shared.run_on(core, open).await {
        Ok(Some(outcome)) => outcome,
        Ok(None) | Err(_) => Err(None),
    };
    match outcome {
        Ok(()) => Ok(()),
        Err(returned) => {
            counts.unassign(QueueKind::Admin, core);
            state.release_host_slot(&host);
            Err(returned.map_or((None, ConnectRejection::BUSY), |returned| {
                (Some(returned.socket), returned.rejection)
            }))
        }
    }
}

fn open_admin<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    handoff: Handoff,
    admission: AdminAdmission,
) -> Result<(), Option<RejectedConnection>> {
    let Handoff { socket, params, connect, surplus, local, peer, credentials, answered } = handoff;
    let busy = |socket| Err(Some(RejectedConnection { socket, rejection: ConnectRejection::BUSY }));
    let AdminAdmission { kind, host_nqn, host_id, permission, subsystem, kato_ms, entries, flow_control } =
        admission;
    if state.lifecycle.get() == Lifecycle::Stopping {
        return busy(socket);
    }
    // The policy may have changed since the accepting core checked it. The host's next attempt meets the new one.
    if !state.inventory.borrow().accepts(&subsystem, &host_nqn, &credentials) {
        return busy(socket);
    }
    let cntlid = answered.map(|answered| answered.cntlid).or_else(|| state.next_cntlid(&subsystem));
    // Another host may have taken the proposed ID while this one authenticated.
    let is_free = |cntlid: &Cntlid| state.association(&(subsystem.clone(), *cntlid)).is_none();
    let Some(cntlid) = cntlid.filter(is_free) else { return busy(socket) };
    let Some(namespaces) = state.subsystem(&subsystem) else { return busy(socket) };
    let cores = state.shared.cores.count();
    let health = SubsystemHealth { state: Rc::downgrade(state), subsystem: subsystem.clone() };
    let host = (host_nqn, host_id, permission);
    let shared = Arc::new(ControllerShared::new(cntlid, kind, host, subsystem, state.id, cores));
    let persistence = BackendPersistence {
        state: Rc::downgrade(state),
        subsystem: shared.subsystem.clone(),
        host: shared.issuer,
    };
    let queue_cores = Rc::new(IoQueueCores::default());
    let queues = RemoteQueues::<F> {
        shared: Arc::clone(&state.shared),
        controller: Arc::clone(&shared),
        queue_cores: Rc::clone(&queue_cores),
        opener: PhantomData,
    };
    let controller = Controller::new(
        Arc::clone(&shared),
        ControllerSettings {
            inventory: Arc::clone(&state.inventory.borrow()),
            kato_ms,
            binding: TCP_BINDING,
            local_address: local,
            queues: Rc::new(queues),
            health: Rc::new(health),
            persistence: Rc::new(persistence),
            now: ashlar_reactor::now,
        },
    );
    // The accepting core may have validated the Connect before the host's access was revoked.
    if controller.access() == Access::Revoked {
        let rejection = ConnectRejection::status(Status::CONNECT_INVALID_HOST);
        return Err(Some(RejectedConnection { socket, rejection }));
    }
    let queue = Queue::new(QueueParts {
        core: Rc::clone(state),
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

async fn place_io<F: OpenBackend>(state: &Rc<CoreState<F>>, handoff: Handoff) -> PlacementResult {
    let command = handoff.connect.command;
    let data = handoff.connect.data.clone();
    let cntlid = data.controller();
    let qid = Qid(command.qid.get());
    let Ok(subsystem) = data.subsystem() else {
        return Err((Some(handoff.socket), ConnectRejection::invalid(InvalidParameter::SUBNQN)));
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
        Err(rejection) => return Err((Some(handoff.socket), rejection)),
    };
    state.add_host_path(&controller);
    let counts = &state.shared.connection_counts;
    let core = state.shared.assign_core(QueueKind::Io, state.acceptors.nic_node(handoff.local));
    let key = controller.key();
    let open = move |remote_state: Rc<CoreState<F>>| async move {
        open_io(&remote_state, handoff, controller, admission)
    };
    let outcome = match state.shared.run_on(core, open).await {
        Ok(Some(outcome)) => outcome,
        Ok(None) | Err(_) => Err(None),
    };
    let placed_on = outcome.is_ok().then_some(core);
    let finish = move |remote_state: Rc<CoreState<F>>| async move {
        if let Some(association) = remote_state.association(&key) {
            association.finish_placement(qid, placed_on);
            remote_state.shared.record_connection_change();
        }
    };
    let _stopped = state.shared.run_on(owner, finish).await;
    match outcome {
        Ok(()) => Ok(()),
        Err(returned) => {
            counts.unassign(QueueKind::Io, core);
            Err(returned.map_or((None, ConnectRejection::BUSY), |returned| {
                (Some(returned.socket), returned.rejection)
            }))
        }
    }
}

fn open_io<F: OpenBackend>(
    state: &Rc<CoreState<F>>,
    handoff: Handoff,
    controller: Arc<ControllerShared>,
    admission: IoQueueAdmission,
) -> Result<(), Option<RejectedConnection>> {
    let Handoff { socket, params, connect, surplus, peer, credentials, answered, .. } = handoff;
    let namespaces = state.subsystem(&controller.subsystem);
    // The association may have ended while the connection was being moved.
    let Some(namespaces) = namespaces.filter(|_| {
        state.lifecycle.get() == Lifecycle::Running && controller.state() == ControllerState::Ready
    }) else {
        return Err(Some(RejectedConnection { socket, rejection: ConnectRejection::UNKNOWN_CONTROLLER }));
    };
    if !state.inventory.borrow().accepts(&controller.subsystem, &controller.host_nqn, &credentials) {
        // The controller is about to end for the same reason. The host may retry with a new one.
        return Err(Some(RejectedConnection { socket, rejection: ConnectRejection::UNKNOWN_CONTROLLER }));
    }
    let IoQueueAdmission { qid, entries, flow_control } = admission;
    let queue = Queue::new(QueueParts {
        core: Rc::clone(state),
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
    tasks::start(queue, surplus);
}
