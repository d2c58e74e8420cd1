//! The primary's session with a replica server: reconnection, request retransmission and lease renewal.
//!
//! Unanswered requests are resent after a reconnect, provided that the remote process has not restarted. This is safe
//! because a shard never has overlapping updates in flight, and the server drains the old connection before accepting a
//! new one (PROTOCOL R6). A resent update therefore cannot overwrite a newer one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, Dial, Instant, Link, LinkError, World};
use futures_util::future::{Either, select};
use uuid::Uuid;

use super::codec;
use super::fencing::{LEASE, PRIMARY_LEASE};
use super::message::{Envelope, Hello, HelloResponse, PROTOCOL, Request, Response, to_bytes};
use super::server::Identity;
use crate::membership::ReplicaId;
use crate::peer::{DataOf, PeerError};

/// Initial and maximum reconnect backoff.
const RECONNECT_BACKOFF: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// Lease renewal interval, short enough that one missed renewal does not let the lease expire.
const RENEW_INTERVAL: Duration = LEASE.checked_div(4).expect("divisor is nonzero");
/// Time without a renewal response after which the session reconnects.
const RENEW_TIMEOUT: Duration = LEASE.saturating_mul(2);

/// An outstanding request.
struct Call<W: World> {
    /// The replica shard that the request addresses, if any.
    shard: Option<(ReplicaId, u32)>,
    /// If set, the only process instance that may receive the request.
    to: Option<Uuid>,
    head: Rc<[u8]>,
    data: Option<DataOf<W>>,
    response: Option<Result<ResponseWithData<W>, PeerError>>,
    waker: Option<Waker>,
}

/// A response and its optional payload.
pub(super) type ResponseWithData<W> = (Response, Option<<W as World>::Buffer>);

/// A session from one local core to one remote core. Reconnects automatically until closed.
pub struct Session<W: World, D: Dial<Buffer = W::Buffer>> {
    this: Weak<Self>,
    world: W,
    dial: D,
    identity: Identity,
    /// Index of the local core.
    core: u16,
    link: RefCell<Option<Rc<D::Link>>>,
    /// The remote process instance, as of the last handshake.
    remote_instance: Cell<Option<Uuid>>,
    next_call_id: Cell<u64>,
    calls: RefCell<BTreeMap<u64, Call<W>>>,
    /// Notified when a call is removed from `calls`.
    call_removed: Notify,
    /// Expiry of the lease granted by the remote side.
    lease_expiry: Cell<Instant>,
    /// Volumes excluded from the lease, with the epochs that fenced them.
    fenced: RefCell<BTreeMap<Uuid, u32>>,
    /// Number of peers that use this session.
    peers: Cell<u32>,
    is_closed: Cell<bool>,
    closed: Notify,
}

impl<W: World, D: Dial<Buffer = W::Buffer>> Session<W, D> {
    /// Creates a session for one core and starts connecting in the background.
    pub fn new(world: W, dial: D, (identity, core): (Identity, u16)) -> Rc<Self> {
        let session = Rc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            world: world.clone(),
            dial,
            identity,
            core,
            link: RefCell::default(),
            remote_instance: Cell::default(),
            next_call_id: Cell::new(1),
            calls: RefCell::default(),
            call_removed: Notify::new(),
            lease_expiry: Cell::default(),
            fenced: RefCell::default(),
            peers: Cell::default(),
            is_closed: Cell::default(),
            closed: Notify::new(),
        });
        let (connecting, renewing) = (Rc::clone(&session), Rc::clone(&session));
        world.spawn(async move { connecting.run_until_closed(connecting.connect()).await });
        world.spawn(async move { renewing.run_until_closed(renewing.renew_leases()).await });
        session
    }

    async fn run_until_closed(&self, work: impl Future<Output = ()>) {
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
        self.calls.borrow_mut().values_mut().for_each(|call| call.complete(Err(PeerError::Detached)));
        if let Some(link) = self.link.take() {
            link.close();
        }
        self.closed.notify_all();
    }

    /// Closes the session because the remote process has exited. Its peers fail permanently.
    pub fn close_after_restart(&self) {
        self.remote_instance.set(None);
        self.close();
    }

    /// Returns whether the session currently has a connection.
    pub fn is_connected(&self) -> bool {
        self.link.borrow().is_some()
    }

    /// Returns the remote process instance, as of the last handshake.
    pub fn instance(&self) -> Option<Uuid> {
        self.remote_instance.get()
    }

    async fn connect(&self) {
        let mut backoff = RECONNECT_BACKOFF.0;
        loop {
            match self.handshake().await {
                Ok(link) => {
                    backoff = RECONNECT_BACKOFF.0;
                    self.receive_responses(&link).await;
                    self.link.take();
                    link.close();
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to connect to replica server");
                    backoff = (backoff * 2).min(RECONNECT_BACKOFF.1);
                }
            }
            self.world.sleep(backoff).await;
        }
    }

    async fn handshake(&self) -> Result<Rc<D::Link>, LinkError> {
        let link = self.dial.dial().await?;
        let Identity { cluster, node, instance } = self.identity;
        let hello = to_bytes(&Hello { protocol: PROTOCOL, cluster, node, instance, core: self.core });
        link.send(&hello, None).await?;
        let response = link.receive().await?;
        let instance = match codec::decode_exact(&response.head) {
            Some(HelloResponse::Accepted { instance }) => instance,
            Some(HelloResponse::Rejected { reason }) => return Err(LinkError(reason)),
            None => return Err(LinkError("invalid handshake response".to_owned())),
        };
        if self.remote_instance.replace(Some(instance)) != Some(instance) {
            self.lease_expiry.set(Instant::default());
        }
        let link = Rc::new(link);
        *self.link.borrow_mut() = Some(Rc::clone(&link));
        self.resend(&link, instance);
        Ok(link)
    }

    /// Resends outstanding calls, and fails those addressed to a different process instance.
    fn resend(&self, link: &Rc<D::Link>, instance: Uuid) {
        let mut pending = Vec::new();
        for (id, call) in self.calls.borrow_mut().iter_mut().filter(|(_, call)| call.response.is_none()) {
            if call.to.is_some_and(|to| to != instance) {
                call.complete(Err(restarted()));
            } else {
                pending.push(*id);
            }
        }
        let (Some(session), link) = (self.this.upgrade(), Rc::clone(link)) else { return };
        self.world.spawn(async move {
            for id in pending {
                if !session.send(&link, id).await {
                    return;
                }
            }
        });
    }

    /// Sends a call if it is still outstanding. Returns `false` if the connection has failed.
    async fn send(&self, link: &D::Link, id: u64) -> bool {
        let clone_message = |call: &Call<W>| (Rc::clone(&call.head), call.data.clone());
        let message = self.calls.borrow().get(&id).filter(|call| call.response.is_none()).map(clone_message);
        match message {
            Some((head, data)) => link.send(&head, data).await.is_ok(),
            None => true,
        }
    }

    /// Dispatches responses to their calls until the connection fails.
    async fn receive_responses(&self, link: &D::Link) {
        while let Ok(message) = link.receive().await {
            let Some(Envelope { id, body }) = codec::decode_exact(&message.head) else {
                tracing::warn!("received malformed replication response");
                return;
            };
            if let Some(call) = self.calls.borrow_mut().get_mut(&id) {
                call.complete(match body {
                    Response::Failed { error } => Err(error),
                    response => Ok((response, message.data)),
                });
            }
        }
    }

    /// Sends a request and waits for its response, resending after each reconnect. If `to` is set, fails unless the
    /// remote process is that instance.
    pub(super) async fn call(
        &self,
        to: Option<Uuid>,
        request: Request,
        data: Option<DataOf<W>>,
    ) -> Result<ResponseWithData<W>, PeerError> {
        if to.is_some() && to != self.remote_instance.get() {
            return Err(restarted());
        }
        if self.is_closed.get() {
            return Err(PeerError::Detached);
        }
        let id = self.next_call_id.replace(self.next_call_id.get() + 1);
        let shard = match &request {
            Request::Shard { address, .. } => Some((address.replica, address.shard)),
            _ => None,
        };
        let head = to_bytes(&Envelope { id, body: request }).into();
        self.calls.borrow_mut().insert(id, Call { shard, to, head, data, response: None, waker: None });
        // Remove the call even if this future is dropped.
        let _guard = CallGuard { calls: &self.calls, call_removed: &self.call_removed, id };
        let link = self.link.borrow().clone();
        if let Some(link) = link {
            // If the send fails, the call is resent after the reconnect.
            let _is_sent = self.send(&link, id).await;
        }
        poll_fn(|context| {
            let mut calls = self.calls.borrow_mut();
            let Some(call) = calls.get_mut(&id) else { return Poll::Ready(Err(PeerError::Detached)) };
            match call.response.take() {
                Some(response) => Poll::Ready(response),
                None => {
                    call.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Returns the ID that the next call will use.
    pub(super) fn next_call_id(&self) -> u64 {
        self.next_call_id.get()
    }

    /// Waits for all calls to `shard` with an ID below `before`. Calls that the shard has stopped waiting for can still
    /// be resent and take effect (PROTOCOL R6).
    pub(super) async fn drain_calls(&self, shard: (ReplicaId, u32), before: u64) {
        while self.calls.borrow().range(..before).any(|(_, call)| call.shard == Some(shard)) {
            self.call_removed.notified().await;
        }
    }

    /// Sends a best-effort request that has no response. A later request supersedes it if it is lost.
    pub(super) fn notify(&self, request: Request) {
        let (Some(link), head) = (self.link.borrow().clone(), to_bytes(&Envelope { id: 0, body: request }))
        else {
            return;
        };
        self.world.spawn(async move {
            let _lost = link.send(&head, None).await;
        });
    }

    /// Renews the lease, measured from when the request was sent rather than when the response arrived (PROTOCOL R12).
    pub(super) async fn renew(&self) -> Result<(), PeerError> {
        let (sent_at, to) = (self.world.now(), self.remote_instance.get());
        let (response, _) = self.call(to, Request::Renew, None).await?;
        let Response::Renewed { fenced } = response else { return Err(unexpected_response()) };
        // Record exclusions first, so that the extended lease never appears to cover a fenced volume.
        self.fenced.borrow_mut().extend(fenced);
        let from = if self.world.bug(Bug::CountLeaseFromResponse) { self.world.now() } else { sent_at };
        self.lease_expiry.set(self.lease_expiry.get().max(from + PRIMARY_LEASE));
        Ok(())
    }

    async fn renew_leases(&self) {
        loop {
            self.world.sleep(RENEW_INTERVAL).await;
            let Some(link) = self.link.borrow().clone().filter(|_| self.peers.get() > 0) else { continue };
            if let Either::Right(_) = select(pin!(self.renew()), pin!(self.world.sleep(RENEW_TIMEOUT))).await
            {
                link.close();
            }
        }
    }

    /// Returns whether the primary of `epoch` holds a valid lease on `volume` from `instance`.
    pub(super) fn has_lease(&self, (volume, epoch): (Uuid, u32), instance: Uuid, now: Instant) -> bool {
        let is_held = self.remote_instance.get() == Some(instance) && now < self.lease_expiry.get();
        (is_held || self.world.bug(Bug::ReadWithoutLease)) && self.fenced_by(volume, epoch).is_none()
    }

    /// Returns whether the session is in use and its lease has expired.
    pub fn is_unreachable(&self, now: Instant) -> bool {
        self.peers.get() > 0 && now >= self.lease_expiry.get()
    }

    /// Returns the newer epoch that fenced `epoch` of `volume`, if one is known.
    pub(super) fn fenced_by(&self, volume: Uuid, epoch: u32) -> Option<u32> {
        self.fenced.borrow().get(&volume).copied().filter(|newer| *newer > epoch)
    }

    pub(super) fn add_peer(&self) {
        self.peers.set(self.peers.get() + 1);
    }

    pub(super) fn remove_peer(&self) {
        self.peers.set(self.peers.get() - 1);
    }
}

impl<W: World> Call<W> {
    fn complete(&mut self, response: Result<ResponseWithData<W>, PeerError>) {
        // Keep the first response, because a retransmitted request may yield a different one.
        self.response.get_or_insert(response);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

struct CallGuard<'a, W: World> {
    calls: &'a RefCell<BTreeMap<u64, Call<W>>>,
    call_removed: &'a Notify,
    id: u64,
}

impl<W: World> Drop for CallGuard<'_, W> {
    fn drop(&mut self) {
        let call = self.calls.borrow_mut().remove(&self.id);
        drop(call);
        self.call_removed.notify_all();
    }
}

/// Returns the error for a call to a process instance that has exited (PROTOCOL R3).
fn restarted() -> PeerError {
    PeerError::Stopped { cause: "node restarted".to_owned() }
}

/// Returns the error for a response that does not match its request.
pub(super) fn unexpected_response() -> PeerError {
    PeerError::Stopped { cause: "node sent an unexpected response".to_owned() }
}
