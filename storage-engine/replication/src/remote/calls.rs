//! The outstanding requests of a session and the order in which they are sent.
//!
//! Requests live in a slab rather than in their callers' futures. That keeps those futures small, needs no allocation
//! in steady state, and lets one task send and resend all requests. The callers' admission limits bound its size.
//!
//! Commit watermarks need no message of their own. Those that have advanced are sent in front of the next request,
//! whichever shard it addresses, so no request overtakes a watermark that was set before it.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Instance, Instant, LinkMode, World};
use ashlar_store::Version;
use slab::Slab;

use super::backlog::{Backlog, Flow};
use super::message::{
    Address, CallId, CallSequence, Envelope, Request, Response, ShardKey, Watermark, encode_header,
};
use crate::peer::{DataOf, PeerError};

/// Approximate size of a request without its payload, for sharing a congested connection.
const HEADER_BYTES: usize = 128;

/// A response and its optional payload, or the failure of the call.
pub(super) type CallResult<W> = Result<(Response, Option<<W as World>::Buffer>), PeerError>;

/// The processes that may receive a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recipient {
    /// Whichever runs at the session's address.
    AnyInstance,
    /// Only this one. The call fails if the node has restarted (PROTOCOL R3).
    Instance(Instance),
}

impl Recipient {
    /// Returns whether the request may go to `instance`, which is `None` if no process is known.
    pub(super) fn allows(self, instance: Option<Instance>) -> bool {
        match self {
            Self::AnyInstance => true,
            Self::Instance(required) => instance == Some(required),
        }
    }
}

/// The rest of a message whose header [`Calls::next_message`] has encoded.
pub(super) struct Message<W: World> {
    pub(super) payload: Option<DataOf<W>>,
    /// How long the request was queued for the current connection.
    pub(super) waited: Duration,
}

/// How far a call has come on the current connection.
#[derive(Debug, Clone, Copy)]
pub(super) enum Stage {
    Queued { since: Instant },
    Sent { at: Instant },
}

/// An outstanding request.
struct Call<W: World> {
    to: Recipient,
    request: Envelope<Request>,
    data: Option<DataOf<W>>,
    /// See [`PendingCall::after_watermark`].
    watermark: Option<Rc<ShardWatermark>>,
    stage: Stage,
    result: Option<CallResult<W>>,
    waker: Option<Waker>,
}

impl<W: World> Call<W> {
    #[inline]
    fn complete(&mut self, result: CallResult<W>) {
        // Keep the first result, because a retransmitted request may yield a different one.
        self.result.get_or_insert(result);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// The newest commit watermark for one replica shard.
pub(super) struct ShardWatermark {
    address: Address,
    version: Cell<Version>,
    is_queued: Cell<bool>,
}

impl ShardWatermark {
    pub(super) fn new(address: Address) -> Rc<Self> {
        Rc::new(Self { address, version: Cell::new(Version::ZERO), is_queued: Cell::new(false) })
    }
}

/// The outstanding requests and unsent watermarks of a session.
pub(super) struct Calls<W: World> {
    slots: RefCell<Slab<Call<W>>>,
    next_sequence: Cell<CallSequence>,
    /// Notified when a call is removed from `slots`.
    removed: Notify,
    /// The process instance at the other end of the current connection. Without one, all queues are empty.
    connected_to: Cell<Option<Instance>>,
    /// Calls that have not been sent on the current connection, oldest first.
    unsent: RefCell<VecDeque<CallId>>,
    /// Calls that were moved out of `unsent` while the connection was congested. They precede those that remain.
    backlog: RefCell<Backlog>,
    /// Watermarks that have advanced since they were last sent, at most one per peer.
    watermarks: RefCell<Vec<Rc<ShardWatermark>>>,
    /// Whether `watermarks` must be sent even without a request.
    are_watermarks_due: Cell<bool>,
    /// Notified when [`Self::next_message`] may have a message.
    pub(super) message_queued: Notify,
    /// Notified when the first watermark is queued.
    pub(super) watermark_queued: Notify,
}

impl<W: World> Calls<W> {
    pub(super) fn new() -> Self {
        Self {
            slots: RefCell::default(),
            next_sequence: Cell::default(),
            removed: Notify::new(),
            connected_to: Cell::default(),
            unsent: RefCell::default(),
            backlog: RefCell::default(),
            watermarks: RefCell::default(),
            are_watermarks_due: Cell::default(),
            message_queued: Notify::new(),
            watermark_queued: Notify::new(),
        }
    }

    /// Adds a call and queues it for sending.
    #[inline]
    pub(super) fn start(
        &self,
        to: Recipient,
        body: Request,
        data: Option<DataOf<W>>,
        now: Instant,
    ) -> PendingCall<'_, W> {
        let mut slots = self.slots.borrow_mut();
        let sequence = self.next_sequence.get();
        self.next_sequence.set(CallSequence(sequence.0 + 1));
        let id = CallId { sequence, slot: slots.vacant_key() as u32 };
        slots.insert(Call {
            to,
            request: Envelope { id, body },
            data,
            watermark: None,
            stage: Stage::Queued { since: now },
            result: None,
            waker: None,
        });
        if self.connected_to.get().is_some() {
            let mut unsent = self.unsent.borrow_mut();
            debug_assert!(
                unsent.back().is_none_or(|last| last.sequence < sequence),
                "calls are sent in order"
            );
            unsent.push_back(id);
            self.message_queued.notify_waiter();
        }
        PendingCall { calls: self, id }
    }

    /// Completes a call. Ignores an ID that is unknown, for example because the call was canceled.
    #[inline]
    pub(super) fn complete(&self, id: CallId, result: CallResult<W>) {
        if let Some(call) = self.slots.borrow_mut().get_mut(id.slot as usize)
            && call.request.id == id
        {
            call.complete(result);
        }
    }

    pub(super) fn fail_all(&self, error: &PeerError) {
        for (_, call) in self.slots.borrow_mut().iter_mut() {
            call.complete(Err(error.clone()));
        }
    }

    /// Queues all calls for a new connection to `instance` in their original order, and fails those addressed to a
    /// different process instance.
    pub(super) fn connect(&self, instance: Instance, now: Instant) {
        let previous = self.connected_to.replace(Some(instance));
        debug_assert!(previous.is_none(), "a session has one connection at a time");
        debug_assert!(!self.has_watermarks(), "no watermark outlasts its connection");
        let mut unsent = self.unsent.borrow_mut();
        assert!(unsent.is_empty(), "a call is sent at most once on each connection");
        for (_, call) in self.slots.borrow_mut().iter_mut() {
            if call.to.allows(Some(instance)) {
                call.stage = Stage::Queued { since: now };
                unsent.push_back(call.request.id);
            } else {
                call.complete(Err(restarted()));
            }
        }
        unsent.make_contiguous().sort_unstable_by_key(|id| id.sequence);
    }

    /// Empties the queues. Watermarks are not kept for the next connection, because their replicas may have been
    /// removed by then. A replica with an older watermark only has more to compare in recovery or resync.
    pub(super) fn disconnect(&self) {
        self.connected_to.set(None);
        self.unsent.borrow_mut().clear();
        self.backlog.take();
        for watermark in self.watermarks.borrow_mut().drain(..) {
            watermark.is_queued.set(false);
        }
    }

    /// Advances a watermark, and queues it if the session is connected to the process instance `to`.
    pub(super) fn advance_watermark(&self, to: Instance, watermark: &Rc<ShardWatermark>, version: Version) {
        watermark.version.set(watermark.version.get().max(version));
        if self.connected_to.get() == Some(to) {
            self.queue_watermark(watermark);
            self.watermark_queued.notify_waiter();
        }
    }

    fn queue_watermark(&self, watermark: &Rc<ShardWatermark>) {
        if !watermark.is_queued.replace(true) {
            self.watermarks.borrow_mut().push(Rc::clone(watermark));
        }
    }

    pub(super) fn has_watermarks(&self) -> bool {
        !self.watermarks.borrow().is_empty()
    }

    /// Sends the queued watermarks without waiting for a request.
    pub(super) fn flush_watermarks(&self) {
        self.are_watermarks_due.set(true);
        self.message_queued.notify_waiter();
    }

    /// Lets the flows of all unsent calls take turns.
    #[inline(never)]
    fn share_connection(&self) {
        let slots = self.slots.borrow();
        let mut backlog = self.backlog.borrow_mut();
        for id in self.unsent.borrow_mut().drain(..) {
            if let Some(call) = slots.get(id.slot as usize)
                && call.request.id == id
            {
                let bytes = HEADER_BYTES + call.data.as_deref().map_or(0, <[u8]>::len);
                backlog.push(id, Flow::of(&call.request.body), bytes as u64);
            }
        }
    }

    #[inline]
    fn next_unsent(&self) -> Option<CallId> {
        self.backlog.borrow_mut().pop().or_else(|| self.unsent.borrow_mut().pop_front())
    }

    /// Dequeues the next message, if there is one, and replaces `header` with its header. Requests go in the order of
    /// their calls, except that flows take turns in [`LinkMode::ShortQueue`].
    pub(super) fn next_message(
        &self,
        header: &mut Vec<u8>,
        mode: LinkMode,
        now: Instant,
    ) -> Option<Message<W>> {
        if mode == LinkMode::ShortQueue {
            self.share_connection();
        }
        let mut slots = self.slots.borrow_mut();
        let mut slot = None;
        let mut waited = Duration::ZERO;
        // Skip the calls that were canceled or completed while they were queued.
        while let Some(id) = self.next_unsent() {
            if let Some(queued) = slots.get_mut(id.slot as usize)
                && queued.request.id == id
                && queued.result.is_none()
                && let Stage::Queued { since } = queued.stage
            {
                queued.stage = Stage::Sent { at: now };
                waited = now.since(since);
                slot = Some(id.slot as usize);
                break;
            }
        }
        let call = slot.map(|slot| &slots[slot]);
        debug_assert!(
            call.is_none_or(|call| call.to.allows(self.connected_to.get())),
            "a restarted node receives no call for its earlier process"
        );
        let are_watermarks_due = self.are_watermarks_due.take() && self.has_watermarks();
        if call.is_none() && !are_watermarks_due {
            return None;
        }
        if let Some(watermark) = call.and_then(|call| call.watermark.as_ref()) {
            self.queue_watermark(watermark);
        }
        let mut queued = self.watermarks.borrow_mut();
        let watermarks = queued.drain(..).map(|watermark| {
            watermark.is_queued.set(false);
            Watermark { address: watermark.address, version: watermark.version.get() }
        });
        header.clear();
        encode_header(watermarks, call.map(|call| &call.request), header);
        Some(Message { payload: call.and_then(|call| call.data.clone()), waited })
    }

    /// Returns the sequence number that the next call will use.
    pub(super) fn next_sequence(&self) -> CallSequence {
        self.next_sequence.get()
    }

    /// Returns whether a call with a sequence number below `before` is outstanding.
    pub(super) fn has_calls(&self, before: CallSequence) -> bool {
        self.slots.borrow().iter().any(|(_, call)| call.request.id.sequence < before)
    }

    /// Returns the stage of the oldest unanswered call whose request `matches`.
    pub(super) fn oldest(&self, matches: impl Fn(&Request) -> bool) -> Option<Stage> {
        let slots = self.slots.borrow();
        let unanswered = slots.iter().map(|(_, call)| call).filter(|call| call.result.is_none());
        let matching = unanswered.filter(|call| matches(&call.request.body));
        matching.min_by_key(|call| call.request.id.sequence).map(|call| call.stage)
    }

    /// Waits for all calls to `shard` with a sequence number below `before`. Calls that the shard has stopped waiting
    /// for can still be resent and take effect (PROTOCOL R6).
    pub(super) async fn drain(&self, shard: ShardKey, before: CallSequence) {
        while self.has_shard_calls(before, |address| address.key() == shard) {
            self.removed.notified().await;
        }
    }

    /// Like [`Self::has_calls`], for the calls to shards whose address `matches`. Visits all outstanding calls.
    pub(super) fn has_shard_calls(&self, before: CallSequence, matches: impl Fn(&Address) -> bool) -> bool {
        let slots = self.slots.borrow();
        let mut requests = slots.iter().map(|(_, call)| &call.request);
        requests.any(|request| request.id.sequence < before && request.body.address().is_some_and(&matches))
    }
}

/// Resolves to the result of a call. Once it is dropped, the request is no longer sent or resent.
#[must_use = "dropping a call cancels it"]
pub(super) struct PendingCall<'a, W: World> {
    calls: &'a Calls<W>,
    /// The slot stays occupied until this is dropped.
    pub(super) id: CallId,
}

impl<W: World> PendingCall<'_, W> {
    /// Sends `watermark` with every transmission of the request, so that a reconnect cannot separate the two.
    pub(super) fn after_watermark(self, watermark: &Rc<ShardWatermark>) -> Self {
        self.calls.slots.borrow_mut()[self.id.slot as usize].watermark = Some(Rc::clone(watermark));
        self
    }
}

impl<W: World> Future for PendingCall<'_, W> {
    type Output = CallResult<W>;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let call = &mut self.calls.slots.borrow_mut()[self.id.slot as usize];
        if let Some(result) = call.result.take() {
            // The call stays complete, so that it is not resent before it is dropped.
            call.result = Some(Err(PeerError::Detached));
            return Poll::Ready(result);
        }
        match &mut call.waker {
            Some(waker) => waker.clone_from(context.waker()),
            None => call.waker = Some(context.waker().clone()),
        }
        Poll::Pending
    }
}

impl<W: World> Drop for PendingCall<'_, W> {
    fn drop(&mut self) {
        let call = self.calls.slots.borrow_mut().remove(self.id.slot as usize);
        debug_assert_eq!(call.request.id, self.id, "a slot is not reused while its call is pending");
        drop(call);
        self.calls.removed.notify_all();
    }
}

/// Returns the error for a call to a process instance that has exited (PROTOCOL R3).
pub(super) fn restarted() -> PeerError {
    PeerError::Stopped { cause: "node restarted".to_owned() }
}
