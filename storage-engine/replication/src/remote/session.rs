//! A core's connection to another node, and what it is promised there.
//!
//! Requests outlive connections: what was not answered is asked again on the next one, as long as the same process is
//! at the other end. Asking twice does no harm. Of changes that overlap a shard has one under way at a time, and the
//! other side ends everything of a session before the next one begins (PROTOCOL R6): so a change that is repeated
//! finds its blocks as it left them, or as they were before it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Broken, Bug, Dial, Instant, Link, World};
use futures_util::future::{Either, select};
use uuid::Uuid;

use super::code;
use super::guard::{LEASE, TRUSTED};
use super::holder::Identity;
use super::message::{Answer, Greeting, Hello, Numbered, PROTOCOL, Request, written};
use crate::membership::ReplicaId;
use crate::peer::{DataOf, PeerError};

/// Pauses between attempts to connect: at first, and at most.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));
/// How often promises are renewed: a lost one is made up for before it matters.
const RENEW_EVERY: Duration = LEASE.checked_div(4).expect("not by zero");
/// A connection on which a renewal is not answered for so long is given up: there may be a better one.
const SILENCE_MAX: Duration = LEASE.saturating_mul(2);

/// A request that is not answered yet.
struct Call<W: World> {
    /// The shard of a replica that it is about.
    about: Option<(ReplicaId, u32)>,
    /// The only process that shall get it.
    to: Option<Uuid>,
    head: Rc<[u8]>,
    data: Option<DataOf<W>>,
    answer: Option<Result<Answered<W>, PeerError>>,
    waker: Option<Waker>,
}

/// An answer, and what travelled beside it.
pub(super) type Answered<W> = (Answer, Option<<W as World>::Buffer>);

/// See the module. It goes on until it is ended.
pub struct Session<W: World, D: Dial<Buffer = W::Buffer>> {
    this: Weak<Self>,
    world: W,
    dial: D,
    own: Identity,
    /// The core that it belongs to.
    core: u16,
    link: RefCell<Option<Rc<D::Link>>>,
    /// The process at the other end, as it was last.
    other: Cell<Option<Uuid>>,
    next: Cell<u64>,
    calls: RefCell<BTreeMap<u64, Call<W>>>,
    /// Told when a call has gone.
    left: Notify,
    /// Until when the other side takes nobody else's orders.
    promised_until: Cell<Instant>,
    /// Volumes that this is not true of: they were taken over, under these epochs.
    fenced: RefCell<BTreeMap<Uuid, u32>>,
    /// Peers that rely on it.
    peers: Cell<u32>,
    is_ended: Cell<bool>,
    ended: Notify,
}

impl<W: World, D: Dial<Buffer = W::Buffer>> Session<W, D> {
    /// Connects by and by, and whenever the connection breaks. Each core has one of its own.
    pub fn new(world: W, dial: D, (own, core): (Identity, u16)) -> Rc<Self> {
        let session = Rc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            world: world.clone(),
            dial,
            own,
            core,
            link: RefCell::default(),
            other: Cell::default(),
            next: Cell::new(1),
            calls: RefCell::default(),
            left: Notify::new(),
            promised_until: Cell::default(),
            fenced: RefCell::default(),
            peers: Cell::default(),
            is_ended: Cell::default(),
            ended: Notify::new(),
        });
        let (connecting, renewing) = (Rc::clone(&session), Rc::clone(&session));
        world.spawn(async move { connecting.until_it_ends(connecting.connect()).await });
        world.spawn(async move { renewing.until_it_ends(renewing.keep_promises()).await });
        session
    }

    async fn until_it_ends(&self, work: impl Future<Output = ()>) {
        let ended = async {
            while !self.is_ended.get() {
                self.ended.notified().await;
            }
        };
        select(pin!(work), pin!(ended)).await;
    }

    /// Connects no more. Whoever waits for an answer hears that there will be none.
    pub fn end(&self) {
        self.is_ended.set(true);
        self.calls.borrow_mut().values_mut().for_each(|call| call.end(Err(PeerError::Gone)));
        if let Some(link) = self.link.take() {
            link.close();
        }
        self.ended.notify_all();
    }

    /// Whether there is a connection now, as far as is known.
    pub fn is_connected(&self) -> bool {
        self.link.borrow().is_some()
    }

    /// The process at the other end, as far as is known.
    pub fn instance(&self) -> Option<Uuid> {
        self.other.get()
    }

    async fn connect(&self) {
        let mut pause = PAUSES.0;
        loop {
            match self.greet().await {
                Ok(link) => {
                    pause = PAUSES.0;
                    self.hear(&link).await;
                    self.link.take();
                    link.close();
                }
                Err(error) => {
                    tracing::debug!(%error, "no connection to another node");
                    pause = (pause * 2).min(PAUSES.1);
                }
            }
            self.world.sleep(pause).await;
        }
    }

    async fn greet(&self) -> Result<Rc<D::Link>, Broken> {
        let link = self.dial.dial().await?;
        let Identity { cluster, node, instance } = self.own;
        let hello = written(&Hello { protocol: PROTOCOL, cluster, node, instance, core: self.core });
        link.send(&hello, None).await?;
        let greeting = link.receive().await?;
        let instance = match code::whole(&greeting.head) {
            Some(Greeting::Welcome { instance }) => instance,
            Some(Greeting::Refused { why }) => return Err(Broken(why)),
            None => return Err(Broken("the other side does not greet".to_owned())),
        };
        if self.other.replace(Some(instance)) != Some(instance) {
            self.promised_until.set(Instant::default());
        }
        let link = Rc::new(link);
        *self.link.borrow_mut() = Some(Rc::clone(&link));
        self.repeat(&link, instance);
        Ok(link)
    }

    /// Asks again what was not answered. Who wants another process hears that it has gone.
    fn repeat(&self, link: &Rc<D::Link>, instance: Uuid) {
        let mut again = Vec::new();
        for (id, call) in self.calls.borrow_mut().iter_mut().filter(|(_, call)| call.answer.is_none()) {
            if call.to.is_some_and(|to| to != instance) {
                call.end(Err(restarted()));
            } else {
                again.push(*id);
            }
        }
        let (Some(session), link) = (self.this.upgrade(), Rc::clone(link)) else { return };
        self.world.spawn(async move {
            for id in again {
                if !session.send(&link, id).await {
                    return;
                }
            }
        });
    }

    /// Sends a call if it still waits. False if the connection is broken.
    async fn send(&self, link: &D::Link, id: u64) -> bool {
        let waits = |call: &Call<W>| (Rc::clone(&call.head), call.data.clone());
        let found = self.calls.borrow().get(&id).filter(|call| call.answer.is_none()).map(waits);
        match found {
            Some((head, data)) => link.send(&head, data).await.is_ok(),
            None => true,
        }
    }

    /// Hands on answers until the connection breaks.
    async fn hear(&self, link: &D::Link) {
        while let Ok(message) = link.receive().await {
            let Some(Numbered { id, body }) = code::whole(&message.head) else {
                tracing::warn!("an answer of another node makes no sense");
                return;
            };
            if let Some(call) = self.calls.borrow_mut().get_mut(&id) {
                call.end(match body {
                    Answer::Failed { error } => Err(error),
                    answer => Ok((answer, message.data)),
                });
            }
        }
    }

    /// Asks, as often as connections break. `to` is the only process whose answer counts.
    pub(super) async fn call(
        &self,
        to: Option<Uuid>,
        request: Request,
        data: Option<DataOf<W>>,
    ) -> Result<Answered<W>, PeerError> {
        if self.is_ended.get() {
            return Err(PeerError::Gone);
        }
        if to.is_some() && to != self.other.get() {
            return Err(restarted());
        }
        let id = self.next.replace(self.next.get() + 1);
        let about = match &request {
            Request::Ask { address, .. } => Some((address.replica, address.shard)),
            _ => None,
        };
        let head = written(&Numbered { id, body: request }).into();
        self.calls.borrow_mut().insert(id, Call { about, to, head, data, answer: None, waker: None });
        // If whoever asks goes away, nobody needs the answer.
        let _forgotten = Forgotten { calls: &self.calls, left: &self.left, id };
        let link = self.link.borrow().clone();
        if let Some(link) = link {
            // Where it breaks, the next connection begins with this.
            let _is_sent = self.send(&link, id).await;
        }
        poll_fn(|context| {
            let mut calls = self.calls.borrow_mut();
            let Some(call) = calls.get_mut(&id) else { return Poll::Ready(Err(PeerError::Gone)) };
            match call.answer.take() {
                Some(answer) => Poll::Ready(answer),
                None => {
                    call.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// The number of the next call.
    pub(super) fn next(&self) -> u64 {
        self.next.get()
    }

    /// Waits until nothing is under way any more that was asked of a replica's shard before the call of this number.
    /// What nobody waits for can still happen, and is asked again on the next connection (PROTOCOL R6).
    pub(super) async fn quiet(&self, about: (ReplicaId, u32), before: u64) {
        while self.calls.borrow().range(..before).any(|(_, call)| call.about == Some(about)) {
            self.left.notified().await;
        }
    }

    /// Says something that needs no answer, and is said again soon.
    pub(super) fn tell(&self, request: Request) {
        let (Some(link), head) = (self.link.borrow().clone(), written(&Numbered { id: 0, body: request }))
        else {
            return;
        };
        self.world.spawn(async move {
            let _lost = link.send(&head, None).await;
        });
    }

    /// Renews the other side's promise. It counts from when it was asked for, not from when it came (PROTOCOL R12).
    pub(super) async fn renew(&self) -> Result<(), PeerError> {
        let (asked, to) = (self.world.now(), self.other.get());
        let (answer, _) = self.call(to, Request::Renew, None).await?;
        let Answer::Renewed { fenced } = answer else { return Err(nonsense()) };
        // First what is excluded: nobody may see the one without the other.
        self.fenced.borrow_mut().extend(fenced);
        let from = if self.world.bug(Bug::CountLeaseFromAnswer) { self.world.now() } else { asked };
        self.promised_until.set(self.promised_until.get().max(from + TRUSTED));
        Ok(())
    }

    async fn keep_promises(&self) {
        loop {
            self.world.sleep(RENEW_EVERY).await;
            let Some(link) = self.link.borrow().clone().filter(|_| self.peers.get() > 0) else { continue };
            if let Either::Right(_) = select(pin!(self.renew()), pin!(self.world.sleep(SILENCE_MAX))).await {
                link.close();
            }
        }
    }

    /// Whether `instance` takes orders about `volume` from nobody else than the target of `epoch`.
    pub(super) fn is_promised(&self, (volume, epoch): (Uuid, u32), instance: Uuid, now: Instant) -> bool {
        let is_held = self.other.get() == Some(instance) && now < self.promised_until.get();
        (is_held || self.world.bug(Bug::ReadWithoutLease)) && self.fenced_by(volume, epoch).is_none()
    }

    /// The other side has not renewed its promise in time, and somebody relies on it.
    pub fn is_silent(&self, now: Instant) -> bool {
        self.peers.get() > 0 && now >= self.promised_until.get()
    }

    /// The epoch by which `volume` was taken over since `epoch`, if that was heard.
    pub(super) fn fenced_by(&self, volume: Uuid, epoch: u32) -> Option<u32> {
        self.fenced.borrow().get(&volume).copied().filter(|newer| *newer > epoch)
    }

    pub(super) fn joined(&self) {
        self.peers.set(self.peers.get() + 1);
    }

    pub(super) fn left(&self) {
        self.peers.set(self.peers.get() - 1);
    }
}

impl<W: World> Call<W> {
    fn end(&mut self, answer: Result<Answered<W>, PeerError>) {
        // The first answer counts: a repeated request may have found more.
        self.answer.get_or_insert(answer);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

struct Forgotten<'a, W: World> {
    calls: &'a RefCell<BTreeMap<u64, Call<W>>>,
    left: &'a Notify,
    id: u64,
}

impl<W: World> Drop for Forgotten<'_, W> {
    fn drop(&mut self) {
        let call = self.calls.borrow_mut().remove(&self.id);
        drop(call);
        self.left.notify_all();
    }
}

/// The process that was asked has ended (PROTOCOL R3).
fn restarted() -> PeerError {
    PeerError::Stopped { cause: "its node was started again".to_owned() }
}

/// What was answered is no answer to what was asked.
pub(super) fn nonsense() -> PeerError {
    PeerError::Stopped { cause: "its node answers something else than was asked".to_owned() }
}
