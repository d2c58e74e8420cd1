//! Derives the limit on thin volumes and snapshots from the cluster state, and reports their usage (SNAPSHOTS F9).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::recovery::Revision;
use ashlar_control::report::{Consumer, SharedSpace};
use ashlar_control::snapshots::Guarantee;
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::{backups, trash};
use ashlar_io::Bug;
use ashlar_volume::task::until;
use ashlar_volume::{Platform, SharedUsage, SharingPolicy};

use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;

/// Minimum time between two passes, each of which visits all local volumes.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// The volumes that use the unreserved space of one pool.
#[derive(Default)]
struct Sharers {
    policy: SharingPolicy,
    /// What the state charges them beyond their reservations.
    charged_bytes: u64,
}

impl Sharers {
    fn report(&self, state: &State, usage: &SharedUsage) -> SharedSpace {
        let used_bytes: u64 = usage.values().sum();
        let is_in_use = |id: &VolumeId| {
            state.volumes.get(id).is_some_and(|volume| !volume.is_hidden() && volume.is_writable())
        };
        let largest = usage.iter().filter(|(id, _)| is_in_use(id)).max_by_key(|(_, bytes)| **bytes);
        SharedSpace {
            limit_bytes: self.policy.limit_bytes,
            used_bytes,
            unprovisioned_bytes: used_bytes.saturating_sub(self.charged_bytes),
            largest: largest.map(|(&volume, &bytes)| Consumer { volume, bytes }),
        }
    }
}

/// Keeps the limits of this node's pools up to date.
#[derive(Default)]
pub(crate) struct SharedSpaceLimiter {
    /// The revision of the last pass.
    seen: Option<Revision>,
    /// The volumes that give space back if a pool runs short. They have snapshots of backups, or have yet to reclaim
    /// the last of those (BACKUP B16).
    releasing: BTreeSet<VolumeId>,
}

impl SharedSpaceLimiter {
    /// Waits for `interval`, or until the state changes. A new thin volume or a new reservation must not go unnoticed
    /// while hosts write at full speed.
    pub(crate) async fn wait_until_due<E: Environment>(&self, node: &LocalNode<E>, interval: Duration) {
        let changed = until(node.platform().tick(interval), node.env().wait_for_change(self.seen)).await;
        if changed.is_some() {
            node.platform().sleep(PASS_INTERVAL_MIN).await;
        }
    }

    /// Applies the limits, and reports the usage.
    pub(crate) async fn apply<E: Environment>(
        &mut self,
        node: &LocalNode<E>,
        reporter: &Reporter<E>,
    ) -> Result<(), AgentError> {
        let VersionedState { revision, state } = node.env().read_local().await?;
        self.seen = Some(revision);
        let local = node.engine().state()?;
        // Until then, the member may still be replaying old log entries.
        if !node.is_registered(&state) {
            return Ok(());
        }
        let mut by_pool = find_sharers(&state, local.replicas.keys().copied(), &node.pools()?);
        if !node.bug(Bug::FailWriteBeforeRelease) {
            self.update_releasing(&state);
        }
        by_pool.retain(|pool, sharers| {
            let Some(limit_bytes) = unreserved_bytes(node, &state, *pool, sharers.charged_bytes) else {
                return false;
            };
            sharers.policy.limit_bytes = limit_bytes;
            sharers.policy.expects_space = self.expects_space(&state, *pool);
            true
        });
        let policies = by_pool.iter().map(|(pool, sharers)| (*pool, sharers.policy.clone())).collect();
        let usages = node.engine().shared_space().limit_shared_space(policies).await?;
        let reported = by_pool
            .iter()
            .filter_map(|(pool, sharers)| Some((*pool, sharers.report(&state, usages.get(pool)?))));
        reporter.update_lazily(|report| report.summary.shared_space = reported.collect());
        Ok(())
    }

    fn update_releasing(&mut self, state: &State) {
        self.releasing.retain(|id| {
            state
                .volumes
                .get(id)
                .is_some_and(|volume| volume.primary.is_some() && volume.awaits_usage_report())
        });
        self.releasing.extend(backups::releasable_snapshots(state).map(|snapshot| snapshot.volume));
    }

    /// Returns whether a pool that runs short gets space back without an operator (BACKUP B16, CONTROL C64).
    fn expects_space(&self, state: &State, pool: PoolId) -> bool {
        let mut releasing = self.releasing.iter().filter_map(|id| state.volumes.get(id));
        releasing.any(|volume| volume.pools().contains(&pool))
            || state.tombstones.contains_key(&pool)
            || trash::purgeable(state).iter().any(|trashed| {
                trashed.volume.space_by_pool().get(&pool).is_some_and(|bytes| *bytes >= EXTENT_BYTES)
            })
    }
}

/// Measures the unreserved space in use in a local pool, beyond what `state` charges for it.
pub(crate) async fn unprovisioned_bytes<E: Environment>(
    node: &LocalNode<E>,
    state: &State,
    pool: PoolId,
) -> Result<u64, AgentError> {
    let local = node.engine().state()?;
    let mut by_pool = find_sharers(state, local.replicas.keys().copied(), &BTreeSet::from([pool]));
    let Some(sharers) = by_pool.remove(&pool) else { return Ok(0) };
    let usage = node.engine().shared_space().measure(pool, &sharers.policy).await?;
    Ok(sharers.report(state, &usage).unprovisioned_bytes)
}

/// Returns those of `volumes` that use unreserved space, for each of `pools` that has any.
fn find_sharers(
    state: &State,
    volumes: impl Iterator<Item = VolumeId>,
    pools: &BTreeSet<PoolId>,
) -> BTreeMap<PoolId, Sharers> {
    let mut by_pool = BTreeMap::<PoolId, Sharers>::new();
    for id in volumes {
        let Some(volume) = state.known_volume(id) else { continue };
        let guarantee = volume.guarantee();
        if guarantee == Guarantee::AllWrites {
            continue;
        }
        let charges = volume.space_by_pool().into_iter().zip(volume.reservation_by_pool().into_values());
        for ((pool, bytes), reserved_bytes) in charges.filter(|((pool, _), _)| pools.contains(pool)) {
            let Sharers { policy, charged_bytes } = by_pool.entry(pool).or_default();
            let set =
                if guarantee == Guarantee::FirstWrites { &mut policy.reserved } else { &mut policy.thin };
            set.insert(id);
            *charged_bytes += bytes - reserved_bytes;
        }
    }
    by_pool
}

/// Returns a pool's capacity less its reservations, or `None` if it guarantees nothing because a device is missing.
/// `charged_bytes` is the part of the provisioned bytes that is no reservation.
fn unreserved_bytes<E: Environment>(
    node: &LocalNode<E>,
    state: &State,
    id: PoolId,
    charged_bytes: u64,
) -> Option<u64> {
    let pool = state.pools.get(&id)?;
    let devices = || state.devices.iter().filter(|(_, device)| device.pool == id).map(|(id, _)| *id);
    // Unlike the pool's capacity, this includes draining devices, which keep their data until it has moved.
    let capacity_bytes = node.engine().devices().pool_capacity(devices());
    if pool.provisioned_bytes > capacity_bytes
        && !devices().all(|device| node.engine().devices().is_attached(device))
    {
        return None;
    }
    Some(capacity_bytes.saturating_sub(pool.provisioned_bytes.saturating_sub(charged_bytes)))
}
