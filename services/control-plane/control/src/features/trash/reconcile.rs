//! Purges the volumes in the trash whose retention has ended, and those that fill a pool (CONTROL C62, C64).
//!
//! Ages count the leader's ticks, so no wall clock can shorten a retention. The leader records them now and then, and
//! its successor continues from there.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_io::Bug;

use super::{PurgeCause, Relief, TRASH_AGE_STEP_S, TrashCommand, TrashRef, forecast, queries};
use crate::ids::{IdGenerator, PoolId};
use crate::nodes::NEAR_FULL_FREE_PERCENT;
use crate::reconcile::{Plan, Reconciler};
use crate::state::EXTENT_BYTES;
use crate::{ClusterView, Command, snapshots};

/// Maximum number of volumes that expire per pass, so that other proposals are not delayed.
const EXPIRIES_MAX: usize = 64;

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
}

impl Reconciler for Trash {
    const TASK: &str = "trash";
    const INTERVAL: Duration = Duration::from_secs(1);

    fn plan(&mut self, view: ClusterView<'_>, elapsed: Duration, _: &mut IdGenerator) -> Plan {
        let mut commands = Vec::from_iter(self.plan_expiry(view, elapsed));
        let is_waiting = !self.first_seen.is_empty();
        if is_waiting && commands.is_empty() {
            commands.extend(plan_relief(view));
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
        let volumes = Vec::from_iter(expired.map(|(reference, _)| *reference).take(EXPIRIES_MAX));
        let change = if !volumes.is_empty() && !forecast::is_recovering(view) {
            TrashCommand::Purge { volumes, cause: PurgeCause::Expired }
        } else if is_record_due {
            TrashCommand::RecordAges { ages_s }
        } else {
            return None;
        };
        Some(Command::Trash(change))
    }
}

/// Returns the bytes that a pool must get back in order not to be nearly full, in its devices and in the space that
/// volumes with thin snapshots share.
fn excess_bytes(view: ClusterView<'_>, pool: PoolId) -> u64 {
    let physical = view.pool_usage(pool).map_or(0, |usage| {
        margin_bytes(usage.used_bytes.saturating_add(usage.free_bytes)).saturating_sub(usage.free_bytes)
    });
    let shared = snapshots::shared_space(view, pool).map_or(0, |space| {
        let needed_bytes = space.used_bytes.saturating_add(margin_bytes(space.limit_bytes).max(EXTENT_BYTES));
        needed_bytes.saturating_sub(space.limit_bytes)
    });
    physical.saturating_add(shared)
}

/// Returns the free space below which a space of `bytes` is nearly full.
fn margin_bytes(bytes: u64) -> u64 {
    bytes / 100 * NEAR_FULL_FREE_PERCENT
}

/// Returns the purge that relieves the pools that are nearly full, if there is one.
fn plan_relief(view: ClusterView<'_>) -> Option<Command> {
    let mut pools = Vec::from_iter(view.state.pools.keys().copied());
    // The usage of a pool says nothing while it may include a volume that has been purged.
    pools.retain(|pool| {
        excess_bytes(view, *pool) > 0 && forecast::purged_allocations(view, *pool).next().is_none()
    });
    if pools.is_empty() {
        return None;
    }
    match forecast::relief(view, PurgeCause::PoolNearFull, |view| total_excess_bytes(view, &pools)) {
        Relief::Purge(command) => Some(*command),
        Relief::Pending | Relief::Impossible => None,
    }
}

fn total_excess_bytes(view: ClusterView<'_>, pools: &[PoolId]) -> u64 {
    pools.iter().map(|pool| excess_bytes(view, *pool)).fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests;
