//! Purges the volumes in the trash whose retention has ended, and old ones that fill a pool or the trash
//! (CONTROL C62, C64).
//!
//! Ages count the leader's ticks, so no wall clock can shorten a retention. The leader records them now and then, and
//! its successor continues from there.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_io::Bug;

use super::{
    PurgeCause, TRASH_AGE_STEP_S, TRASH_VOLUMES_MAX, TrashCommand, TrashRef, TrashedVolume, queries,
};
use crate::ids::{IdGenerator, PoolId};
use crate::reconcile::{Plan, Reconciler};
use crate::state::{EXTENT_BYTES, State};
use crate::{ClusterView, Command, snapshots};

/// Maximum number of volumes that are purged per pass, so that other proposals are not delayed.
const PURGES_MAX: usize = 64;

/// Time between two purges for the space of pools. Nodes free the first and report their usage meanwhile.
const RELIEF_INTERVAL: Duration = Duration::from_secs(10);

/// The moment at which this leader first saw a volume in the trash.
#[derive(Debug, Clone, Copy)]
struct FirstSeen {
    /// The time as leader.
    elapsed: Duration,
    /// The recorded age.
    age_s: u32,
}

/// The reconciler for the trash.
#[derive(Debug, Default)]
pub(crate) struct Trash {
    first_seen: BTreeMap<TrashRef, FirstSeen>,
    /// The time as leader before which nothing more is purged for the space of pools.
    next_relief: Duration,
}

impl Reconciler for Trash {
    const TASK: &str = "trash";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, _: &mut IdGenerator) -> Plan {
        let mut commands = Vec::from_iter(self.plan_expiry(view, elapsed));
        let is_waiting = !self.first_seen.is_empty();
        if is_waiting && commands.is_empty() && !queries::is_recovering(view.state) {
            if let Some(command) = plan_surplus(view.state) {
                commands.push(command);
            } else if elapsed >= self.next_relief
                && let Some(command) = plan_relief(view)
            {
                commands.push(command);
                self.next_relief = elapsed + RELIEF_INTERVAL;
            }
        }
        Plan { commands, is_waiting, ..Plan::default() }
    }
}

impl Trash {
    /// Purges the volumes that are too old, or else records the ages if that is due.
    fn plan_expiry(&mut self, view: ClusterView<'_>, elapsed: Duration) -> Option<Command> {
        let state = view.state;
        let known = std::mem::take(&mut self.first_seen);
        let mut ages_s = Vec::new();
        let mut is_record_due = false;
        for trashed in queries::trashed(state) {
            let reference = trashed.reference();
            let recorded_s = state.trash_ages_s.get(&trashed.id).copied().unwrap_or(0);
            let first_seen =
                known.get(&reference).copied().unwrap_or(FirstSeen { elapsed, age_s: recorded_s });
            self.first_seen.insert(reference, first_seen);
            let mut age_s =
                u64::from(first_seen.age_s) + elapsed.saturating_sub(first_seen.elapsed).as_secs();
            if state.has_bug(Bug::ExpireByWallClock) {
                age_s = view.now_ms.saturating_sub(trashed.entry.deleted_ms) / 1000;
            }
            let age_s = u32::try_from(age_s).unwrap_or(u32::MAX);
            is_record_due |= age_s.saturating_sub(recorded_s) >= TRASH_AGE_STEP_S;
            ages_s.push((reference, age_s));
        }
        let expired = ages_s.iter().filter(|(_, age_s)| *age_s >= state.trash.retention_s);
        let volumes = Vec::from_iter(expired.map(|(reference, _)| *reference).take(PURGES_MAX));
        let change = if !volumes.is_empty() && !queries::is_recovering(state) {
            TrashCommand::Purge { volumes, cause: PurgeCause::Expired }
        } else if is_record_due {
            // The size of the trash has no hard limit, but that of a command has.
            ages_s.sort_by_key(|(reference, age_s)| {
                Reverse(age_s.saturating_sub(state.trash_ages_s.get(&reference.volume).copied().unwrap_or(0)))
            });
            ages_s.truncate(TRASH_VOLUMES_MAX);
            TrashCommand::RecordAges { ages_s }
        } else {
            return None;
        };
        Some(Command::Trash(change))
    }
}

fn purge(volumes: &[TrashedVolume<'_>], cause: PurgeCause) -> Option<Command> {
    let volumes = Vec::from_iter(volumes.iter().take(PURGES_MAX).map(TrashedVolume::reference));
    (!volumes.is_empty()).then_some(Command::Trash(TrashCommand::Purge { volumes, cause }))
}

/// Purges the volumes beyond [`TRASH_VOLUMES_MAX`], as far as they are empty or old. Empty ones go first.
fn plan_surplus(state: &State) -> Option<Command> {
    let mut all = queries::purge_order(state, |_| 1);
    let surplus = all.len().checked_sub(TRASH_VOLUMES_MAX)?;
    all.retain(|trashed| trashed.is_empty() || trashed.is_old(state));
    all.sort_by_key(|trashed| !trashed.is_empty());
    all.truncate(surplus);
    purge(&all, PurgeCause::TrashFull)
}

/// Purges old volumes that have data in pools whose unreserved space is low, until it no longer would be.
fn plan_relief(view: ClusterView<'_>) -> Option<Command> {
    let state = view.state;
    let mut missing = BTreeMap::<PoolId, u64>::new();
    for &pool in state.pools.keys() {
        let Some(shortage) = snapshots::shortage(view, pool) else { continue };
        let tombstones = state.tombstones.get(&pool).into_iter().flat_map(BTreeMap::values);
        let unfreed_bytes = tombstones.map(|tombstone| tombstone.bytes).sum();
        missing.insert(pool, shortage.missing_bytes.saturating_sub(unfreed_bytes));
    }
    if missing.is_empty() {
        return None;
    }
    let mut chosen = Vec::new();
    for trashed in queries::purgeable(state) {
        let held = trashed.volume.space_by_pool();
        let is_needed = |pool| missing.get(pool).is_some_and(|bytes| *bytes > 0);
        if held.iter().any(|(pool, bytes)| *bytes >= EXTENT_BYTES && is_needed(pool)) {
            for (pool, bytes) in held {
                missing.entry(pool).and_modify(|missing| *missing = missing.saturating_sub(bytes));
            }
            chosen.push(trashed);
        }
    }
    purge(&chosen, PurgeCause::PoolNearFull)
}

#[cfg(test)]
mod tests;
