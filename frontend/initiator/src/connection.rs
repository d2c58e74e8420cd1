//! The TCP connection of one queue: its send task, receive task and teardown.
//!
//! Commands submitted during one reactor iteration go out in a single vectored send, while the next batch is collected.
//! Received PDUs are parsed in place.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_auth::TlsCredential;
use ashlar_nvme::pdu::{Direction, FatalErrorStatus, HeaderError, TermReq};
use ashlar_nvme::{Nqn, Qid, Sqe};
use ashlar_reactor::net::{Gather, MaybeTlsStream, Stream};
use ashlar_reactor::{IoBuf, Notify, spawn, timeout};

use crate::command::PendingCommand;
use crate::config::HostConfig;
use crate::data::Data;
use crate::error::{DisconnectReason, HostError, ProtocolError};
use crate::handler::{Handler, NoopHandler, Submitter};
use crate::handshake::negotiate;
use crate::parser::{DirectReceive, Parser};
use crate::pdu_header::Digests;
use crate::queue_state::QueueState;
use crate::slot::Owner;
use crate::tls;

/// In-capsule data size supported by every admin queue, and by any queue for its Connect command.
pub(crate) const ADMIN_IN_CAPSULE: u32 = 8192;

/// How long a termination request may take to be sent before the socket is closed.
const TERM_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Size of an I/O queue's receive buffer: 31 reads of 4 KiB. A dedicated, reused buffer has better cache locality than
/// the core's provided buffers.
const RECEIVE_BUFFER_BYTES: usize = 128 * 1024;

/// Size of the admin queue's receive buffer.
const ADMIN_RECEIVE_BUFFER_BYTES: usize = 8 * 1024;

/// Minimum remaining data to receive directly into the caller's buffer. Below this, a copy is cheaper than an extra
/// operation.
const DIRECT_RECEIVE_MIN: u32 = 32 * 1024;

type SharedHandler = Rc<RefCell<dyn Handler>>;

pub(crate) struct Connection {
    stream: MaybeTlsStream,
    /// The portal, for error messages.
    pub(crate) address: SocketAddr,
    qid: Qid,
    state: RefCell<State>,
    handler: RefCell<SharedHandler>,
    /// Waker of the send task while it is idle.
    sender: Cell<Option<Waker>>,
    /// Waker of the task waiting for the handler to finish.
    runner: Cell<Option<Waker>>,
    slot_freed: Notify,
    slot_waiters: Cell<usize>,
    lost: Notify,
    closing: Cell<bool>,
    /// The send task has exited.
    sender_exited: Cell<bool>,
}

struct State {
    queue_state: QueueState,
    parser: Parser,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("qid", &self.qid).finish_non_exhaustive()
    }
}

impl Connection {
    /// Connects and performs the TLS and ICReq/ICResp handshakes. The queue is then ready for its Connect command.
    pub(crate) async fn open(
        address: SocketAddr,
        subsystem: &Nqn,
        tls_key: Option<&TlsCredential>,
        qid: Qid,
        entries: u16,
        config: &HostConfig,
    ) -> Result<Rc<Self>, HostError> {
        let opening = async {
            let stream = tls::connect(address, subsystem, config, tls_key).await?;
            let (negotiated, surplus) = negotiate(&stream, address, qid, config).await?;
            let digests = Digests { header: config.header_digest.is_on(), data: config.data_digest.is_on() };
            let state = State {
                queue_state: QueueState::new(entries, negotiated, ADMIN_IN_CAPSULE),
                parser: Parser::new(digests),
            };
            let connection = Rc::new(Self {
                stream,
                address,
                qid,
                state: RefCell::new(state),
                handler: RefCell::new(Rc::new(RefCell::new(NoopHandler))),
                sender: Cell::new(None),
                runner: Cell::new(None),
                slot_freed: Notify::new(),
                slot_waiters: Cell::new(0),
                lost: Notify::new(),
                closing: Cell::new(false),
                sender_exited: Cell::new(false),
            });
            spawn(Rc::clone(&connection).send_loop());
            spawn(Rc::clone(&connection).receive_loop(surplus));
            Ok(connection)
        };
        let limit = config.admin_timeout;
        timeout(limit, opening).await.unwrap_or(Err(HostError::TimedOut {
            address,
            operation: "queue connection",
            limit,
        }))
    }

    pub(crate) fn with_queue_state<R>(&self, f: impl FnOnce(&mut QueueState) -> R) -> R {
        f(&mut self.state.borrow_mut().queue_state)
    }

    pub(crate) fn disconnect_reason(&self) -> Option<DisconnectReason> {
        self.state.borrow().queue_state.disconnect_reason()
    }

    /// Returns the error for commands on a lost connection.
    pub(crate) fn lost_error(&self) -> HostError {
        HostError::ConnectionLost {
            address: self.address,
            qid: self.qid,
            cause: self.disconnect_reason().unwrap_or(DisconnectReason::Closed),
        }
    }

    /// Waits until the connection is lost.
    pub(crate) async fn until_lost(&self) -> HostError {
        while self.disconnect_reason().is_none() {
            self.lost.notified().await;
        }
        self.lost_error()
    }

    /// Closes the connection once all submitted commands have been sent.
    pub(crate) fn close(&self) {
        self.closing.set(true);
        self.wake_sender();
    }

    // ---- commands ----

    /// Waits until `entries` command slots are free.
    async fn wait_for_slots(&self, entries: usize) -> Result<(), HostError> {
        loop {
            if self.disconnect_reason().is_some() || self.closing.get() {
                return Err(self.lost_error());
            }
            if self.with_queue_state(|queue_state| queue_state.free_slots()) >= entries {
                return Ok(());
            }
            let _waiter = WaiterGuard::new(&self.slot_waiters);
            self.slot_freed.notified().await;
        }
    }

    pub(crate) async fn submit(self: &Rc<Self>, sqe: Sqe, data: Data) -> Result<PendingCommand, HostError> {
        self.wait_for_slots(1).await?;
        self.submit_now(sqe, data)
    }

    /// Submits two commands that are adjacent in the queue.
    pub(crate) async fn submit_pair(
        self: &Rc<Self>,
        first: Sqe,
        first_data: Data,
        second: Sqe,
        second_data: Data,
    ) -> Result<(PendingCommand, PendingCommand), HostError> {
        let depth = self.with_queue_state(|queue_state| queue_state.depth());
        if depth < 2 {
            return Err(HostError::Limit {
                parameter: "queue depth for a fused operation",
                value: 2,
                max: depth as u64,
            });
        }
        self.wait_for_slots(2).await?;
        let first = self.submit_now(first, first_data)?;
        let second = self.submit_now(second, second_data)?;
        Ok((first, second))
    }

    fn submit_now(self: &Rc<Self>, sqe: Sqe, data: Data) -> Result<PendingCommand, HostError> {
        let submitted =
            self.with_queue_state(|queue_state| queue_state.submit(Owner::Future(None), sqe, data));
        // A slot is free, so submission can only fail if the connection is lost.
        let index = submitted.map_err(|_| self.lost_error())?;
        self.wake_sender();
        Ok(PendingCommand::new(Rc::clone(self), index, sqe.opcode))
    }

    /// Wakes a task that is waiting for a command slot.
    pub(crate) fn notify_slot_freed(&self) {
        if self.slot_waiters.get() > 0 {
            self.slot_freed.notify_one();
        }
    }

    // ---- the handler ----

    pub(crate) fn submit_with<R>(&self, submit: impl FnOnce(&mut Submitter<'_>) -> R) -> R {
        let result = self.with_queue_state(|queue_state| submit(&mut Submitter { queue_state }));
        self.wake_sender();
        self.wake_runner();
        result
    }

    fn handler(&self) -> SharedHandler {
        Rc::clone(&self.handler.borrow())
    }

    fn install(&self, handler: SharedHandler) {
        self.with_queue_state(|queue_state| {
            let mut handler = handler.borrow_mut();
            handler.begin(&mut Submitter { queue_state });
            handler.end_of_batch(&mut Submitter { queue_state });
        });
        *self.handler.borrow_mut() = handler;
        self.wake_sender();
    }

    fn uninstall(&self) {
        self.with_queue_state(QueueState::detach_handler);
        *self.handler.borrow_mut() = Rc::new(RefCell::new(NoopHandler));
    }

    /// Returns whether the handler has finished or the connection is lost.
    pub(crate) fn is_run_over(&self) -> bool {
        let state = self.state.borrow();
        let handler_done = state.queue_state.handler_commands == 0 && self.handler().borrow().is_done();
        state.queue_state.disconnect_reason().is_some() || handler_done
    }

    pub(crate) fn set_runner(&self, waker: &Waker) {
        self.runner.set(Some(waker.clone()));
    }

    fn wake_runner(&self) {
        if self.state.borrow().queue_state.handler_commands == 0
            && let Some(waker) = self.runner.take()
        {
            waker.wake();
        }
    }

    // ---- sending ----

    pub(crate) fn wake_sender(&self) {
        if let Some(waker) = self.sender.take() {
            waker.wake();
        }
    }

    async fn send_loop(self: Rc<Self>) {
        let mut spare: Option<Box<Gather>> = Some(Box::default());
        loop {
            let next = poll_fn(|context| {
                let mut state = self.state.borrow_mut();
                if let Some(filled) = state.queue_state.take_filled(&mut spare) {
                    return Poll::Ready(Some(filled));
                }
                if state.queue_state.disconnect_reason().is_some() || self.closing.get() {
                    return Poll::Ready(None);
                }
                self.sender.set(Some(context.waker().clone()));
                Poll::Pending
            });
            let Some(mut gather) = next.await else { break };
            self.deliver_drained();
            while !gather.is_empty() {
                let (result, rest) = self.stream.send(gather).await;
                gather = rest;
                if let Err(error) = result {
                    self.disconnect(DisconnectReason::Io(error.kind()), None);
                    gather.clear();
                }
            }
            spare = Some(gather);
        }
        self.disconnect(DisconnectReason::Closed, None);
        self.stream.shut_down();
        self.sender_exited.set(true);
        self.lost.notify_all();
    }

    /// Waits until the send task has exited.
    async fn until_sender_exits(&self) {
        while !self.sender_exited.get() {
            self.lost.notified().await;
        }
    }

    fn deliver_drained(&self) {
        if self.state.borrow().queue_state.has_drained() {
            let handler = self.handler();
            self.with_queue_state(|queue_state| queue_state.finish_drained(&mut *handler.borrow_mut()));
            self.notify_slot_freed();
            self.wake_runner();
        }
    }

    // ---- receiving ----

    async fn receive_loop(self: Rc<Self>, surplus: Vec<u8>) {
        let result = match (self.process_received(&surplus), self.stream.as_plaintext()) {
            (Ok(()), Some(stream)) => self.receive_plaintext(stream).await,
            (Ok(()), None) => self.receive_encrypted().await,
            (failed, _) => failed,
        };
        if let Err(disconnect_reason) = result {
            let term_request = match disconnect_reason {
                DisconnectReason::Protocol(error) => self.termination_request(&error),
                _ => None,
            };
            self.disconnect(disconnect_reason, term_request);
        }
    }

    async fn receive_plaintext(&self, stream: &Stream) -> Result<(), DisconnectReason> {
        let buffer_bytes =
            if self.qid.is_admin() { ADMIN_RECEIVE_BUFFER_BYTES } else { RECEIVE_BUFFER_BYTES };
        let mut buffer = IoBuf::heap(buffer_bytes);
        while self.disconnect_reason().is_none() {
            let direct = {
                let state = self.state.borrow();
                state.parser.direct(&state.queue_state)
            };
            if let Some(direct) = direct
                && direct.len >= DIRECT_RECEIVE_MIN
            {
                self.receive_directly(stream, direct).await?;
                continue;
            }
            let (received, returned) = stream.receive_into(buffer, 0).await;
            buffer = returned;
            match received.map_err(|error| DisconnectReason::Io(error.kind()))? {
                0 => return Err(DisconnectReason::ClosedByPeer),
                received => self.process_received(buffer.get(..received).unwrap_or_default())?,
            }
        }
        Ok(())
    }

    async fn receive_encrypted(&self) -> Result<(), DisconnectReason> {
        while self.disconnect_reason().is_none() {
            let received = self.stream.receive_at_most(RECEIVE_BUFFER_BYTES).await;
            let received = received.map_err(|error| DisconnectReason::Io(error.kind()))?;
            self.process_received(&received.ok_or(DisconnectReason::ClosedByPeer)?)?;
        }
        Ok(())
    }

    fn process_received(&self, bytes: &[u8]) -> Result<(), DisconnectReason> {
        let handler = self.handler();
        let mut handler = handler.borrow_mut();
        let mut state = self.state.borrow_mut();
        let State { queue_state, parser } = &mut *state;
        let result = parser.feed(queue_state, &mut *handler, bytes);
        handler.end_of_batch(&mut Submitter { queue_state });
        drop(state);
        drop(handler);
        self.after_receiving();
        result
    }

    fn after_receiving(&self) {
        self.wake_sender();
        self.notify_slot_freed();
        self.wake_runner();
    }

    async fn receive_directly(&self, stream: &Stream, direct: DirectReceive) -> Result<(), DisconnectReason> {
        let Some(buffer) = self.with_queue_state(|queue_state| queue_state.take_sink(direct.index)) else {
            return Ok(());
        };
        let from = direct.offset as usize;
        let (result, buffer) = stream.receive_range(buffer, from..from + direct.len as usize).await;
        let received = match result {
            // The caller's buffer is shorter than the command's data: the receive buffer takes the rest.
            Ok(0) if buffer.len() <= from => return Ok(()),
            Ok(0) => return Err(DisconnectReason::ClosedByPeer),
            Ok(received) => received as u32,
            Err(error) => return Err(DisconnectReason::Io(error.kind())),
        };
        if self.disconnect_reason().is_some() {
            return Ok(());
        }
        let handler = self.handler();
        let mut handler = handler.borrow_mut();
        let mut state = self.state.borrow_mut();
        let State { queue_state, parser } = &mut *state;
        queue_state.put_sink(direct.index, buffer);
        parser.received_directly(queue_state, &mut *handler, received);
        drop(state);
        drop(handler);
        self.after_receiving();
        Ok(())
    }

    // ---- teardown ----

    fn termination_request(&self, error: &ProtocolError) -> Option<Vec<u8>> {
        let error = header_error(error)?;
        let state = self.state.borrow();
        let mut message = vec![0; TermReq::PLEN_MAX];
        let offending = &state.parser.offending_header;
        let len = TermReq::put_with(Direction::HostToController, error, offending, &mut message).ok()?;
        message.truncate(len);
        Some(message)
    }

    /// Marks the connection as lost and fails all outstanding and future commands. Sends `term_request` first, if given
    /// and safe.
    pub(crate) fn disconnect(
        self: &Rc<Self>,
        disconnect_reason: DisconnectReason,
        term_request: Option<Vec<u8>>,
    ) {
        if self.disconnect_reason().is_some() {
            return;
        }
        // Writes may be retried on another path immediately. A graceful close could deliver the originals after the
        // retries, so skip the termination request and reset instead.
        let has_writes =
            !self.qid.is_admin() && self.with_queue_state(|queue_state| queue_state.has_writes());
        let term_request = if has_writes { None } else { term_request };
        {
            let handler = self.handler();
            self.with_queue_state(|queue_state| {
                queue_state.disconnect(disconnect_reason, &mut *handler.borrow_mut());
                if let Some(message) = &term_request {
                    queue_state.put_term_request(message);
                }
            });
        }
        tracing::debug!(qid = %self.qid, cause = %disconnect_reason, "queue disconnected");
        if term_request.is_some() {
            let connection = Rc::clone(self);
            spawn(async move {
                if timeout(TERM_REQUEST_TIMEOUT, connection.until_sender_exits()).await.is_err() {
                    connection.stream.shut_down();
                }
            });
        } else if disconnect_reason == DisconnectReason::Closed {
            self.stream.shut_down();
        } else {
            // Reset the connection so that buffered commands cannot arrive after their retries on another path.
            self.stream.abort();
        }
        self.wake_sender();
        self.slot_freed.notify_all();
        self.lost.notify_all();
        if let Some(waker) = self.runner.take() {
            waker.wake();
        }
    }
}

/// Maps an error to the FES and FEI of a termination request. Returns `None` if it is not a transport error.
fn header_error(error: &ProtocolError) -> Option<HeaderError> {
    // Byte offsets of the fields within their PDUs.
    const FLAGS: u32 = 1;
    const CCCID: u32 = 8;
    const RESPONSE_SQHD: u32 = 16;
    const RESPONSE_CID: u32 = 20;
    let invalid = |fei| HeaderError { fes: FatalErrorStatus::InvalidHeaderField, fei };
    Some(match *error {
        ProtocolError::UnexpectedPdu { .. } | ProtocolError::IcResp { .. } => HeaderError::sequence(),
        ProtocolError::Field { offset, .. } => invalid(u32::from(offset)),
        ProtocolError::HeaderDigest { received, .. } => HeaderError::header_digest(received),
        ProtocolError::UnknownCommand { kind: crate::pdu_header::CAPSULE_RESP, .. } => invalid(RESPONSE_CID),
        ProtocolError::UnknownCommand { .. } | ProtocolError::WrongDirection { .. } => invalid(CCCID),
        ProtocolError::OutOfRange { .. } => HeaderError::out_of_range(),
        ProtocolError::LastFlag { .. } | ProtocolError::SuccessFlag { .. } => invalid(FLAGS),
        ProtocolError::TooManyR2ts { .. } => HeaderError::limit_exceeded(),
        ProtocolError::Sqhd { .. } => invalid(RESPONSE_SQHD),
        ProtocolError::ShortTransfer { .. } => HeaderError::sequence(),
        ProtocolError::InvalidData { .. } => return None,
    })
}

/// Increments a waiter count for its lifetime.
struct WaiterGuard<'a>(&'a Cell<usize>);

impl<'a> WaiterGuard<'a> {
    fn new(count: &'a Cell<usize>) -> Self {
        count.set(count.get() + 1);
        Self(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// Closes the connection when dropped.
#[derive(Debug)]
pub(crate) struct ConnectionGuard {
    pub(crate) connection: Rc<Connection>,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.connection.close();
    }
}

/// Disconnects the queue if any command is outstanding for longer than `limit`.
pub(crate) async fn run_watchdog(connection: Rc<Connection>, limit: Duration) {
    /// Four watchdog ticks per timeout, plus one because commands are submitted between ticks.
    const TICKS: u32 = 4 + 1;
    while timeout(limit / 4, connection.until_lost()).await.is_err() {
        let timed_out = connection.with_queue_state(|queue_state| {
            queue_state.tick = queue_state.tick.wrapping_add(1);
            queue_state.has_older_than(TICKS)
        });
        if timed_out {
            connection.disconnect(DisconnectReason::CommandTimeout(limit), None);
        }
    }
}

/// Awaits `future` with a timeout, disconnecting the queue if it expires.
pub(crate) async fn with_timeout<T>(
    connection: &Rc<Connection>,
    limit: Duration,
    operation: &'static str,
    future: impl Future<Output = Result<T, HostError>>,
) -> Result<T, HostError> {
    match timeout(limit, future).await {
        Ok(result) => result,
        Err(_) => {
            connection.disconnect(DisconnectReason::CommandTimeout(limit), None);
            Err(HostError::TimedOut { address: connection.address, operation, limit })
        }
    }
}

/// Runs a handler to completion; see [`crate::IoQueue::run`].
pub(crate) async fn run<H: Handler + 'static>(
    connection: &Connection,
    handler: H,
) -> (Result<(), HostError>, H) {
    struct Guard<'a>(&'a Connection);
    impl Drop for Guard<'_> {
        fn drop(&mut self) {
            self.0.uninstall();
        }
    }
    let handler = Rc::new(RefCell::new(handler));
    connection.install(Rc::clone(&handler) as SharedHandler);
    let guard = Guard(connection);
    poll_fn(|context| {
        if connection.is_run_over() {
            return Poll::Ready(());
        }
        connection.set_runner(context.waker());
        Poll::Pending
    })
    .await;
    drop(guard);
    let result = if connection.disconnect_reason().is_some() { Err(connection.lost_error()) } else { Ok(()) };
    match Rc::try_unwrap(handler) {
        Ok(handler) => (result, handler.into_inner()),
        Err(_) => unreachable!("the handler has no other references after uninstall"),
    }
}
