//! Host associations: a controller, its admin queue and the locations of its I/O queues, from Connect to teardown.
//!
//! Teardown (NVME N6, PROTOCOL R9) first marks the controller as ended, so that no core starts another command. It then
//! waits for I/O queues that are still being placed. Next, every core closes its queues of the controller and waits for
//! their started commands. Finally the controller is removed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_auth::Credentials;
use ashlar_backend::{Backend, Provisioning};
use ashlar_nvme::Qid;
use ashlar_nvme::fabrics::{ConnectCommand, ConnectData};
use ashlar_nvme::ids::{CommandId, Nqn, Nsid};
use ashlar_reactor::{CoreId, FifoMutex, Notify};

use crate::backend::OpenBackend;
use crate::controller::connect::{ConnectRejection, IoQueueAdmission};
use crate::controller::{
    AbortFuture, Aborted, Controller, ControllerKind, ControllerShared, ControllerState, HealthCounters,
    HealthSource, Queues,
};
use crate::limits::DISCOVERY_CONTROLLERS_PER_PEER;
use crate::target::core_state::CoreState;
use crate::target::metrics::Operation;
use crate::target::shared::{ACCEPT_CORE, TargetShared};
use crate::transport::queue::{CloseReason, Queue};

/// A host's connection to a subsystem: one controller.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection {
    pub subsystem: Nqn,
    pub host: Nqn,
    /// Remote address of the admin queue.
    pub peer: SocketAddr,
    /// Whether the host authenticated with DH-HMAC-CHAP.
    pub is_authenticated: bool,
    /// Whether all queues use TLS.
    pub is_encrypted: bool,
    /// Whether the admin queue uses a key that a rotation is replacing.
    pub uses_previous_key: bool,
}

/// A controller and its queues, kept on the owner core.
pub(crate) struct Association<F: OpenBackend> {
    pub(crate) controller: Rc<Controller>,
    admin: Rc<Queue<F>>,
    queue_cores: Rc<IoQueueCores>,
    /// Number of I/O queues that are admitted but not yet running on their core.
    pending_placements: Cell<u32>,
    placement_finished: Notify,
    /// Held while a reset closes the I/O queues.
    resetting: FifoMutex,
}

/// The account against which a controller is counted. Anyone can claim a host's NQN for discovery, which must not use
/// up the controllers of the real host (NVME N20).
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum HostSlot {
    Host {
        nqn: Nqn,
        is_anonymous: bool,
    },
    /// Discovery without credentials, from this address.
    Discovery(IpAddr),
}

impl HostSlot {
    /// The result is constant for a queue, because an anonymous queue cannot authenticate later.
    pub(crate) fn new(
        kind: ControllerKind,
        (host, peer): (&Nqn, SocketAddr),
        credentials: &Credentials,
    ) -> Self {
        match (kind, credentials.is_anonymous()) {
            (ControllerKind::Discovery, true) => Self::Discovery(peer.ip()),
            (_, is_anonymous) => Self::Host { nqn: host.clone(), is_anonymous },
        }
    }
}

/// Maps each I/O queue to the core that runs it.
#[derive(Default)]
pub(crate) struct IoQueueCores(RefCell<BTreeMap<Qid, CoreId>>);

impl<F: OpenBackend> Association<F> {
    pub(crate) fn new(
        controller: Rc<Controller>,
        admin: Rc<Queue<F>>,
        queue_cores: Rc<IoQueueCores>,
    ) -> Rc<Self> {
        Rc::new(Self {
            controller,
            admin,
            queue_cores,
            pending_placements: Cell::new(0),
            placement_finished: Notify::new(),
            resetting: FifoMutex::new(),
        })
    }

    /// Returns whether any I/O queue is connected or being placed.
    pub(crate) fn has_io(&self) -> bool {
        self.pending_placements.get() > 0 || !self.queue_cores.0.borrow().is_empty()
    }

    /// Validates the I/O Connect of a host that has yet to authenticate. Takes no queue ID.
    pub(crate) fn check(
        &self,
        command: &ConnectCommand,
        data: &ConnectData,
        credentials: &Credentials,
    ) -> Result<(), ConnectRejection> {
        // The policy alone would admit this if the host chose secure concatenation voluntarily (NVME N23).
        if self.admin.credentials.borrow().tls.is_some() && credentials.tls.is_none() {
            return Err(ConnectRejection::UNKNOWN_CONTROLLER);
        }
        self.controller.check_io_queue(command, data).map(drop)
    }

    /// Validates an I/O Connect. On success the caller must later call [`Association::finish_placement`].
    /// Waits for the queues from before a reset, whose delayed writes must not follow their retries (PROTOCOL R9).
    pub(crate) async fn admit(
        &self,
        command: &ConnectCommand,
        data: &ConnectData,
    ) -> Result<(Arc<ControllerShared>, IoQueueAdmission), ConnectRejection> {
        let shared = self.controller.shared();
        let _after_reset = self.resetting.lock().await;
        if self.admin.is_closed() || shared.state() == ControllerState::Ended {
            return Err(ConnectRejection::UNKNOWN_CONTROLLER);
        }
        let admission = self.controller.admit_io_queue(command, data)?;
        self.pending_placements.set(self.pending_placements.get() + 1);
        Ok((Arc::clone(shared), admission))
    }

    /// Records that an admitted queue is running on `core`, or releases it if placement failed (`None`).
    pub(crate) fn finish_placement(&self, qid: Qid, core: Option<CoreId>) {
        match core {
            Some(core) => {
                self.queue_cores.0.borrow_mut().insert(qid, core);
            }
            None => self.controller.release_io_queue(qid),
        }
        self.pending_placements.set(self.pending_placements.get().saturating_sub(1));
        self.placement_finished.notify_all();
    }

    /// Releases a queue after all its commands have finished.
    pub(crate) fn release(&self, qid: Qid) {
        self.queue_cores.0.borrow_mut().remove(&qid);
        self.controller.release_io_queue(qid);
    }

    /// Ends the association. [`Association::tear_down`] follows once the admin queue has drained.
    pub(crate) fn end(&self, reason: CloseReason) {
        self.controller.end();
        self.admin.close(reason);
    }

    /// Closes the I/O queues of a controller that was disabled.
    pub(crate) async fn reset(&self, state: &Rc<CoreState<F>>) {
        let _resetting = self.resetting.lock().await;
        self.drain_io_queues(state).await;
    }

    /// Closes the I/O queues on all cores and waits for their commands to finish.
    async fn drain_io_queues(&self, state: &Rc<CoreState<F>>) {
        while self.pending_placements.get() > 0 {
            self.placement_finished.notified().await;
        }
        let mut tasks = Vec::new();
        for core in state.shared.cores.ids() {
            let shared = Arc::clone(&state.shared);
            let controller = Arc::clone(self.controller.shared());
            tasks.push(ashlar_reactor::spawn_join(async move {
                let drain = move |remote_state: Rc<CoreState<F>>| remote_state.drain_io_queues(controller);
                let _stopped = shared.run_on(core, drain).await;
            }));
        }
        for drain in tasks {
            // A stopping core drops its own queues.
            let _ = drain.await;
        }
    }

    /// Closes the I/O queues and removes the controller, after the admin queue has closed and drained.
    pub(crate) async fn tear_down(&self, state: &Rc<CoreState<F>>) {
        self.controller.end();
        self.drain_io_queues(state).await;
        let shared = self.controller.shared();
        let removed = state.associations.borrow_mut().remove(&shared.key());
        drop(removed);
        state.shared.record_connection_change();
        let host =
            HostSlot::new(shared.kind, (&shared.host_nqn, self.admin.peer), &self.admin.credentials.borrow());
        let controller = Arc::clone(shared);
        let release = move |remote_state: Rc<CoreState<F>>| async move {
            remote_state.release_host_slot(&host);
            remote_state.remove_host_path(&controller);
        };
        let _stopped = state.shared.run_on(ACCEPT_CORE, release).await;
    }
}

impl<F: OpenBackend> CoreState<F> {
    /// Lists this core's controllers that have not ended.
    pub(crate) fn connections(&self) -> Vec<Connection> {
        let associations = self.associations.borrow();
        let queues = associations.values().map(|association| &association.admin);
        let inventory = self.inventory.borrow();
        let describe = |admin: &Rc<Queue<F>>| Connection {
            subsystem: admin.controller.subsystem.clone(),
            host: admin.controller.host_nqn.clone(),
            peer: admin.peer,
            is_authenticated: admin.credentials.borrow().dhchap.is_some(),
            is_encrypted: admin.stream.as_plaintext().is_none(),
            uses_previous_key: inventory.security(&admin.controller.subsystem).is_some_and(|policy| {
                policy.uses_previous_key(&admin.controller.host_nqn, &admin.credentials.borrow())
            }),
        };
        queues.filter(|admin| !admin.is_closed()).map(describe).collect()
    }

    /// Ends the controllers whose writes a new one may be about to retry (PROTOCOL R9). Runs on the accepting core.
    pub(crate) fn add_host_path(&self, controller: &Arc<ControllerShared>) {
        let mut all = self.host_paths.borrow_mut();
        let siblings = all.entry((controller.host_nqn.clone(), controller.subsystem.clone())).or_default();
        if controller.path.join(siblings.first().map(|sibling| &sibling.path)) {
            siblings.iter().filter(|sibling| sibling.path.must_yield()).for_each(|sibling| sibling.abandon());
            siblings.push(Arc::clone(controller));
        }
    }

    fn remove_host_path(&self, controller: &Arc<ControllerShared>) {
        let key = (controller.host_nqn.clone(), controller.subsystem.clone());
        if let Entry::Occupied(mut siblings) = self.host_paths.borrow_mut().entry(key) {
            siblings.get_mut().retain(|sibling| !Arc::ptr_eq(sibling, controller));
            if siblings.get().is_empty() {
                siblings.remove();
            }
        }
    }

    /// Increments a host's controller count, or returns false if it has reached its limit. Runs on the accepting core.
    pub(crate) fn acquire_host_slot(&self, host: &HostSlot) -> bool {
        let mut hosts = self.hosts.borrow_mut();
        let limits = self.shared.limits;
        let discovery = &self.acceptors.discovery_total;
        let count = hosts.get(host).copied().unwrap_or(0);
        match host {
            HostSlot::Host { .. } if count < limits.controllers_per_host => {}
            HostSlot::Discovery(_)
                if count < DISCOVERY_CONTROLLERS_PER_PEER
                    && discovery.get() < limits.anonymous_connections() =>
            {
                discovery.update(|total| total + 1);
            }
            _ => return false,
        }
        hosts.insert(host.clone(), count + 1);
        true
    }

    /// Decrements a host's controller count. Runs on the accepting core.
    pub(crate) fn release_host_slot(&self, host: &HostSlot) {
        let mut hosts = self.hosts.borrow_mut();
        if let Some(count) = hosts.get_mut(host) {
            self.acceptors
                .discovery_total
                .update(|total| total - usize::from(matches!(host, HostSlot::Discovery(_))));
            *count -= 1;
            if *count == 0 {
                hosts.remove(host);
            }
        }
    }
}

/// Forwards Abort requests to a controller's queues on any core.
pub(crate) struct RemoteQueues<F: OpenBackend> {
    pub(crate) shared: Arc<TargetShared>,
    pub(crate) controller: Arc<ControllerShared>,
    pub(crate) queue_cores: Rc<IoQueueCores>,
    pub(crate) opener: std::marker::PhantomData<fn() -> F>,
}

impl<F: OpenBackend> Queues for RemoteQueues<F> {
    fn abort(&self, queue: Qid, command: CommandId) -> AbortFuture {
        let queue_core = match queue.is_admin() {
            true => Some(self.controller.owner),
            false => self.queue_cores.0.borrow().get(&queue).copied(),
        };
        let shared = Arc::clone(&self.shared);
        let controller = Arc::clone(&self.controller);
        Box::pin(async move {
            let Some(core) = queue_core else { return Aborted::No };
            let abort = move |remote_state: Rc<CoreState<F>>| async move {
                let queue = match queue.is_admin() {
                    true => remote_state
                        .association_of(&controller)
                        .map(|association| Rc::clone(&association.admin)),
                    false => remote_state.io_queue(&controller, queue),
                };
                match queue {
                    Some(queue) => queue.abort(command).await,
                    None => Aborted::No,
                }
            };
            shared.run_on(core, abort).await.ok().flatten().unwrap_or(Aborted::No)
        })
    }
}

/// Sums up a subsystem's counters for its SMART log.
pub(crate) struct SubsystemHealth<F: OpenBackend> {
    pub(crate) state: std::rc::Weak<CoreState<F>>,
    pub(crate) subsystem: Nqn,
}

/// Returns the whole minutes elapsed since `start`.
fn minutes_since(start: ashlar_reactor::Instant) -> u64 {
    ashlar_reactor::now().since(start).as_secs() / 60
}

impl<F: OpenBackend> HealthSource for SubsystemHealth<F> {
    fn health(&self) -> HealthCounters {
        let mut health = HealthCounters::default();
        let Some(state) = self.state.upgrade() else { return health };
        health.busy_minutes = minutes_since(state.shared.started);
        let Some(subsystem) = state.subsystem(&self.subsystem) else { return health };
        for counts in subsystem.all().iter().flat_map(|served| served.counts().snapshot()) {
            let totals = |operation: Operation| {
                let kind = operation as usize;
                (counts.operations[kind], counts.bytes[kind])
            };
            let reads = totals(Operation::Read);
            let writes = totals(Operation::Write);
            let compares = totals(Operation::Compare);
            health.reads += reads.0 + compares.0;
            health.bytes_read += reads.1;
            health.writes += writes.0;
            health.bytes_written += writes.1;
            let media = counts.errors.iter().filter(|(status, _)| status.is_integrity_error());
            health.media_errors += media.map(|(_, count)| count).sum::<u64>();
        }
        health
    }

    fn provisioning(&self, nsid: Nsid) -> Provisioning {
        let served = self.state.upgrade().and_then(|state| state.subsystem(&self.subsystem)?.namespace(nsid));
        served.map_or(Provisioning::Full, |served| served.core.backend().provisioning())
    }
}
