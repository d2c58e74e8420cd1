//! Replica-side fencing and leases: a core accepts requests for a volume only from the newest primary epoch it has seen
//! (PROTOCOL R1, R6, R13). `server` applies each takeover to all cores of the node (M6).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{Bug, CoreId, Instance, Instant, NodeId, PrimaryEpoch, VolumeId, World};
use futures_util::future::select;

use crate::peer::PeerError;

/// Lease duration, during which a replica lets no other primary complete a takeover. Reads can continue this long after
/// a replica becomes unreachable, and a failover can be delayed by as much.
pub const LEASE: Duration = Duration::from_secs(1);
/// How long the replica honors a lease, including a 1% margin for clock drift (PROTOCOL R12).
const REPLICA_LEASE: Duration = LEASE.saturating_mul(101).checked_div(100).expect("divisor is nonzero");
/// How long the primary relies on a lease, less a 1% margin for clock drift.
pub(super) const PRIMARY_LEASE: Duration =
    LEASE.saturating_mul(99).checked_div(100).expect("divisor is nonzero");

const _: () =
    assert!(PRIMARY_LEASE.as_nanos() < REPLICA_LEASE.as_nanos(), "a lease ends first on the primary");

/// The most recent takeover of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TakeoverRecord {
    /// The primary epoch.
    pub epoch: PrimaryEpoch,
    /// The primary's node ID.
    pub node: NodeId,
}

/// Persists takeovers, so that fences survive a restart.
pub trait TakeoverLedger: 'static {
    /// Returns the latest durable takeover of `volume`.
    fn last(&self, volume: VolumeId) -> Option<TakeoverRecord>;

    /// Durably records a takeover. Ignores one that is older than the latest.
    fn record(
        &self,
        volume: VolumeId,
        takeover: TakeoverRecord,
    ) -> impl Future<Output = Result<(), PeerError>>;
}

/// One run of a node's daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProcessId {
    pub(super) node: NodeId,
    pub(super) instance: Instance,
}

/// Counts the connections from one core of a primary process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct SessionNumber(u64);

/// Replica-side state for one primary process. A single lease covers all volumes that the process has taken over.
#[derive(Debug)]
pub(super) struct LeaseHolder {
    pub(super) process: ProcessId,
    /// Expiry of the lease. No other primary can complete a takeover before then.
    lease_expiry: Cell<Instant>,
    /// Volumes that this process took over, with their epochs. Includes those that it has since lost.
    volumes: RefCell<BTreeMap<VolumeId, PrimaryEpoch>>,
    /// Volumes lost to another primary, with the new epochs. Renewals list only these, because a primary can have
    /// thousands of volumes and loses few.
    fenced: RefCell<BTreeMap<VolumeId, PrimaryEpoch>>,
    /// Session state for each core of the primary.
    clients: RefCell<BTreeMap<CoreId, Rc<ClientCore>>>,
}

/// Session state for one core of a primary process.
#[derive(Debug, Default)]
pub(super) struct ClientCore {
    newest_session: Cell<SessionNumber>,
    /// Requests in flight across all of the core's sessions.
    requests: Cell<u32>,
    ended: Notify,
}

impl LeaseHolder {
    pub(super) fn lease_expiry(&self) -> Instant {
        self.lease_expiry.get()
    }

    pub(super) fn new(process: ProcessId) -> Rc<Self> {
        Rc::new(Self {
            process,
            lease_expiry: Cell::default(),
            volumes: RefCell::default(),
            fenced: RefCell::default(),
            clients: RefCell::default(),
        })
    }

    /// Starts a session for `core` once all requests of its earlier sessions have finished (PROTOCOL R6). Returns
    /// `None` if a newer session started during the wait.
    pub(super) async fn begin_session(&self, core: CoreId) -> Option<(Rc<ClientCore>, SessionNumber)> {
        let client = Rc::clone(self.clients.borrow_mut().entry(core).or_default());
        let session = SessionNumber(client.newest_session.get().0 + 1);
        client.newest_session.set(session);
        while client.requests.get() > 0 {
            client.ended.notified().await;
        }
        client.is_newest(session).then_some((client, session))
    }

    /// Extends the lease from `now`. Returns the volumes that the lease excludes, with the epochs that fenced them.
    pub(super) fn grant_lease(&self, now: Instant) -> Vec<(VolumeId, PrimaryEpoch)> {
        let expiry = now + REPLICA_LEASE;
        assert!(expiry >= self.lease_expiry.get(), "a renewal never shortens a lease");
        self.lease_expiry.set(expiry);
        self.fenced.borrow().iter().map(|(volume, epoch)| (*volume, *epoch)).collect()
    }

    /// Records that this process took over `volume`.
    fn add_volume(&self, volume: VolumeId, epoch: PrimaryEpoch) {
        self.volumes.borrow_mut().insert(volume, epoch);
        self.fenced.borrow_mut().remove(&volume);
    }

    /// Excludes `volume` from future renewals after a takeover by another primary. Returns `false` if this process has
    /// already released the volume.
    fn exclude_volume(&self, volume: VolumeId, epoch: PrimaryEpoch) -> bool {
        let Some(&leased_epoch) = self.volumes.borrow().get(&volume) else { return false };
        debug_assert!(leased_epoch < epoch, "only a newer epoch ends a lease");
        self.fenced.borrow_mut().insert(volume, epoch);
        true
    }

    /// Releases the lease on `volume`. Returns `false` unless the process holds one from `epoch` or earlier.
    pub(super) fn release_volume(&self, volume: VolumeId, epoch: PrimaryEpoch) -> bool {
        let mut volumes = self.volumes.borrow_mut();
        let is_last = volumes.get(&volume).is_some_and(|last| *last <= epoch);
        if is_last {
            volumes.remove(&volume);
            self.fenced.borrow_mut().remove(&volume);
        }
        is_last
    }
}

impl ClientCore {
    pub(super) fn is_newest(&self, session: SessionNumber) -> bool {
        self.newest_session.get() == session
    }

    pub(super) fn track_request(self: &Rc<Self>) -> RequestGuard {
        self.requests.set(self.requests.get() + 1);
        RequestGuard(Rc::clone(self))
    }
}

/// Guard returned by [`ClientCore::track_request`].
pub(super) struct RequestGuard(Rc<ClientCore>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        assert!(self.0.requests.get() > 0, "a request stays counted across sessions");
        self.0.requests.set(self.0.requests.get() - 1);
        self.0.ended.notify_all();
    }
}

/// Fencing state of one volume on one core.
#[derive(Debug)]
pub(super) struct Fence {
    volume: VolumeId,
    epoch: Cell<PrimaryEpoch>,
    lease_holder: RefCell<Option<Rc<LeaseHolder>>>,
    /// Lease expiry times of previous primaries, by node.
    previous_leases: RefCell<BTreeMap<NodeId, Instant>>,
    /// Requests in flight under the current epoch.
    current_requests: Cell<u32>,
    /// Requests in flight under older epochs.
    stale_requests: Cell<u32>,
    changed: Notify,
    /// Injected bug: accept requests from stale epochs.
    accepts_stale: bool,
}

impl Fence {
    /// Restores the fence after a process start. Leases are not persisted, so the last primary is assumed to hold one
    /// from `started`. A takeover by that same node does not wait for it.
    pub(super) fn new(
        volume: VolumeId,
        last: Option<TakeoverRecord>,
        started: Instant,
        accepts_stale: bool,
    ) -> Rc<Self> {
        let previous_leases = last.map(|takeover| (takeover.node, started + REPLICA_LEASE));
        Rc::new(Self {
            volume,
            epoch: Cell::new(last.map_or(PrimaryEpoch::ZERO, |takeover| takeover.epoch)),
            lease_holder: RefCell::default(),
            previous_leases: RefCell::new(previous_leases.into_iter().collect()),
            current_requests: Cell::default(),
            stale_requests: Cell::default(),
            changed: Notify::new(),
            accepts_stale,
        })
    }

    /// Returns the newest primary epoch seen.
    #[inline]
    pub(super) fn epoch(&self) -> PrimaryEpoch {
        self.epoch.get()
    }

    fn fenced(&self) -> PeerError {
        PeerError::Fenced { epoch: self.epoch.get() }
    }

    /// Returns whether requests from the primary of `epoch` are admitted. After a restart the primary must repeat its
    /// takeover, because this process has not granted it a lease.
    #[inline]
    pub(super) fn accepts(&self, epoch: PrimaryEpoch) -> bool {
        let current = self.epoch.get();
        let is_allowed = epoch == current || (epoch < current && self.accepts_stale);
        is_allowed && self.lease_holder.borrow().is_some()
    }

    /// Fails unless requests from the primary of `epoch` are admitted.
    #[inline]
    pub(super) fn check(&self, epoch: PrimaryEpoch) -> Result<(), PeerError> {
        if self.accepts(epoch) { Ok(()) } else { Err(self.rejection(epoch)) }
    }

    #[cold]
    fn rejection(&self, epoch: PrimaryEpoch) -> PeerError {
        if epoch < self.epoch.get() {
            return self.fenced();
        }
        PeerError::Stopped { cause: format!("node has not seen a takeover for primary epoch {epoch}") }
    }

    /// Admits a request from the primary of `epoch`. Takeovers wait until the permit is dropped.
    #[inline]
    pub(super) fn admit(self: &Rc<Self>, epoch: PrimaryEpoch) -> Result<RequestPermit, PeerError> {
        self.check(epoch)?;
        let count = self.request_count(epoch);
        count.set(count.get() + 1);
        Ok(RequestPermit { fence: Rc::clone(self), epoch })
    }

    /// Makes `lease_holder` the primary under `epoch`, and rejects older epochs from now on. Idempotent.
    pub(super) fn advance<W: World>(
        &self,
        world: &W,
        epoch: PrimaryEpoch,
        lease_holder: &Rc<LeaseHolder>,
    ) -> Result<(), PeerError> {
        if world.bug(Bug::ObjectToTakeover) && self.is_leased_to_other(lease_holder, world.now()) {
            return Err(PeerError::Stopped { cause: "previous primary is still reachable".to_owned() });
        }
        let is_known = epoch == self.epoch.get() && self.lease_holder.borrow().is_some();
        if epoch >= self.epoch.get() && !is_known {
            debug_assert!(
                epoch > self.epoch.get() || self.current_requests.get() == 0,
                "no request is admitted before the first takeover since the start"
            );
            self.epoch.set(epoch);
            self.stale_requests.set(self.stale_requests.get() + self.current_requests.take());
            let previous = self.lease_holder.replace(Some(Rc::clone(lease_holder)));
            if let Some(previous) = previous
                && previous.process.instance != lease_holder.process.instance
                && previous.exclude_volume(self.volume, epoch)
            {
                self.previous_leases.borrow_mut().insert(previous.process.node, previous.lease_expiry.get());
            }
            // A lease of the same node belongs to this process or to one that has exited, so there is no need to wait.
            self.previous_leases.borrow_mut().remove(&lease_holder.process.node);
            lease_holder.add_volume(self.volume, epoch);
        }
        if epoch < self.epoch.get() { Err(self.fenced()) } else { Ok(()) }
    }

    /// Calls [`Self::advance`], then waits until all requests of older epochs that entered on this core have finished
    /// and the leases that it granted to previous primaries have expired.
    pub(super) async fn take_over<W: World>(
        &self,
        world: &W,
        epoch: PrimaryEpoch,
        lease_holder: &Rc<LeaseHolder>,
    ) -> Result<(), PeerError> {
        self.advance(world, epoch, lease_holder)?;
        while self.stale_requests.get() > 0 && !world.bug(Bug::FenceWithRequestsInFlight) {
            self.changed.notified().await;
        }
        while self.previous_lease_expiry() > world.now() && !world.bug(Bug::FenceBeforeLeaseEnds) {
            let remaining = self.previous_lease_expiry().since(world.now());
            select(pin!(world.sleep(remaining)), pin!(self.changed.notified())).await;
        }
        if self.epoch.get() != epoch {
            return Err(self.fenced());
        }
        assert!(
            self.stale_requests.get() == 0 || self.accepts_stale,
            "no request of an older epoch outlasts a takeover"
        );
        assert!(
            self.previous_lease_expiry() <= world.now(),
            "no lease of another primary outlasts a takeover"
        );
        Ok(())
    }

    /// Returns whether a node other than that of `lease_holder` is the primary and has a valid lease.
    fn is_leased_to_other(&self, lease_holder: &LeaseHolder, now: Instant) -> bool {
        let current = self.lease_holder.borrow();
        current.as_ref().is_some_and(|holder| {
            holder.process.node != lease_holder.process.node && holder.lease_expiry.get() > now
        })
    }

    /// Returns the time at which the last lease of a previous primary expires.
    fn previous_lease_expiry(&self) -> Instant {
        self.previous_leases.borrow().values().max().copied().unwrap_or_default()
    }

    /// Returns the in-flight counter for requests of `epoch`.
    #[inline]
    fn request_count(&self, epoch: PrimaryEpoch) -> &Cell<u32> {
        if epoch == self.epoch.get() { &self.current_requests } else { &self.stale_requests }
    }

    /// Ends the lease on this volume early, because `lease_holder` has stopped serving under `epoch`. Returns
    /// `false` if there was nothing to release.
    pub(super) fn release(&self, lease_holder: &LeaseHolder, epoch: PrimaryEpoch) -> bool {
        let is_released = lease_holder.release_volume(self.volume, epoch);
        if is_released {
            self.previous_leases.borrow_mut().remove(&lease_holder.process.node);
            self.changed.notify_all();
        }
        is_released
    }
}

/// Permit returned by [`Fence::admit`].
#[derive(Debug)]
pub(super) struct RequestPermit {
    fence: Rc<Fence>,
    epoch: PrimaryEpoch,
}

impl Drop for RequestPermit {
    #[inline]
    fn drop(&mut self) {
        let fence = &self.fence;
        let count = fence.request_count(self.epoch);
        assert!(count.get() > 0, "a request stays counted across takeovers");
        count.set(count.get() - 1);
        if self.epoch != fence.epoch.get() {
            fence.changed.notify_all();
        }
    }
}
