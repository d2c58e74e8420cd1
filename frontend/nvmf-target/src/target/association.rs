//! Host associations: a controller, its admin queue and the locations of its I/O queues, from Connect to teardown.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use ashlar_auth::Credentials;
use ashlar_auth::dhchap::Parties;
use ashlar_backend::Sender;
use ashlar_nvme::fabrics::{ConnectCommand, ConnectData};
use ashlar_nvme::{Nqn, Qid};
use ashlar_reactor::sync::FifoMutexGuard;
use ashlar_reactor::{CoreId, FifoMutex, Notify};

use crate::backend::OpenBackend;
use crate::controller::connect::{ConnectRejection, IoQueueAdmission};
use crate::controller::{Controller, ControllerShared, ControllerState};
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

/// A host that has I/O queues to a subsystem, once for each of its controllers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectedHost {
    pub subsystem: Nqn,
    pub host: Nqn,
    /// The source address of the admin queue.
    pub source: IpAddr,
    pub sender: Sender,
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

/// Maps each I/O queue to the core that runs it.
#[derive(Default)]
pub(crate) struct IoQueueCores(RefCell<BTreeMap<Qid, CoreId>>);

impl IoQueueCores {
    pub(super) fn get(&self, qid: Qid) -> Option<CoreId> {
        self.0.borrow().get(&qid).copied()
    }
}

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

    pub(crate) fn host(&self) -> ConnectedHost {
        let shared = self.controller.shared();
        ConnectedHost {
            subsystem: shared.subsystem.clone(),
            host: shared.host_nqn.clone(),
            source: self.admin.peer.ip(),
            sender: shared.sender(),
        }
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
        self.controller.check_io_queue(command, data)?;
        Ok(())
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

    /// Ends the association. Teardown follows once the admin queue has drained.
    pub(crate) fn end(&self, reason: CloseReason) {
        self.controller.end();
        self.admin.close(reason);
    }

    /// Keeps new I/O queues from being admitted until the guard is dropped.
    pub(super) async fn block_admission(&self) -> FifoMutexGuard<'_> {
        self.resetting.lock().await
    }

    /// Waits until every admitted I/O queue runs on its core or has been released.
    pub(super) async fn wait_for_placements(&self) {
        while self.pending_placements.get() > 0 {
            self.placement_finished.notified().await;
        }
    }

    pub(super) fn admin(&self) -> &Rc<Queue<F>> {
        &self.admin
    }

    /// Returns `None` once the admin queue has closed.
    pub(super) fn connection(&self) -> Option<Connection> {
        let admin = &self.admin;
        if admin.is_closed() {
            return None;
        }
        let Parties { host, subsystem } = admin.parties();
        let credentials = admin.credentials.borrow();
        let inventory = admin.core.inventory();
        let policy = inventory.security(&subsystem);
        Some(Connection {
            peer: admin.peer,
            is_authenticated: credentials.dhchap.is_some(),
            is_encrypted: admin.stream.as_plaintext().is_none(),
            uses_previous_key: policy.is_some_and(|policy| policy.uses_previous_key(&host, &credentials)),
            subsystem,
            host,
        })
    }
}
