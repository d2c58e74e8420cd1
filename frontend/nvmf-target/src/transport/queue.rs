//! An NVMe queue: one connection on its core, its running commands and its shutdown.
//!
//! Shutdown has three steps. First the queue is *closed*: no new commands start, the socket is shut down, and commands
//! waiting for host data or outbox space fail. Writes that are still waiting inside a backend are canceled. Other
//! commands run to completion and their responses are discarded. When the last one finishes, the queue is *drained*
//! (NVME N6). Finally it is *removed* from its core and its controller is notified.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_auth::Credentials;
use ashlar_auth::dhchap::{Authenticator, Failure, Parties};
use ashlar_backend::CancelToken;
use ashlar_nvme::opcode::AdminOpcode;
use ashlar_nvme::pdu::HeaderError;
use ashlar_nvme::{CommandId, Cqe, Nsid, Qid, Sqe, Status};
use ashlar_reactor::net::{MaybeTlsStream, TcpStatus};
use ashlar_reactor::{Instant, Notify};

use crate::backend::OpenBackend;
use crate::controller::connect::FlowControl;
use crate::controller::{Aborted, Controller, ControllerShared};
use crate::io::Pairing;
use crate::target::black_hole::Detector;
use crate::target::core_context::CoreContext;
use crate::target::namespaces::SubsystemCore;
use crate::target::shares::Charge;
use crate::transport::aborts::Aborts;
use crate::transport::capsule::CapsuleData;
use crate::transport::cids::LiveCids;
use crate::transport::handshake::ConnectionParams;
use crate::transport::outbox::Outbox;
use crate::transport::queue_budgets::QueueBudgets;
use crate::transport::transfers::Transfers;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseReason {
    /// The host closed the connection, or the connection failed.
    ConnectionLost,
    /// The host sent a termination request.
    HostTerminated,
    /// The host violated the transport protocol.
    Violation(HeaderError),
    /// The host sent Disconnect, or fetched the result of a failed re-authentication.
    Disconnected,
    /// A partially received PDU or an R2T transfer timed out.
    ReceiveStalled,
    /// The host stopped reading.
    SendStalled,
    /// The path drops data, and the host must resend its commands on another (NVME N18).
    BlackHole,
    /// The core stalled for too long (PROTOCOL R9).
    CoreStalled,
    /// The controller was disabled or shut down, or its association ended.
    ControllerEnded,
    /// The keep-alive timer expired.
    KeepAlive,
    /// The target stops, or no longer serves this host.
    Withdrawn,
}

/// Whether a queue carries admin or I/O commands.
pub(crate) enum QueueRole {
    /// Admin commands, with the controller that executes them.
    Admin(Rc<Controller>),
    Io,
}

/// A received command that has not started yet.
pub(crate) struct IncomingCommand<F: OpenBackend> {
    pub(crate) running: RunningCommand<F>,
    pub(crate) sqe: Sqe,
    pub(crate) capsule: CapsuleData,
}

/// An admin or I/O queue and its TCP connection.
pub(crate) struct Queue<F: OpenBackend> {
    pub(crate) core: Rc<CoreContext>,
    pub(crate) controller: Arc<ControllerShared>,
    pub(crate) subsystem: Rc<SubsystemCore<F::Backend>>,
    pub(crate) role: QueueRole,
    pub(crate) qid: Qid,
    pub(crate) entries: u16,
    pub(crate) flow_control: FlowControl,
    pub(crate) params: ConnectionParams,
    pub(crate) stream: MaybeTlsStream,
    pub(crate) peer: SocketAddr,
    /// Checked against the security policy whenever the inventory changes (NVME N21).
    pub(crate) credentials: RefCell<Credentials>,
    pub(super) reauthentication: Cell<Reauthentication>,
    pub(crate) outbox: Outbox,
    pub(crate) transfers: Transfers,
    pub(crate) aborts: Aborts,
    /// Canceled when the queue closes or its controller ends.
    pub(crate) cancel: CancelToken,
    pub(crate) budgets: QueueBudgets,
    /// Number of error reports in transit to the controller.
    pub(crate) pending_reports: Cell<u32>,
    pub(crate) pairing: RefCell<Pairing<IncomingCommand<F>>>,
    pub(crate) first_half: Cell<FirstHalf>,
    /// When a partially received PDU last made progress; `None` between PDUs.
    pub(crate) partial_since: Cell<Option<Instant>>,
    pub(crate) black_hole: RefCell<Detector>,
    cids: LiveCids,
    sqhd: Cell<u16>,
    pub(super) running: Cell<u32>,
    /// Whether the parser has consumed all its input and waits for the next PDU.
    pub(super) awaits_pdu: Cell<bool>,
    closed: Cell<Option<CloseReason>>,
    sender: Cell<SenderState>,
    presence: Cell<Presence>,
    changed: Notify,
    _charge: Charge,
}

/// A queue's part in re-authentication. Only one authentication command runs at a time.
#[derive(Default)]
pub(crate) enum Reauthentication {
    #[default]
    NotStarted,
    Waiting(Box<Authenticator>),
    /// A command has taken the state machine, or it has been discarded because the queue is closing.
    Busy,
}

/// Whether the first half of a fused pair waits for its second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FirstHalf {
    None,
    Pending,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SenderState {
    Running,
    Ended,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    OnCore,
    Removed,
}

/// Parameters for creating a queue.
pub(crate) struct QueueParts<F: OpenBackend> {
    pub(crate) core: Rc<CoreContext>,
    pub(crate) controller: Arc<ControllerShared>,
    pub(crate) subsystem: Rc<SubsystemCore<F::Backend>>,
    pub(crate) role: QueueRole,
    pub(crate) qid: Qid,
    pub(crate) entries: u16,
    pub(crate) flow_control: FlowControl,
    pub(crate) params: ConnectionParams,
    pub(crate) stream: MaybeTlsStream,
    pub(crate) peer: SocketAddr,
    pub(crate) credentials: Credentials,
    pub(crate) charge: Charge,
}

impl<F: OpenBackend> Queue<F> {
    pub(crate) fn new(parts: QueueParts<F>) -> Rc<Self> {
        let QueueParts { core, controller, params, .. } = parts;
        let host = core.buffers.host(&controller.host_nqn, &controller.subsystem);
        let outbox = Outbox::new(params.framing, &host, core.gathers.clone(), Rc::clone(&core.batch_limit));
        Rc::new(Self {
            cancel: controller.new_queue_token(),
            core,
            controller,
            subsystem: parts.subsystem,
            role: parts.role,
            qid: parts.qid,
            entries: parts.entries,
            flow_control: parts.flow_control,
            params,
            stream: parts.stream,
            peer: parts.peer,
            credentials: RefCell::new(parts.credentials),
            reauthentication: Cell::default(),
            outbox,
            transfers: Transfers::new(&host),
            aborts: Aborts::default(),
            budgets: QueueBudgets::new(&host),
            pending_reports: Cell::new(0),
            pairing: RefCell::default(),
            first_half: Cell::new(FirstHalf::None),
            partial_since: Cell::new(None),
            black_hole: RefCell::default(),
            cids: LiveCids::new(),
            sqhd: Cell::new(0),
            running: Cell::new(0),
            awaits_pdu: Cell::new(false),
            closed: Cell::new(None),
            sender: Cell::new(SenderState::Running),
            presence: Cell::new(Presence::OnCore),
            changed: Notify::new(),
            _charge: parts.charge,
        })
    }

    /// Returns whether the queue is closed, in which case no new commands may start.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed.get().is_some()
    }

    /// Returns the reason for closing, or `None` if the queue is open.
    pub(crate) fn reason(&self) -> Option<CloseReason> {
        self.closed.get()
    }

    /// Fails if the queue is closed or the controller has ended. Commands call this after each wait (PROTOCOL R9).
    pub(crate) fn check_active(&self) -> Result<(), Status> {
        if self.cancel.is_canceled() {
            return Err(Status::ABORTED_SQ_DELETION);
        }
        Ok(())
    }

    /// Records host activity for keep-alive (NVME N7).
    pub(crate) fn record_traffic(&self) {
        if let Some(traffic) = self.controller.traffic(self.core.id) {
            traffic.record(ashlar_reactor::now());
        }
    }

    /// Returns whether the queue has no command, and the kernel has received no data for it during the last `time`.
    pub(crate) fn is_idle_for(&self, time: Duration) -> bool {
        let is_silent = |tcp: TcpStatus| tcp.readable_bytes == 0 && tcp.since_last_data > time;
        self.running.get() == 0 && self.awaits_pdu.get() && self.stream.tcp_status().is_ok_and(is_silent)
    }

    pub(crate) fn parties(&self) -> Parties {
        Parties { host: self.controller.host_nqn.clone(), subsystem: self.controller.subsystem.clone() }
    }

    /// Closes the queue if it does not satisfy the security policy of its subsystem.
    pub(crate) fn enforce_policy(&self) {
        let host = &self.controller.host_nqn;
        let subsystem = &self.controller.subsystem;
        let inventory = self.core.inventory();
        let Some(policy) = inventory.security(subsystem) else { return };
        if !policy.admits_source(host, self.peer.ip()) {
            return self.close(CloseReason::Withdrawn);
        }
        if self.is_closed() || policy.check(host, self.peer.ip(), &self.credentials.borrow()).is_ok() {
            return;
        }
        // Count controllers, not queues.
        if self.qid.is_admin() {
            self.core.record_authentication_failure(&self.parties(), self.peer, Failure::Revoked);
        }
        self.close(CloseReason::Withdrawn);
    }

    /// Counts a received command as running. Returns `None` if it has been rejected instead. An error is fatal to the
    /// connection.
    #[inline]
    pub(super) fn begin_command(
        self: &Rc<Self>,
        sqe: &Sqe,
    ) -> Result<Option<RunningCommand<F>>, HeaderError> {
        // The host exceeded the queue size that it requested at Connect.
        if self.running.get() >= u32::from(self.entries) {
            return Err(HeaderError::sequence());
        }
        let cid = sqe.command_id();
        if self.cids.begin(cid).is_err() {
            if let QueueRole::Io = self.role {
                self.count_rejection(sqe.namespace(), Status::COMMAND_ID_CONFLICT);
            }
            self.reject_cid_conflict(cid);
            return Ok(None);
        }
        self.running.set(self.running.get() + 1);
        // SPDK abandons its event requests before shutdown without aborting them, and reuses their IDs.
        let reserves_cid = !(self.qid.is_admin() && sqe.opcode == AdminOpcode::AsyncEventRequest.code());
        if !reserves_cid {
            self.cids.end(cid);
        }
        Ok(Some(RunningCommand { queue: Rc::clone(self), cid, reserves_cid }))
    }

    /// Counts a command that was rejected before execution.
    pub(super) fn count_rejection(&self, nsid: Nsid, status: Status) {
        if let Some(served) = self.subsystem.namespace(nsid) {
            served.record_rejection(status);
        }
    }

    /// Rejects a command whose identifier is in use, without affecting the original command. The duplicate
    /// occupies a queue entry until it completes.
    fn reject_cid_conflict(self: &Rc<Self>, cid: CommandId) {
        let queue = Rc::clone(self);
        self.running.set(self.running.get() + 1);
        ashlar_reactor::spawn_now(async move {
            if queue.outbox.wait_for_header_space().await.is_ok() {
                let sqhd = queue.advance_sqhd();
                // If the outbox is closed, no response is needed.
                let _ = queue.outbox.response(Cqe::new(cid, sqhd, Status::COMMAND_ID_CONFLICT));
            }
            queue.decrement_running();
        });
    }

    /// Consumes a submission queue entry and returns the new SQHD.
    pub(crate) fn advance_sqhd(&self) -> u16 {
        match self.flow_control {
            FlowControl::Disabled => Cqe::SQHD_DISABLED,
            FlowControl::Enabled => {
                let next = self.sqhd.get() + 1;
                self.sqhd.set(if next >= self.entries { 0 } else { next });
                self.sqhd.get()
            }
        }
    }

    fn decrement_running(&self) {
        self.running.set(self.running.get().saturating_sub(1));
        if self.running.get() == 0 && self.is_closed() {
            self.changed.notify_all();
        }
    }

    /// Closes the queue immediately, discarding unsent PDUs.
    pub(crate) fn close(&self, reason: CloseReason) {
        if self.closed.get().is_none() {
            let subsystem = &self.controller.subsystem;
            let controller = self.controller.cntlid;
            tracing::debug!(%subsystem, %controller, queue = %self.qid, ?reason, "queue closed");
            self.closed.set(Some(reason));
        }
        self.cancel_waiters();
        self.outbox.close();
        self.stream.shut_down();
    }

    /// Closes the queue after a protocol violation, sending a termination request.
    pub(crate) fn terminate(&self, error: HeaderError, offending: &[u8]) {
        if self.is_closed() {
            return;
        }
        let subsystem = &self.controller.subsystem;
        let controller = self.controller.cntlid;
        tracing::debug!(%subsystem, %controller, queue = %self.qid, %error, "protocol violation by host");
        self.closed.set(Some(CloseReason::Violation(error)));
        self.outbox.terminate(error, offending);
        self.cancel_waiters();
    }

    /// Closes the queue gracefully: no new commands start, but queued PDUs are still sent.
    pub(crate) fn finish_sending(&self, reason: CloseReason) {
        if self.is_closed() {
            return;
        }
        self.closed.set(Some(reason));
        self.outbox.finish();
        self.cancel_waiters();
    }

    fn cancel_waiters(&self) {
        self.cancel.cancel();
        self.transfers.close();
        self.budgets.backlog_changed.notify_all();
        // A pending first half of a fused pair has not started, so it can be dropped.
        let pending = self.pairing.borrow_mut().take_pending();
        drop(pending);
        if let QueueRole::Admin(controller) = &self.role {
            controller.end();
        }
        self.changed.notify_all();
    }

    /// Waits until the queue is closed.
    pub(crate) async fn wait_closed(&self) {
        while !self.is_closed() {
            self.changed.notified().await;
        }
    }

    /// Records that the send task has exited.
    pub(crate) fn sender_ended(&self) {
        self.sender.set(SenderState::Ended);
        self.changed.notify_all();
    }

    /// Waits until the send task has sent everything or failed.
    pub(crate) async fn wait_sent(&self) {
        while self.sender.get() == SenderState::Running {
            self.changed.notified().await;
        }
    }

    /// Waits until no command runs and nothing is being sent.
    pub(crate) async fn wait_drained(&self) {
        while self.running.get() > 0 || self.sender.get() == SenderState::Running {
            self.changed.notified().await;
        }
    }

    /// Records that the queue has been removed from its core.
    pub(crate) fn set_removed(&self) {
        self.presence.set(Presence::Removed);
        self.changed.notify_all();
    }

    /// Waits until the queue has been removed from its core.
    pub(crate) async fn wait_removed(&self) {
        while self.presence.get() == Presence::OnCore {
            self.changed.notified().await;
        }
    }

    /// Aborts a command that is waiting for host data, its fused partner or a resource. Resolves when the command has
    /// completed, which requires all its outstanding R2T data to arrive.
    pub(crate) async fn abort(&self, cid: CommandId) -> Aborted {
        let watch = self.aborts.watch(cid);
        // Try both: a command can wait for a resource while it also has R2T data outstanding.
        let aborted_transfer = self.transfers.abort(cid);
        let aborted_wait = self.aborts.abort(cid);
        if !(aborted_transfer || aborted_wait || self.abort_pending_half(cid)) {
            return Aborted::No;
        }
        watch.ended().await;
        Aborted::Yes
    }

    /// Aborts the first half of a fused pair if it is still waiting for the second.
    fn abort_pending_half(&self, cid: CommandId) -> bool {
        let mut pairing = self.pairing.borrow_mut();
        if pairing.pending().is_none_or(|pending| pending.running.cid != cid) {
            return false;
        }
        let pending = pairing.take_pending();
        drop(pairing);
        self.first_half.set(FirstHalf::None);
        if let Some(pending) = pending {
            self.count_rejection(pending.sqe.namespace(), Status::ABORT_REQUESTED);
            pending.running.complete(Status::ABORT_REQUESTED);
        }
        true
    }
}

/// Guard that counts a command as in flight until it is completed or dropped.
pub(crate) struct RunningCommand<F: OpenBackend> {
    pub(crate) queue: Rc<Queue<F>>,
    pub(crate) cid: CommandId,
    /// Whether another command with the same ID is a conflict.
    reserves_cid: bool,
}

impl<F: OpenBackend> RunningCommand<F> {
    /// Sends the completion that `complete` builds from the command ID and SQHD.
    pub(crate) async fn respond(self, complete: impl FnOnce(CommandId, u16) -> Cqe) {
        if self.queue.outbox.has_header_space() || self.queue.outbox.wait_for_header_space().await.is_ok() {
            let sqhd = self.queue.advance_sqhd();
            // If the outbox is closed, no response is needed.
            let _ = self.queue.outbox.response(complete(self.cid, sqhd));
        }
    }

    /// Completes the command with `status`, in the background if the outbox is full.
    pub(crate) fn complete(self, status: Status) {
        ashlar_reactor::spawn_now(self.respond(move |cid, sqhd| Cqe::new(cid, sqhd, status)));
    }

    /// Finishes a command that was completed by the SUCCESS flag of its last C2HData.
    pub(crate) fn completed_by_data(self) {
        self.queue.advance_sqhd();
    }
}

impl<F: OpenBackend> Drop for RunningCommand<F> {
    fn drop(&mut self) {
        if self.reserves_cid {
            self.queue.cids.end(self.cid);
            self.queue.aborts.notify_completed(self.cid);
        }
        self.queue.decrement_running();
    }
}
