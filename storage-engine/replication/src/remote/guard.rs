//! Whose orders a core takes about a volume: those of the newest target epoch that it has heard of (PROTOCOL R1, R6,
//! R13).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, Instant, World};
use futures_util::future::select;
use uuid::Uuid;

use crate::peer::PeerError;

/// For how long a replica promises to take nobody else's orders. Reads go on for that long when it is not heard, and a
/// takeover takes that much longer.
pub const LEASE: Duration = Duration::from_secs(1);
/// What whoever promised keeps to: clocks may differ by 1% (PROTOCOL R12).
const KEPT: Duration = LEASE.saturating_mul(101).checked_div(100).expect("not by zero");
/// What whoever was promised something counts on.
pub(super) const TRUSTED: Duration = LEASE.saturating_mul(99).checked_div(100).expect("not by zero");

/// By whom a volume was taken over last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Taken {
    /// The target epoch.
    pub epoch: u32,
    /// The target's node.
    pub node: Uuid,
}

/// Remembers takeovers beyond the process.
pub trait Ledger: 'static {
    /// The newest of a volume that is durable.
    fn last(&self, volume: Uuid) -> Option<Taken>;

    /// Durable at return. An older one than the newest changes nothing.
    fn take(&self, volume: Uuid, taken: Taken) -> impl Future<Output = Result<(), PeerError>>;
}

/// A process of another node that is the target of some volumes, as a core with replicas of them sees it.
#[derive(Debug)]
pub(super) struct Tenant {
    pub(super) node: Uuid,
    pub(super) instance: Uuid,
    /// Nobody else's orders are taken before.
    promised_until: Cell<Instant>,
    /// What it took over, under which epochs. It may have been taken over by others since.
    volumes: RefCell<BTreeMap<Uuid, u32>>,
    /// What was, and under which epochs: most have thousands of volumes, and lose few.
    lost: RefCell<BTreeMap<Uuid, u32>>,
    /// Session state for each core of the primary.
    callers: RefCell<BTreeMap<u16, Rc<Caller>>>,
}

/// A core of such a process.
#[derive(Debug, Default)]
pub(super) struct Caller {
    /// Its newest session.
    session: Cell<u64>,
    /// Requests under way, of all its sessions.
    requests: Cell<u32>,
    ended: Notify,
}

impl Tenant {
    /// Until when nobody else's orders are taken.
    pub(super) fn promised_until(&self) -> Instant {
        self.promised_until.get()
    }

    pub(super) fn new(node: Uuid, instance: Uuid) -> Rc<Self> {
        Rc::new(Self {
            node,
            instance,
            promised_until: Cell::default(),
            volumes: RefCell::default(),
            lost: RefCell::default(),
            callers: RefCell::default(),
        })
    }

    /// A new session of a core: waits until everything of those before has ended (PROTOCOL R6). `None` if a newer one
    /// came.
    pub(super) async fn begin(&self, core: u16) -> Option<(Rc<Caller>, u64)> {
        let caller = Rc::clone(self.callers.borrow_mut().entry(core).or_default());
        let session = caller.session.get() + 1;
        caller.session.set(session);
        caller.below(1).await;
        caller.is_newest(session).then_some((caller, session))
    }

    /// Promises once more, counted from now. The volumes that the promise is not about: they were taken over, under
    /// these epochs.
    pub(super) fn promise(&self, now: Instant) -> Vec<(Uuid, u32)> {
        self.promised_until.set(now + KEPT);
        self.lost.borrow().iter().map(|(volume, epoch)| (*volume, *epoch)).collect()
    }

    /// It took a volume over.
    fn takes(&self, volume: Uuid, epoch: u32) {
        self.volumes.borrow_mut().insert(volume, epoch);
        self.lost.borrow_mut().remove(&volume);
    }

    /// Another one did. False if this one has released it, and relies on no promise any more.
    fn loses(&self, volume: Uuid, epoch: u32) -> bool {
        let relies = self.volumes.borrow().contains_key(&volume);
        if relies {
            self.lost.borrow_mut().insert(volume, epoch);
        }
        relies
    }

    /// It serves a volume no more. False if it has taken it over again since `epoch`.
    fn releases(&self, volume: Uuid, epoch: u32) -> bool {
        let mut volumes = self.volumes.borrow_mut();
        let is_last = volumes.get(&volume) == Some(&epoch);
        if is_last {
            volumes.remove(&volume);
            self.lost.borrow_mut().remove(&volume);
        }
        is_last
    }
}

impl Caller {
    pub(super) fn is_newest(&self, session: u64) -> bool {
        self.session.get() == session
    }

    /// Waits until fewer than `most` requests are under way.
    pub(super) async fn below(&self, most: u32) {
        while self.requests.get() >= most {
            self.ended.notified().await;
        }
    }

    pub(super) fn request(self: &Rc<Self>) -> UnderWay {
        self.requests.set(self.requests.get() + 1);
        UnderWay(Rc::clone(self))
    }
}

/// See [`Caller::request`].
pub(super) struct UnderWay(Rc<Caller>);

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.requests.set(self.0.requests.get() - 1);
        self.0.ended.notify_all();
    }
}

/// See the module. One per volume and core.
#[derive(Debug)]
pub(super) struct Guard {
    volume: Uuid,
    epoch: Cell<u32>,
    tenant: RefCell<Option<Rc<Tenant>>>,
    /// Until when promises to former targets hold.
    bound: RefCell<BTreeMap<Uuid, Instant>>,
    /// Orders under way: of the present epoch, and of older ones.
    present: Cell<u32>,
    older: Cell<u32>,
    changed: Notify,
    /// The rule is left out on purpose.
    is_lax: bool,
}

impl Guard {
    /// After a start. What the process before promised is not known: whoever took the volume over last may rely on it,
    /// but for a node that was started again itself.
    pub(super) fn new(volume: Uuid, last: Option<Taken>, started: Instant, is_lax: bool) -> Rc<Self> {
        let bound = last.map(|taken| (taken.node, started + KEPT));
        Rc::new(Self {
            volume,
            epoch: Cell::new(last.map_or(0, |taken| taken.epoch)),
            tenant: RefCell::default(),
            bound: RefCell::new(bound.into_iter().collect()),
            present: Cell::default(),
            older: Cell::default(),
            changed: Notify::new(),
            is_lax,
        })
    }

    /// The newest target epoch that was heard of.
    pub(super) fn epoch(&self) -> u32 {
        self.epoch.get()
    }

    fn fenced(&self) -> PeerError {
        PeerError::Fenced { epoch: self.epoch.get() }
    }

    /// An order of the target of `epoch` begins.
    pub(super) fn enter(self: &Rc<Self>, epoch: u32) -> Result<Order, PeerError> {
        let present = self.epoch.get();
        if epoch < present && !self.is_lax {
            return Err(self.fenced());
        }
        // What the process before this one was told does not count: it has promised nothing.
        if epoch > present || self.tenant.borrow().is_none() {
            return Err(PeerError::Stopped {
                cause: format!("it was not told of target epoch {epoch} before"),
            });
        }
        let count = self.count_of(epoch);
        count.set(count.get() + 1);
        Ok(Order { guard: Rc::clone(self), epoch })
    }

    /// `tenant` takes over under `epoch`: at return nothing older can happen here any more, nor be answered by whoever
    /// served before.
    pub(super) async fn fence<W: World, L: Ledger>(
        &self,
        world: &W,
        ledger: &L,
        epoch: u32,
        tenant: &Rc<Tenant>,
    ) -> Result<(), PeerError> {
        if world.bug(Bug::ObjectToTakeover) && self.hears_another(tenant, world.now()) {
            return Err(PeerError::Stopped { cause: "the former target is heard still".to_owned() });
        }
        let is_known = epoch == self.epoch.get() && self.tenant.borrow().is_some();
        if epoch >= self.epoch.get() && !is_known {
            self.epoch.set(epoch);
            self.older.set(self.older.get() + self.present.take());
            let former = self.tenant.replace(Some(Rc::clone(tenant)));
            let former = former.filter(|former| former.instance != tenant.instance);
            if let Some(former) = former.filter(|former| former.loses(self.volume, epoch)) {
                self.bound.borrow_mut().insert(former.node, former.promised_until.get());
            }
            // Its own promise, or one to a process of the same node that has ended.
            self.bound.borrow_mut().remove(&tenant.node);
            tenant.takes(self.volume, epoch);
        }
        if epoch < self.epoch.get() {
            return Err(self.fenced());
        }
        ledger.take(self.volume, Taken { epoch, node: tenant.node }).await?;
        while self.older.get() > 0 && !world.bug(Bug::FenceWithOrdersUnderWay) {
            self.changed.notified().await;
        }
        while self.bound_until() > world.now() && !world.bug(Bug::FenceBeforeLeaseEnds) {
            let rest = self.bound_until().since(world.now());
            select(pin!(world.sleep(rest)), pin!(self.changed.notified())).await;
        }
        if self.epoch.get() == epoch { Ok(()) } else { Err(self.fenced()) }
    }

    /// Another node than that of `tenant` is the target, and was promised something that holds still.
    fn hears_another(&self, tenant: &Tenant, now: Instant) -> bool {
        let present = self.tenant.borrow();
        present.as_ref().is_some_and(|one| one.node != tenant.node && one.promised_until.get() > now)
    }

    /// When the last promise to a former target runs out.
    fn bound_until(&self) -> Instant {
        self.bound.borrow().values().max().copied().unwrap_or_default()
    }

    /// Orders under way that are counted together with those of `epoch`.
    fn count_of(&self, epoch: u32) -> &Cell<u32> {
        if epoch == self.epoch.get() { &self.present } else { &self.older }
    }

    /// `tenant` serves nothing any more under `epoch`.
    pub(super) fn release(&self, tenant: &Tenant, epoch: u32) {
        if tenant.releases(self.volume, epoch) {
            self.bound.borrow_mut().remove(&tenant.node);
            self.changed.notify_all();
        }
    }
}

/// See [`Guard::enter`].
#[derive(Debug)]
pub(super) struct Order {
    guard: Rc<Guard>,
    epoch: u32,
}

impl Drop for Order {
    fn drop(&mut self) {
        let guard = &self.guard;
        let count = guard.count_of(self.epoch);
        count.set(count.get() - 1);
        guard.changed.notify_all();
    }
}
