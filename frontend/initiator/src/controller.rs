//! Controller initialization and shutdown (NVMe Base 2.0 §3.5, §3.6).

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_auth::DhchapKeys;
use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::feature::{AsyncEventConfig, FeatureId, NumberOfQueues};
use ashlar_nvme::identify::controller::ControllerType;
use ashlar_nvme::identify::{IdentifyController, IdentifyNamespace};
use ashlar_nvme::registers::{CSS_IOCS, Cap, Cc, Crto, Csts, Property, Shn, Shst, Vs};
use ashlar_nvme::wire::Wire;
use ashlar_nvme::{Cntlid, CommandId, Nqn, Nsid, Qid, Sqe};
use ashlar_reactor::{now, sleep, spawn, timeout};

use crate::command::PendingCommand;
use crate::completion::Completion;
use crate::config::{HostConfig, QUEUE_ENTRIES_MAX, QUEUE_ENTRIES_MIN};
use crate::connection::{ADMIN_IN_CAPSULE, ConnectionGuard, with_timeout};
use crate::connector::{IoQueueLimits, QueueConnector};
use crate::data::Data;
use crate::error::{DisconnectReason, HostError, ProtocolError};
use crate::queue::IoQueue;

/// Interval for polling CSTS.
const READY_POLL: Duration = Duration::from_millis(5);

/// The unit of CAP.TO and CRTO.
const READY_UNIT: Duration = Duration::from_millis(500);

/// Shutdown timeout, unless the controller reports a longer RTD3E.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Controller properties and limits, read at connection time.
#[derive(Debug, Clone)]
pub struct ControllerInfo {
    /// Controller identifier.
    pub cntlid: Cntlid,
    /// Capabilities.
    pub cap: Cap,
    /// Version.
    pub vs: Vs,
    pub identify: Box<IdentifyController>,
    /// Maximum data transfer size in bytes (MDTS), or `u32::MAX` if unlimited.
    pub transfer_max: u32,
    /// Maximum in-capsule data on I/O queues, in bytes.
    pub in_capsule_max: u32,
    /// Entries of each I/O queue.
    pub queue_entries: u16,
    /// I/O queues granted: queues 1 to this can be connected.
    pub io_queues: u16,
}

/// A namespace as a host sees it.
#[derive(Debug, Clone)]
pub struct Namespace {
    /// The namespace identifier.
    pub nsid: Nsid,
    /// Size in blocks.
    pub blocks: u64,
    /// Logical block size in bytes.
    pub block_bytes: u32,
    /// The Identify Namespace data structure.
    pub identify: Box<IdentifyNamespace>,
}

/// An association with a controller, on one core. Dropping it closes the admin queue, and with it the
/// controller.
#[derive(Debug)]
pub struct Controller {
    link: ConnectionGuard,
    connector: QueueConnector,
    info: ControllerInfo,
    /// The Asynchronous Event Request that is outstanding.
    event: RefCell<Option<PendingCommand>>,
}

impl Controller {
    /// Connects the admin queue to `subsystem` at `address`, initializes the controller and starts Keep Alive. Use
    /// [`IoQueue::connect`] for the I/O queues.
    ///
    /// # Errors
    /// If the connection fails, the controller rejects a command, or it does not become ready within its advertised
    /// timeout.
    pub async fn connect(
        address: SocketAddr,
        subsystem: &Nqn,
        config: &HostConfig,
    ) -> Result<Self, HostError> {
        let (connector, link) = QueueConnector::connect_admin(address, subsystem, config).await?;
        let info = ControllerInfo {
            cntlid: connector.cntlid,
            cap: Cap(0),
            vs: Vs(0),
            identify: Box::new(IdentifyController::zeroed()),
            transfer_max: u32::MAX,
            in_capsule_max: ADMIN_IN_CAPSULE,
            queue_entries: 0,
            io_queues: 0,
        };
        let mut controller = Self { link, connector, info, event: RefCell::new(None) };
        controller.enable().await?;
        controller.configure().await?;
        controller.start_keep_alive();
        Ok(controller)
    }

    /// Sets CC.EN and waits for CSTS.RDY (NVMe Base 2.0 §3.5.1).
    async fn enable(&mut self) -> Result<(), HostError> {
        let cap = Cap(self.property(Property::Cap).await?);
        self.info.cap = cap;
        self.info.vs = Vs(self.property(Property::Vs).await? as u32);
        if cap.mpsmin() > 0 {
            return Err(ProtocolError::InvalidData {
                field: "CAP.MPSMIN (4 KiB pages are needed)",
                value: u64::from(cap.mpsmin()),
            }
            .into());
        }
        let mut units = u32::from(cap.to());
        if cap.crwms() {
            let crto = Crto(self.property(Property::Crto).await? as u32);
            units = units.max(u32::from(crto.crwmt()));
        }
        let limit = READY_UNIT * units.max(1);
        // 110b: all supported I/O command sets.
        let css = if cap.css() & CSS_IOCS != 0 { 0b110 } else { 0 };
        // Entry sizes are powers of two: 64 bytes for a command, 16 for a completion.
        let cc = Cc(0).with_en(true).with_css(css).with_iosqes(6).with_iocqes(4);
        self.set_property(Property::Cc, u64::from(cc.0)).await?;
        let deadline = now() + limit;
        loop {
            let csts = Csts(self.property(Property::Csts).await? as u32);
            if csts.cfs() {
                return Err(HostError::ControllerFatal);
            }
            if csts.rdy() {
                return Ok(());
            }
            if now() >= deadline {
                let address = self.link.connection.address;
                return Err(HostError::TimedOut { address, operation: "controller enable", limit });
            }
            sleep(READY_POLL).await;
        }
    }

    /// Identifies the controller, negotiates the number of queues, and enables asynchronous events.
    async fn configure(&mut self) -> Result<(), HostError> {
        let identify = self.identify_controller().await?;
        if identify.controller() != self.connector.cntlid {
            return Err(ProtocolError::InvalidData {
                field: "CNTLID in Identify Controller",
                value: u64::from(identify.cntlid.get()),
            }
            .into());
        }
        let config = &self.connector.config;
        // MDTS is in units of the minimum page size, which `enable` verified to be 4 KiB.
        self.info.transfer_max = match identify.mdts {
            0 => u32::MAX,
            mdts => 4096_u32.checked_shl(u32::from(mdts)).filter(|max| *max > 0).unwrap_or(u32::MAX),
        };
        let in_capsule = u32::try_from(identify.in_capsule_bytes()).unwrap_or(u32::MAX);
        self.info.in_capsule_max = in_capsule.min(config.in_capsule_max);
        self.info.queue_entries = config
            .queue_entries
            .min(self.info.cap.mqes().saturating_add(1))
            .clamp(QUEUE_ENTRIES_MIN, QUEUE_ENTRIES_MAX);
        let requested = config.io_queues;
        let discovery = identify.cntrltype == ControllerType::Discovery.code();
        if requested > 0 && !discovery && !self.connector.subsystem.is_discovery() {
            let queue_count = NumberOfQueues(0).with_nsq(requested - 1).with_ncq(requested - 1);
            let dw0 = self.set_feature(FeatureId::NumberOfQueues, Nsid::NONE, queue_count.0, None).await?;
            let granted = NumberOfQueues(dw0);
            let granted = granted.nsq().min(granted.ncq()).saturating_add(1);
            self.info.io_queues = granted.min(requested);
        }
        let event_config = AsyncEventConfig(0)
            .with_namespace_attribute(true)
            .with_ana_change(true)
            .with_discovery_change(true);
        let events = identify.oaes.get() & event_config.0;
        if events != 0 {
            self.set_feature(FeatureId::AsyncEventConfiguration, Nsid::NONE, events, None).await?;
        }
        self.info.identify = identify;
        self.connector.limits = IoQueueLimits {
            entries: self.info.queue_entries,
            count: self.info.io_queues,
            in_capsule_max: self.info.in_capsule_max,
            transfer_max: self.info.transfer_max,
        };
        Ok(())
    }

    /// Sends Keep Alive at half the timeout interval, even under load, because traffic-based Keep Alive is optional
    /// (NVME N7).
    fn start_keep_alive(&self) {
        let limit = self.connector.config.keep_alive;
        if limit.is_zero() || self.info.identify.kas.get() == 0 {
            return;
        }
        let connection = Rc::clone(&self.link.connection);
        spawn(async move {
            while timeout(limit / 2, connection.until_lost()).await.is_err() {
                let response = async {
                    let sqe = ashlar_nvme::admin::keep_alive(CommandId(0));
                    connection.submit(sqe, Data::None).await?.await
                };
                match timeout(limit, response).await {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => tracing::warn!(%error, "Keep Alive failed"),
                    Err(_) => connection.disconnect(DisconnectReason::KeepAlive(limit), None),
                }
            }
        });
    }

    /// Returns the controller's properties and limits.
    #[must_use]
    pub fn info(&self) -> &ControllerInfo {
        &self.info
    }

    /// Returns the parameters for [`IoQueue::connect`].
    #[must_use]
    pub fn connector(&self) -> QueueConnector {
        self.connector.clone()
    }

    /// Connects all granted I/O queues on this core.
    ///
    /// # Errors
    /// As for [`IoQueue::connect`].
    pub async fn connect_queues(&self) -> Result<Vec<IoQueue>, HostError> {
        let mut queues = Vec::new();
        for qid in 1..=self.info.io_queues {
            queues.push(IoQueue::connect(&self.connector, Qid(qid)).await?);
        }
        Ok(queues)
    }

    /// Authenticates again on the admin queue.
    pub(crate) async fn reauthenticate(&self, keys: &DhchapKeys) -> Result<(), HostError> {
        self.connector.authenticate(&self.link.connection, keys).await
    }

    /// Runs an arbitrary admin command, filling in its command identifier and data pointer.
    ///
    /// # Errors
    /// If the command fails or times out, or the connection is lost.
    pub async fn admin_command(&self, sqe: Sqe, data: Data) -> Result<Completion, HostError> {
        let connection = &self.link.connection;
        let response = async { connection.submit(sqe, data).await?.await };
        with_timeout(connection, self.connector.config.admin_timeout, "admin command", response).await
    }

    /// Waits for the next asynchronous event. Its type stays masked until the associated log page is read.
    ///
    /// # Errors
    /// If the connection is lost or the controller rejects Asynchronous Event Requests.
    pub async fn next_event(&self) -> Result<Event, HostError> {
        if self.event.borrow().is_none() {
            let request = ashlar_nvme::admin::async_event_request(CommandId(0));
            let pending = self.link.connection.submit(request, Data::None).await?;
            *self.event.borrow_mut() = Some(pending);
        }
        // The request stays here when this future is dropped, so that no event is missed.
        let completion = std::future::poll_fn(|context| match self.event.borrow_mut().as_mut() {
            Some(pending) => std::pin::Pin::new(pending).poll(context),
            None => std::task::Poll::Pending,
        })
        .await;
        *self.event.borrow_mut() = None;
        let dw0 = completion?.result as u32;
        Ok(Event { dw0, decoded: AsyncEvent::from_dw0(dw0).ok() })
    }

    /// Aborts the admin connection because the association has failed.
    pub(crate) fn tear_down(&self) {
        self.link.connection.disconnect(DisconnectReason::Association, None);
    }

    /// Returns whether the admin connection is lost.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.link.connection.disconnect_reason().is_some()
    }

    /// Waits until the admin connection is lost and returns the cause.
    pub async fn lost(&self) -> HostError {
        self.link.connection.until_lost().await
    }

    /// Performs a normal controller shutdown and closes the connection. Close the I/O queues first.
    ///
    /// # Errors
    /// If the controller does not report that shutdown is complete. The connection is closed regardless.
    pub async fn shut_down(self) -> Result<(), HostError> {
        // RTD3E is the expected shutdown latency in microseconds.
        let reported = Duration::from_micros(u64::from(self.info.identify.rtd3e.get()));
        let limit = reported.max(SHUTDOWN_TIMEOUT);
        let cc = Cc(self.property(Property::Cc).await? as u32).with_shn(Shn::Normal.code());
        self.set_property(Property::Cc, u64::from(cc.0)).await?;
        let deadline = now() + limit;
        loop {
            let csts = Csts(self.property(Property::Csts).await? as u32);
            if csts.shst() == Shst::Complete.code() {
                return Ok(());
            }
            if now() >= deadline {
                let address = self.link.connection.address;
                return Err(HostError::TimedOut { address, operation: "controller shutdown", limit });
            }
            sleep(READY_POLL).await;
        }
    }
}

/// The result of an Abort command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Aborted {
    /// The command was aborted.
    Yes,
    /// The command was not found or could no longer be aborted.
    No,
}

/// An asynchronous event reported by the controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event {
    /// DW0 of the completion.
    pub dw0: u32,
    /// The decoded event, if recognized.
    pub decoded: Option<AsyncEvent>,
}
