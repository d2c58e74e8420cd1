//! Follows the trash by its events, and checks that each purge has the cause that it names (CONTROL C62, C64).
//!
//! These checks hold under any fault. `probes` has the exact ones, which need a quiet cluster.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::gray_failure;
use ashlar_control::ids::VolumeId;
use ashlar_control::revision::StateRevision;
use ashlar_control::state::{EventKind, State, VolumeChange};
use ashlar_control::trash::{self, PurgeCause};
use ashlar_io::{Instant, World};

use crate::cluster::Cluster;
use crate::full_pools::uses_shared_space;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long after its cause a purge may be committed.
const DELAY_MAX: Duration = Duration::from_secs(30);

/// A volume in the trash.
struct Stay {
    volume: VolumeId,
    since: Instant,
    /// The run has let it skip the minimum time.
    is_aged: bool,
}

pub(super) struct Checker {
    cluster: Rc<Cluster>,
    /// Whether any volume has been thin or has had thin snapshots.
    has_shared_space: Cell<bool>,
    revision: Cell<StateRevision>,
    /// Oldest first.
    stays: RefCell<Vec<Stay>>,
    purges: RefCell<Vec<(VolumeId, PurgeCause)>>,
    /// When a node was last down or draining, or a segment lacked a replica.
    degraded_at: Cell<Option<Instant>>,
    /// When a request that could succeed was last in progress.
    requested_at: Cell<Option<Instant>>,
    requests: Cell<u32>,
}

impl Checker {
    /// Starts a checker that runs until the simulation ends.
    pub(super) fn start(cluster: &Rc<Cluster>) -> Rc<Self> {
        let checker = Rc::new(Self {
            cluster: Rc::clone(cluster),
            has_shared_space: Cell::default(),
            revision: Cell::default(),
            stays: RefCell::default(),
            purges: RefCell::default(),
            degraded_at: Cell::default(),
            requested_at: Cell::default(),
            requests: Cell::default(),
        });
        let task = Rc::clone(&checker);
        cluster.watch(POLL_INTERVAL, move || task.poll());
        checker
    }

    /// Runs a request for which volumes may be purged.
    pub(super) async fn excuse<T>(&self, request: impl Future<Output = T>) -> T {
        self.requests.update(|requests| requests + 1);
        let result = request.await;
        self.poll();
        self.requests.update(|requests| requests - 1);
        result
    }

    /// Returns the volumes in the trash, oldest first.
    pub(super) fn trashed(&self) -> Vec<VolumeId> {
        self.poll();
        self.stays.borrow().iter().map(|stay| stay.volume).collect()
    }

    /// Allows the early purge of a volume in the trash.
    pub(super) fn mark_aged(&self, volume: VolumeId) {
        self.poll();
        for stay in self.stays.borrow_mut().iter_mut().filter(|stay| stay.volume == volume) {
            stay.is_aged = true;
        }
    }

    /// Returns all purges so far.
    pub(super) fn purges(&self) -> Vec<(VolumeId, PurgeCause)> {
        self.poll();
        self.purges.borrow().clone()
    }

    fn poll(&self) {
        let state = self.cluster.state();
        let now = self.cluster.world.now();
        self.note_causes(&state, now);
        let checked = self.revision.replace(state.revision);
        let new = Vec::from_iter(state.events.values().rev().take_while(|event| event.revision > checked));
        for event in new.into_iter().rev() {
            if let EventKind::Volume { volume, change } = &event.kind
                && let Err(violation) = self.follow(&state, volume.id, *change, now)
            {
                self.cluster.simulation.fail(format!("volume {} {violation}", volume.id));
            }
        }
        let stays = self.stays.borrow();
        let expected = Vec::from_iter(stays.iter().map(|stay| stay.volume));
        let actual = Vec::from_iter(trash::trashed(&state).iter().map(|trashed| trashed.id));
        if actual != expected {
            self.cluster
                .simulation
                .fail(format!("the trash has {actual:?} after events for {expected:?} (C62)"));
        }
    }

    fn note_causes(&self, state: &State, now: Instant) {
        if state.volumes.values().any(uses_shared_space) {
            self.has_shared_space.set(true);
        }
        let lacks_replica = state.volumes.values().any(|volume| {
            volume
                .segments
                .iter()
                .any(|segment| segment.in_sync().count() < volume.spec.replica_count as usize)
        });
        if lacks_replica
            || !gray_failure::slow_pools(state).is_empty()
            || state.devices.values().any(|device| device.is_missing)
            || state.nodes.iter().any(|(id, node)| node.is_down || state.is_draining(*id))
            || self.cluster.processes().len() < state.nodes.len()
        {
            self.degraded_at.set(Some(now));
        }
        if self.requests.get() > 0 {
            self.requested_at.set(Some(now));
        }
    }

    fn follow(&self, state: &State, id: VolumeId, change: VolumeChange, now: Instant) -> Result<(), String> {
        let mut stays = self.stays.borrow_mut();
        let position = stays.iter().position(|stay| stay.volume == id).ok_or("was not in the trash (C62)");
        match change {
            VolumeChange::Trashed => stays.push(Stay { volume: id, since: now, is_aged: false }),
            VolumeChange::Undeleted | VolumeChange::UndeletedThin => {
                if change == VolumeChange::UndeletedThin {
                    self.cluster.simulation.cover("volumes undeleted as thin");
                }
                stays.remove(position?);
            }
            VolumeChange::Purged(cause) => {
                self.purges.borrow_mut().push((id, cause));
                self.check_purge(state, &stays.remove(position?), cause, now)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn check_purge(&self, state: &State, stay: &Stay, cause: PurgeCause, now: Instant) -> Result<(), String> {
        let is_recent = |time: Option<Instant>| time.is_some_and(|time| now.since(time) <= DELAY_MAX);
        let age = now.since(stay.since);
        // A run only shortens the retention. A node's clock may run up to 1% fast.
        let retention = Duration::from_secs(state.trash.retention_s.into()) * 98 / 100;
        let minimum = Duration::from_secs(state.trash.minimum_s().into()) * 98 / 100;
        if cause != PurgeCause::Requested && !stay.is_aged && age < minimum {
            return Err(format!("was purged after {age:?}, within the minimum time: {cause:?} (C64)"));
        }
        let (is_justified, rule, coverage) = match cause {
            PurgeCause::Requested => (true, "C62", "purges on request"),
            PurgeCause::Expired => (stay.is_aged || age >= retention, "C62", "purges after the retention"),
            // No run has that many volumes.
            PurgeCause::TrashFull => (false, "C62", "purges from a full trash"),
            PurgeCause::PoolNearFull => (self.has_shared_space.get(), "C64", "purges for a nearly full pool"),
            PurgeCause::BlockedRequest => (is_recent(self.requested_at.get()), "C64", "purges for a request"),
            PurgeCause::BlockedRebuild => {
                (is_recent(self.degraded_at.get()), "C64", "purges for a rebuild or drain")
            }
        };
        self.cluster.simulation.cover(coverage);
        if is_justified {
            Ok(())
        } else {
            Err(format!("was purged needlessly after {age:?}: {cause:?} ({rule})"))
        }
    }
}
