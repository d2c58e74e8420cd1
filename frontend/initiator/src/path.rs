//! One path to a namespace: an automatically reconnected association and its ANA state.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_nvme::admin::{GetLogPageCommand, IdentifyCommand};
use ashlar_nvme::event::{AsyncEvent, EventDw0};
use ashlar_nvme::identify::{Cns, NsIdDescriptor, NsIdDescriptors};
use ashlar_nvme::log::{AnaState, LogId};
use ashlar_nvme::{Nqn, Nsid};
use ashlar_reactor::{Notify, first, now, sleep};

use crate::association::Association;
use crate::config::{HostConfig, MissingNamespace};
use crate::controller::{Controller, Event, Namespace};
use crate::error::{HostError, ProtocolError};

/// Delay before retrying a command after a transient error, and before rereading the ANA state after a path error.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum transfer size, even if the controller allows more. Larger transfers are no faster.
const TRANSFER_MAX: u32 = 1024 * 1024;

/// A namespace's identity and limits as reported on one path.
#[derive(Debug, Clone)]
pub(crate) struct NamespaceInfo {
    pub(crate) namespace: Namespace,
    /// NGUID, UUID and EUI64, which identify the namespace across paths.
    ids: Vec<NsIdDescriptor>,
    pub(crate) transfer_max: u32,
    /// Total depth of the I/O queues.
    pub(crate) depth: usize,
}

impl NamespaceInfo {
    async fn identify(association: &Association, nsid: Nsid) -> Result<Self, HostError> {
        let controller = &association.controller;
        let namespace = controller.namespace(nsid).await?;
        let ids = controller.identify(IdentifyCommand::new(Cns::NamespaceDescriptors), nsid).await?;
        let ids = NsIdDescriptors::new(&ids).filter(|id| !matches!(id, NsIdDescriptor::Csi(_))).collect();
        let max = controller.info().transfer_max.min(TRANSFER_MAX);
        let transfer_max = max - max % namespace.block_bytes;
        if transfer_max == 0 || association.queues.is_empty() {
            return Err(ProtocolError::InvalidData {
                field: "I/O queue count or MDTS",
                value: u64::from(controller.info().transfer_max),
            }
            .into());
        }
        let depth = association.queues.iter().map(crate::IoQueue::depth).sum();
        Ok(Self { namespace, ids, transfer_max, depth })
    }

    /// Returns whether `other` is the same namespace, with the same block size and at least the same transfer size.
    fn is_compatible(&self, other: &Self) -> bool {
        self.ids == other.ids
            && self.namespace.block_bytes == other.namespace.block_bytes
            && self.transfer_max <= other.transfer_max
    }
}

/// State shared by all paths to a namespace.
#[derive(Debug)]
pub(crate) struct SessionState {
    pub(crate) subsystem: Nqn,
    pub(crate) nsid: Nsid,
    pub(crate) config: HostConfig,
    /// The namespace as reported by the first path to connect.
    pub(crate) namespace_info: RefCell<Option<NamespaceInfo>>,
    /// Notified when a path connects, fails or changes ANA state.
    pub(crate) changed: Notify,
}

/// What the monitor of a connected path reacts to.
enum Wakeup {
    Lost(HostError),
    AnaInvalidated,
    /// The Asynchronous Event Request has completed.
    Event(Result<Event, HostError>),
}

/// One path to a namespace.
#[derive(Debug)]
pub(crate) struct Path {
    pub(crate) address: SocketAddr,
    session: Rc<SessionState>,
    association: RefCell<Option<Rc<Association>>>,
    /// The last reported ANA state, or `None` while it is being refreshed.
    ana_state: Cell<Option<AnaState>>,
    /// Set if commands should no longer wait for this path. Reconnection continues regardless.
    failure: RefCell<Option<HostError>>,
    /// Why the path was lost, or why the last attempt to connect it has failed.
    last_error: RefCell<Option<HostError>>,
    ana_invalidated: Notify,
    connections: Cell<u64>,
}

impl Path {
    pub(crate) fn new(address: SocketAddr, session: Rc<SessionState>) -> Self {
        Self {
            address,
            session,
            association: RefCell::default(),
            ana_state: Cell::new(None),
            failure: RefCell::default(),
            last_error: RefCell::default(),
            ana_invalidated: Notify::new(),
            connections: Cell::new(0),
        }
    }

    /// Returns the number of associations established so far.
    pub(crate) fn connections(&self) -> u64 {
        self.connections.get()
    }

    /// Returns the ANA state if the path is connected and the state is known.
    pub(crate) fn ana_state(&self) -> Option<AnaState> {
        let is_connected =
            self.association.borrow().as_ref().is_some_and(|association| !association.is_lost());
        if is_connected { self.ana_state.get() } else { None }
    }

    /// Returns the error that makes this path not worth waiting for, if any.
    pub(crate) fn failure(&self) -> Option<HostError> {
        self.failure.borrow().clone()
    }

    /// Explains why the path cannot carry I/O, and names its address.
    pub(crate) fn describe_problem(&self) -> String {
        let address = self.address;
        match (self.ana_state(), &*self.last_error.borrow()) {
            (Some(state), _) => format!("{address} is in ANA state {state:?}"),
            (None, Some(error)) if error.is_lost() => error.to_string(),
            (None, Some(error)) => format!("{address}: {error}"),
            (None, None) => format!("{address} has not responded"),
        }
    }

    pub(crate) fn association(&self) -> Option<Rc<Association>> {
        self.association.borrow().clone()
    }

    /// Takes the association so that the caller can shut it down.
    pub(crate) fn take(&self) -> Option<Rc<Association>> {
        self.association.take()
    }

    /// Suspends the path after a path error until its ANA state has been reread, as Linux does.
    pub(crate) fn invalidate_ana_state(&self) {
        self.ana_state.set(None);
        self.ana_invalidated.notify_one();
    }

    /// Keeps the path connected according to the reconnect policy. Never returns.
    pub(crate) async fn run(self: Rc<Self>) {
        let policy = self.session.config.reconnect;
        let mut lost_at = now();
        let mut delay = policy.initial_backoff;
        loop {
            match self.connect().await {
                Ok(association) => {
                    let error = self.monitor(&association).await;
                    tracing::info!(address = %self.address, %error, "path lost");
                    self.last_error.replace(Some(error));
                    association.tear_down();
                    self.association.take();
                    lost_at = now();
                    delay = policy.initial_backoff;
                    self.session.changed.notify_all();
                }
                Err(error) => {
                    tracing::debug!(address = %self.address, %error, ?delay, "failed to connect path; retrying");
                    let is_opening = self.session.namespace_info.borrow().is_none();
                    let is_expired = now() + delay > lost_at + policy.give_up_after;
                    let should_wait = if error.is_not_found() {
                        !is_opening || policy.missing_namespace == MissingNamespace::Wait
                    } else {
                        // While the session is being opened, wait for only one attempt per path.
                        !is_opening && error.is_retryable()
                    };
                    self.last_error.replace(Some(error.clone()));
                    let failure = (is_expired || !should_wait).then_some(error);
                    self.failure.replace(failure);
                    self.session.changed.notify_all();
                    sleep(delay).await;
                    delay = (delay * 2).min(policy.max_backoff);
                }
            }
        }
    }

    async fn connect(&self) -> Result<Rc<Association>, HostError> {
        let SessionState { subsystem, nsid, config, namespace_info: known, .. } = &*self.session;
        let association = Association::connect(self.address, subsystem, config).await?;
        let namespace_info = NamespaceInfo::identify(&association, *nsid).await?;
        let ana_state = association.controller.ana_state(&namespace_info.namespace).await?;
        // The first path to connect defines the namespace.
        let is_compatible =
            known.borrow_mut().get_or_insert_with(|| namespace_info.clone()).is_compatible(&namespace_info);
        if !is_compatible {
            return Err(HostError::NamespaceMismatch { address: self.address, nsid: *nsid });
        }
        let association = Rc::new(association);
        self.association.replace(Some(Rc::clone(&association)));
        self.failure.take();
        self.last_error.take();
        self.connections.set(self.connections.get() + 1);
        self.set_ana_state(ana_state);
        Ok(association)
    }

    fn set_ana_state(&self, ana_state: AnaState) {
        tracing::debug!(address = %self.address, ?ana_state, "path ANA state updated");
        self.ana_state.set(Some(ana_state));
        self.session.changed.notify_all();
    }

    /// Tracks ANA state changes until the association is lost.
    async fn monitor(&self, association: &Association) -> HostError {
        let controller = &association.controller;
        let mut has_events = true;
        loop {
            let result = match self.next_wakeup(association, has_events).await {
                Wakeup::Lost(error) => return error,
                Wakeup::AnaInvalidated => {
                    sleep(RETRY_DELAY).await;
                    self.refresh_ana_state(controller).await
                }
                Wakeup::Event(Ok(event)) if event.decoded == Some(AsyncEvent::AnaChange) => {
                    self.refresh_ana_state(controller).await
                }
                Wakeup::Event(Ok(event)) => unmask(controller, event).await,
                // The controller does not support events; rely on command errors instead.
                Wakeup::Event(Err(error)) if !error.is_lost() => {
                    has_events = false;
                    Ok(())
                }
                Wakeup::Event(Err(error)) => Err(error),
            };
            if let Err(error) = result {
                return error;
            }
        }
    }

    async fn next_wakeup(&self, association: &Association, has_events: bool) -> Wakeup {
        let controller = &association.controller;
        let event = async { if has_events { controller.next_event().await } else { pending().await } };
        match first(association.lost(), first(self.ana_invalidated.notified(), event)).await {
            Ok(error) => Wakeup::Lost(error),
            Err(Ok(())) => Wakeup::AnaInvalidated,
            Err(Err(event)) => Wakeup::Event(event),
        }
    }

    async fn refresh_ana_state(&self, controller: &Controller) -> Result<(), HostError> {
        let namespace = self
            .session
            .namespace_info
            .borrow()
            .as_ref()
            .map(|namespace_info| namespace_info.namespace.clone());
        if let Some(namespace) = namespace {
            self.set_ana_state(controller.ana_state(&namespace).await?);
        }
        Ok(())
    }
}

/// Reads the log page of an ignored event, to unmask further events of its type.
async fn unmask(controller: &Controller, event: Event) -> Result<(), HostError> {
    /// A length that every log page supports. The content is discarded.
    const BYTES: u32 = 512;
    match LogId::try_from(EventDw0(event.dw0).lid()) {
        Ok(log) => {
            controller.log_page(GetLogPageCommand::new(log, 0, BYTES), Nsid::BROADCAST).await?;
            Ok(())
        }
        Err(_) => Ok(()),
    }
}
