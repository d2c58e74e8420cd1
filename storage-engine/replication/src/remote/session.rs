//! The primary's session with a replica server: reconnection, request retransmission and lease renewal.
//!
//! Unanswered requests are resent after a reconnect, provided that the remote process has not restarted. This is safe
//! because a shard never has overlapping updates in flight, and the server drains the old connection before accepting a
//! new one (PROTOCOL R6). A resent update therefore cannot overwrite a newer one.
//!
//! A full link is not a failure. While the connection is congested (see `progress`), its volumes take turns, requests
//! in transit do not time out, and the lease is also renewed on a second connection (R35).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{
    BLOCK_BYTES, Buffer, Bug, CoreId, Dial, Instance, Instant, Link, LinkError, LinkMode, PrimaryEpoch,
    VolumeId, World,
};
use ashlar_store::qos::NetworkThrottle;
use futures_util::future::{Either, join, join_all, select};
use futures_util::task::AtomicWaker;

use super::calls::{Calls, Message, PendingCall, Recipient, Stage, restarted};
use super::fencing::LEASE;
use super::greeting::greet;
use super::lease::{Lease, RENEW_INTERVAL, RENEW_TIMEOUT};
use super::message::{Envelope, Hello, PROTOCOL, Request, Response, decode_header};
use super::progress::Progress;
use super::server::Identity;
use super::sharing::Sharing;
use crate::peer::{DataOf, PeerError};

/// Delay before a reconnect. It doubles with each failed attempt.
const RECONNECT_BACKOFF_MIN: Duration = Duration::from_millis(10);
const RECONNECT_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// How long the handshake at a new address does not count as silence. On a full link it takes four slow round trips,
/// and TCP repeats a lost SYN only after a second.
const REROUTE_GRACE: Duration = Duration::from_millis(1_500);
/// How long the lease connection outlasts the congestion, so that a load in bursts does not open one for each.
const LEASE_CONNECTION_LINGER: Duration = Duration::from_secs(30);
/// Time without a new request after which commit watermarks are sent on their own. Far longer than the gap between the
/// writes of a busy host, and far shorter than the second that an idle lane takes to journal them (PROTOCOL S1).
pub(super) const WATERMARK_DELAY: Duration = Duration::from_millis(5);
/// Duration of a sampled call that counts as a stall.
const STALL_TIME: Duration = Duration::from_millis(10);

/// A session's traffic over some period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SessionActivity {
    /// Payload blocks sent and received, without those of pings.
    pub blocks: u64,
    /// Number of samples that found a call taking 10 ms or more. A session in use takes up to eight per second.
    pub stalls: u32,
    /// Whether the connection was closed because nothing arrived while a lease renewal was outstanding.
    pub has_timed_out: bool,
}

/// A session from one local core to one remote core. Reconnects automatically until closed.
pub struct Session<W: World, D: Dial<Buffer = W::Buffer>> {
    pub(super) world: W,
    dial: D,
    identity: Identity,
    /// Index of the local core.
    core: CoreId,
    link: RefCell<Option<Rc<D::Link>>>,
    pub(super) calls: Calls<W>,
    pub(super) sharing: Sharing,
    progress: Progress,
    lease: Lease,
    /// Volumes that were closed while the session had no connection, with their last epochs.
    unreleased: RefCell<BTreeMap<VolumeId, PrimaryEpoch>>,
    /// Number of peers that use this session.
    peers: Cell<u32>,
    payload_bytes: Cell<usize>,
    pings: Cell<usize>,
    stalls: Cell<u32>,
    has_timed_out: Cell<bool>,
    /// Whether a reconnect was refused, and none has succeeded since.
    is_refused: Cell<bool>,
    /// Set by each refusal that follows a connection, until [`Self::poll_refusal`] reports it.
    is_refusal_new: Cell<bool>,
    refusal_waker: AtomicWaker,
    /// Notified when the remote node is to be reached at another of its addresses.
    rerouted: Notify,
    /// When the handshake at that address has ended, or its [`REROUTE_GRACE`] ends.
    rerouting_until: Cell<Instant>,
    is_closed: Cell<bool>,
    closed: Notify,
}

impl<W: World, D: Dial<Buffer = W::Buffer>> Session<W, D> {
    /// Creates a session for one core and starts connecting in the background.
    pub fn new(world: W, dial: D, identity: Identity, core: CoreId) -> Rc<Self> {
        let session = Rc::new(Self {
            world: world.clone(),
            dial,
            identity,
            core,
            link: RefCell::default(),
            calls: Calls::new(),
            sharing: Sharing::default(),
            progress: Progress::default(),
            lease: Lease::default(),
            unreleased: RefCell::default(),
            peers: Cell::default(),
            payload_bytes: Cell::default(),
            pings: Cell::default(),
            stalls: Cell::default(),
            has_timed_out: Cell::default(),
            is_refused: Cell::default(),
            is_refusal_new: Cell::default(),
            refusal_waker: AtomicWaker::new(),
            rerouted: Notify::new(),
            rerouting_until: Cell::default(),
            is_closed: Cell::default(),
            closed: Notify::new(),
        });
        let connecting = Rc::clone(&session);
        let renewing = Rc::clone(&session);
        let bypassing = Rc::clone(&session);
        let flushing = Rc::clone(&session);
        world.spawn(async move { connecting.run_until_closed(connecting.connect()).await });
        world.spawn(async move {
            renewing.run_until_closed(join(renewing.renew_leases(), renewing.follow_route())).await
        });
        world.spawn(async move { bypassing.run_until_closed(bypassing.renew_beside_congestion()).await });
        world.spawn(async move { flushing.run_until_closed(flushing.flush_idle_watermarks()).await });
        session
    }

    async fn run_until_closed(&self, work: impl Future) {
        let closed = async {
            while !self.is_closed.get() {
                self.closed.notified().await;
            }
        };
        select(pin!(work), pin!(closed)).await;
    }

    /// Closes the session and fails all outstanding calls.
    pub fn close(&self) {
        self.is_closed.set(true);
        self.calls.fail_all(&PeerError::Detached);
        self.calls.disconnect();
        if let Some(link) = self.link.take() {
            link.close();
        }
        self.closed.notify_all();
    }

    /// Closes the session because the remote process has exited. Its peers fail permanently.
    pub fn close_after_restart(&self) {
        self.lease.set_grantor(None);
        self.close();
    }

    /// Puts the session's traffic under its node's throttle (PROTOCOL Q3). Only the first call has an effect.
    pub fn set_throttle(&self, throttle: &NetworkThrottle) {
        self.sharing.throttle.get_or_init(|| throttle.clone());
    }

    pub fn is_connected(&self) -> bool {
        self.link.borrow().is_some()
    }

    /// Returns the remote process instance, as of the last handshake.
    pub fn instance(&self) -> Option<Instance> {
        self.lease.grantor()
    }

    /// Returns the traffic since the previous call.
    pub fn take_activity(&self) -> SessionActivity {
        let blocks = (self.payload_bytes.take() / BLOCK_BYTES).saturating_sub(self.pings.take());
        SessionActivity {
            blocks: blocks as u64,
            stalls: self.stalls.take(),
            has_timed_out: self.has_timed_out.take(),
        }
    }

    #[inline]
    fn count_payload(&self, payload: Option<&[u8]>) {
        self.payload_bytes.update(|bytes| bytes.wrapping_add(payload.map_or(0, <[u8]>::len)));
    }

    /// Sends one block to the remote core and waits for its response.
    ///
    /// # Errors
    /// Fails if the session is closed.
    pub async fn ping(&self) -> Result<(), PeerError> {
        let mut payload = self.world.spare_buffer(1);
        payload.fill(0);
        self.pings.update(|pings| pings + 1);
        self.call(Recipient::AnyInstance, Request::Ping, Some(payload.freeze())).await.map(drop)
    }

    async fn connect(&self) {
        let mut backoff = RECONNECT_BACKOFF_MIN;
        let mut is_rejection_logged = false;
        loop {
            let Some(handshake) = self.unless_rerouted(self.handshake()).await else { continue };
            match handshake {
                Ok(link) => {
                    backoff = RECONNECT_BACKOFF_MIN;
                    is_rejection_logged = false;
                    self.is_refused.set(false);
                    select(pin!(self.receive_responses(&link)), pin!(self.send_requests(&link))).await;
                    self.calls.disconnect();
                    self.link.take();
                    link.close();
                }
                Err(error) => {
                    // A node that is merely unreachable has a health condition, which names its address.
                    if matches!(error, LinkError::Rejected(_)) && !is_rejection_logged {
                        is_rejection_logged = true;
                        tracing::warn!(%error, "replication handshake was rejected");
                    } else {
                        tracing::debug!(%error, "failed to connect to replica server");
                    }
                    let was_connected = self.instance().is_some();
                    if matches!(error, LinkError::Refused(_)) && was_connected && !self.is_refused.get() {
                        self.is_refused.set(true);
                        self.is_refusal_new.set(true);
                        self.refusal_waker.wake();
                    }
                    backoff = (backoff * 2).min(RECONNECT_BACKOFF_MAX);
                }
            }
            self.unless_rerouted(self.world.sleep(backoff)).await;
        }
    }

    /// Ends the connection, or the attempt to make one, whenever the remote node is to be reached at another address.
    /// The session itself continues, so the server orders the two connections like any others (PROTOCOL R6).
    async fn follow_route(&self) {
        loop {
            self.dial.rerouted().await;
            self.rerouting_until.set(self.world.now() + REROUTE_GRACE);
            if let Some(link) = &*self.link.borrow() {
                link.close();
            }
            self.rerouted.notify_all();
        }
    }

    async fn unless_rerouted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        // A handshake that completes at the same moment has used the old address, so this is checked first.
        match select(pin!(self.rerouted.notified()), pin!(work)).await {
            Either::Left(_) => None,
            Either::Right((result, _)) => Some(result),
        }
    }

    fn hello(&self) -> Hello {
        let Identity { cluster, node, instance } = self.identity;
        Hello { protocol: PROTOCOL, cluster, node, instance, core: self.core }
    }

    async fn handshake(&self) -> Result<Rc<D::Link>, LinkError> {
        let link = self.dial.dial().await?;
        let instance = greet(&link, self.hello()).await?;
        self.lease.set_grantor(Some(instance));
        let link = Rc::new(link);
        *self.link.borrow_mut() = Some(Rc::clone(&link));
        self.rerouting_until.update(|until| until.min(self.world.now()));
        self.progress.reconnect(self.world.now());
        self.calls.connect(instance, self.world.now());
        Ok(link)
    }

    /// Sends queued messages. Never returns.
    async fn send_requests(&self, link: &D::Link) {
        let mut header = Vec::new();
        let mut mode = LinkMode::Throughput;
        loop {
            let now = self.world.now();
            let is_congested = self.progress.was_congested(RENEW_TIMEOUT, now);
            let wanted = if is_congested { LinkMode::ShortQueue } else { LinkMode::Throughput };
            if mode != wanted {
                mode = wanted;
                link.set_mode(mode);
            }
            let Some(Message { payload, waited }) = self.calls.next_message(&mut header, mode, now) else {
                self.calls.message_queued.notified().await;
                continue;
            };
            self.progress.record_sent(waited);
            self.count_payload(payload.as_deref());
            // If the send fails, the request is resent after the reconnect.
            let _sent = link.send(&header, payload).await;
        }
    }

    /// Sends the watermarks that no request has carried, at most twice [`WATERMARK_DELAY`] after they were set.
    async fn flush_idle_watermarks(&self) {
        loop {
            if !self.calls.has_watermarks() {
                self.calls.watermark_queued.notified().await;
            }
            let sequence = self.calls.next_sequence();
            self.world.sleep(WATERMARK_DELAY).await;
            if self.calls.next_sequence() == sequence {
                self.calls.flush_watermarks();
            }
        }
    }

    /// Dispatches responses to their calls until the connection fails.
    async fn receive_responses(&self, link: &D::Link) {
        let mut header = Vec::new();
        let record_received = || self.progress.record_received(self.world.now());
        while let Ok(data) = link.receive_with_progress(&mut header, record_received).await {
            record_received();
            let acknowledge = |id| self.calls.complete(id, Ok((Response::Done, None)));
            let Ok(response) = decode_header(&header, acknowledge) else {
                tracing::warn!("received malformed replication response");
                return;
            };
            let Some(Envelope { id, body }) = response else { continue };
            self.count_payload(data.as_deref());
            let result = match body {
                Response::Failed { error } => Err(error),
                response => Ok((response, data)),
            };
            self.calls.complete(id, result);
        }
    }

    /// Queues a request, which is resent after each reconnect until its response arrives.
    #[inline]
    pub(super) fn call(
        &self,
        to: Recipient,
        request: Request,
        data: Option<DataOf<W>>,
    ) -> PendingCall<'_, W> {
        let call = self.calls.start(to, request, data, self.world.now());
        if !to.allows(self.instance()) {
            self.calls.complete(call.id, Err(restarted()));
        } else if self.is_closed.get() {
            self.calls.complete(call.id, Err(PeerError::Detached));
        }
        call
    }

    /// Waits for a renewal of the lease, on either connection.
    pub(super) async fn renew(&self) -> Result<(), PeerError> {
        match select(pin!(self.call_renew()), pin!(self.lease.separate_renewal())).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => Ok(()),
        }
    }

    /// Renews the lease on the session's own connection.
    async fn call_renew(&self) -> Result<(), PeerError> {
        let sent_at = self.world.now();
        let to = self.instance().map_or(Recipient::AnyInstance, Recipient::Instance);
        let (response, _) = self.call(to, Request::Renew, None).await?;
        let Response::Renewed { fenced } = response else { return Err(unexpected_response()) };
        self.lease.extend(&self.world, sent_at, fenced);
        Ok(())
    }

    /// Renews the lease on a connection of its own whenever the session's is congested (PROTOCOL R35).
    async fn renew_beside_congestion(&self) {
        let is_needed =
            || self.peers.get() > 0 && self.progress.was_congested(LEASE_CONNECTION_LINGER, self.world.now());
        loop {
            self.progress.congested.notified().await;
            if is_needed() {
                // Boxed, because most sessions never need it.
                Box::pin(self.unless_rerouted(self.run_lease_connection(is_needed))).await;
            }
            self.world.sleep(RENEW_INTERVAL).await;
        }
    }

    async fn run_lease_connection(&self, is_needed: impl Fn() -> bool) {
        let open = async {
            let link = self.dial.dial().await?;
            link.set_mode(LinkMode::Urgent);
            let instance = greet(&link, self.hello().for_leases()).await?;
            Ok::<_, LinkError>((link, instance))
        };
        let opened = match select(pin!(open), pin!(self.world.sleep(RENEW_TIMEOUT))).await {
            Either::Left((opened, _)) => opened,
            Either::Right(_) => return,
        };
        match opened {
            Ok((link, instance)) => {
                self.lease.renew_on(&self.world, &link, instance, is_needed).await;
                link.close();
            }
            Err(error) => tracing::debug!(%error, "failed to open lease connection"),
        }
    }

    /// Releases the lease on a volume that this process has stopped serving in `epoch` and has not reopened (PROTOCOL
    /// R13). Without a connection, returns immediately and sends the release later.
    pub async fn release(&self, volume: VolumeId, epoch: PrimaryEpoch) {
        self.lease.forget(volume);
        if self.is_connected() {
            // Best effort: an unreleased lease only delays the next takeover.
            let _ = self.call(Recipient::AnyInstance, Request::Release { volume, epoch }, None).await;
        } else {
            self.unreleased.borrow_mut().insert(volume, epoch);
        }
    }

    /// Waits for the next renewal, and meanwhile samples the calls in flight. This costs nothing per call.
    async fn sample_calls(&self) {
        self.world.sleep(RENEW_INTERVAL.saturating_sub(STALL_TIME)).await;
        let sampled = self.calls.next_sequence();
        if self.calls.has_calls(sampled) {
            self.world.sleep(STALL_TIME).await;
            if self.calls.has_calls(sampled) {
                self.record_stall();
            }
        }
    }

    fn record_stall(&self) {
        self.stalls.update(|stalls| stalls.saturating_add(1));
    }

    /// Waits until nothing has arrived on the session's own connection for [`RENEW_TIMEOUT`].
    async fn silence(&self) {
        let mut remaining = RENEW_TIMEOUT;
        while !remaining.is_zero() {
            self.world.sleep(remaining).await;
            remaining = (self.progress.received_at() + RENEW_TIMEOUT).since(self.world.now());
        }
    }

    /// Waits for `call` as a marker (see `progress`), and closes `link` if it falls silent. Returns whether it has.
    async fn close_on_timeout(&self, link: &D::Link, call: impl Future) -> bool {
        self.progress.start_marker(self.world.now());
        match select(pin!(call), pin!(self.silence())).await {
            Either::Left(_) => {
                self.progress.record_marker_answer(self.world.now());
                false
            }
            Either::Right(_) => {
                self.progress.abandon_marker();
                link.close();
                true
            }
        }
    }

    async fn renew_leases(&self) {
        loop {
            self.sample_calls().await;
            if self.is_connected() && !self.unreleased.borrow().is_empty() {
                // Otherwise every renewal would list these volumes as excluded.
                let release = |(volume, epoch)| {
                    self.call(Recipient::AnyInstance, Request::Release { volume, epoch }, None)
                };
                let releases = join_all(self.unreleased.take().into_iter().map(release));
                select(pin!(releases), pin!(self.world.sleep(RENEW_INTERVAL))).await;
            }
            let Some(link) = self.link.borrow().clone() else { continue };
            if self.peers.get() == 0 {
                // No renewal would notice a dead connection, so the takeover that begins a resync would wait for the
                // timeout of TCP.
                if self.calls.has_calls(self.calls.next_sequence()) {
                    let ping = self.call(Recipient::AnyInstance, Request::Ping, None);
                    self.close_on_timeout(&link, ping).await;
                }
                continue;
            }
            let stalled_at = self.world.now() + STALL_TIME;
            if self.close_on_timeout(&link, self.call_renew()).await {
                self.has_timed_out.set(true);
            }
            if self.world.now() >= stalled_at {
                self.record_stall();
            }
        }
    }

    /// Returns whether the primary of `epoch` holds a valid lease on `volume` from `instance`.
    pub(super) fn has_lease(
        &self,
        volume: VolumeId,
        epoch: PrimaryEpoch,
        instance: Instance,
        now: Instant,
    ) -> bool {
        let is_held = self.instance() == Some(instance) && self.lease.is_valid(now);
        (is_held || self.world.bug(Bug::ReadWithoutLease)) && self.fenced_by(volume, epoch).is_none()
    }

    /// Returns the time since the remote process last answered, on either connection. A new address is selected only if
    /// it has answered probes, so the node is not silent while it is being connected there.
    pub(super) fn silent_for(&self) -> Duration {
        let answered_at = self.progress.received_at().max(self.lease.renewed_at());
        self.world.now().since(answered_at.max(self.rerouting_until.get()))
    }

    /// Returns whether a full link explains why the requests that `matches` selects have not completed within
    /// `timeout`, or why the lease has expired (PROTOCOL R35).
    pub(super) fn is_in_transit(&self, timeout: Duration, matches: impl Fn(&Request) -> bool) -> bool {
        let now = self.world.now();
        if !self.progress.was_congested(timeout, now) || self.world.bug(Bug::TimeOutInTransit) {
            return false;
        }
        match self.calls.oldest(matches) {
            Some(Stage::Queued { .. }) => true,
            Some(Stage::Sent { at }) => self.progress.time_at_replica(at) < timeout,
            None => !self.lease.is_valid(now),
        }
    }

    /// Sleeps for `timeout`, and then for as long as a takeover of `volume` is in transit.
    pub async fn takeover_timeout(&self, volume: VolumeId, timeout: Duration) {
        let is_takeover =
            |request: &Request| matches!(request, Request::TakeOver { volume: id, .. } if *id == volume);
        self.world.sleep(timeout).await;
        while self.is_in_transit(timeout, is_takeover) {
            self.world.sleep(RENEW_INTERVAL).await;
        }
    }

    /// Waits until nothing has arrived for as long as a lease lasts. While a call is outstanding, a process that is
    /// running and reachable answers a ping or a renewal several times in that period.
    pub async fn until_silent(&self) {
        while self.world.now().since(self.progress.received_at()) < LEASE {
            self.world.sleep(RENEW_INTERVAL).await;
        }
    }

    /// Returns whether the connection has ended and a new one was refused, as after the remote process has died.
    /// A closed session is not refused but has failed for good, which takes more than an eviction to recover from.
    pub(super) fn is_refused(&self) -> bool {
        self.is_refused.get() && !self.is_closed.get()
    }

    /// Is ready once each time that the session starts to be refused. Only one task may poll it.
    pub fn poll_refusal(&self, context: &Context<'_>) -> Poll<()> {
        self.refusal_waker.register(context.waker());
        if self.is_refusal_new.take() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns whether the session is in use, and is refused or its lease has expired.
    pub fn is_unreachable(&self, now: Instant) -> bool {
        self.peers.get() > 0 && (self.is_refused.get() || !self.lease.is_valid(now))
    }

    /// Returns the newer epoch that fenced `epoch` of `volume`, if one is known.
    pub(super) fn fenced_by(&self, volume: VolumeId, epoch: PrimaryEpoch) -> Option<PrimaryEpoch> {
        self.lease.fenced_by(volume, epoch)
    }

    pub(super) fn add_peer(&self) {
        self.peers.set(self.peers.get() + 1);
    }

    pub(super) fn remove_peer(&self) {
        debug_assert!(self.peers.get() > 0, "each peer was counted when it was created");
        self.peers.set(self.peers.get() - 1);
    }
}

/// Returns the error for a response that does not match its request.
pub(super) fn unexpected_response() -> PeerError {
    PeerError::Stopped { cause: "node sent an unexpected response".to_owned() }
}
