//! Reports the space that the volumes in the trash have allocated, so that the leader purges only those that free some
//! (CONTROL C64).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::revision::StateRevision;
use ashlar_control::state::State;
use ashlar_control::trash;
use ashlar_control::volumes::Volume;
use ashlar_io::Instant;
use ashlar_volume::Platform;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;

/// How long a purged volume is still reported after it has been freed. The usage of devices is polled in that time.
const LINGER_TIME: Duration = Duration::from_secs(2);

/// How long a purged volume that is not being freed keeps the leader from purging others in its place.
const FREE_TIME_MAX: Duration = Duration::from_secs(60);

/// A volume in the trash, or one that has been purged lately.
#[derive(Debug)]
struct Usage {
    /// The allocated bytes in each local pool with a replica.
    bytes: BTreeMap<PoolId, u64>,
    /// The pools that get space for writes if the volume is purged. What its snapshots would keep is unknown, so a
    /// volume that has any promises nothing.
    relieved_pools: BTreeSet<PoolId>,
    /// When the volume was last seen in the trash.
    trashed_at: Instant,
    /// When it was last seen to use space.
    occupied_at: Instant,
}

/// The space of the trash in this node's pools.
#[derive(Debug, Default)]
pub(crate) struct TrashUsage {
    volumes: BTreeMap<VolumeId, Usage>,
    /// No host writes to a trashed volume, so its space changes only with the state.
    measured_revision: StateRevision,
}

impl TrashUsage {
    /// Follows `state`. `pools` are those of this node, and `sharing` those of them with a limit on shared space.
    pub(crate) async fn update<E: Environment>(
        &mut self,
        node: &LocalNode<E>,
        state: &State,
        pools: &BTreeSet<PoolId>,
        sharing: &BTreeSet<PoolId>,
    ) -> Result<(), AgentError> {
        let now = node.platform().now();
        self.volumes.retain(|id, usage| {
            let volume = state.volumes.get(id);
            if volume.is_some_and(Volume::is_trashed) {
                usage.trashed_at = now;
            } else if volume.is_some_and(Volume::has_head) {
                return false;
            }
            if volume.is_some_and(|volume| volume.is_trashed() || volume.is_reclaiming_head())
                || has_tombstone(state, pools, *id)
            {
                usage.occupied_at = now;
            }
            now.since(usage.occupied_at) <= LINGER_TIME && now.since(usage.trashed_at) <= FREE_TIME_MAX
        });
        if self.measured_revision == state.revision {
            return Ok(());
        }
        let trash = trash::trashed(state);
        if !trash.is_empty() {
            let allocated = node.engine().shared_space().allocated_by_pool().await?;
            for trashed in trash {
                let measure = |pool: &PoolId| {
                    let bytes = allocated.get(pool).and_then(|volumes| volumes.get(&trashed.id));
                    (*pool, bytes.copied().unwrap_or(0))
                };
                let bytes = BTreeMap::from_iter(trashed.volume.pools().intersection(pools).map(measure));
                let mut relieved_pools = BTreeSet::new();
                for (pool, bytes) in &bytes {
                    let ends_guarantee = sharing.contains(pool) && !trashed.volume.uses_shared_space();
                    if trashed.volume.history.snapshots.is_empty() && (*bytes > 0 || ends_guarantee) {
                        relieved_pools.insert(*pool);
                    }
                }
                self.volumes
                    .insert(trashed.id, Usage { bytes, relieved_pools, trashed_at: now, occupied_at: now });
            }
        }
        self.measured_revision = state.revision;
        Ok(())
    }

    /// Returns the pools in which a write that finds no space should wait for a purge.
    pub(crate) fn relieved_pools(&self) -> impl Iterator<Item = PoolId> {
        self.volumes.values().flat_map(|usage| usage.relieved_pools.iter().copied())
    }

    /// Returns the values of [`ashlar_control::report::VolumeReport::trashed_bytes`].
    pub(crate) fn reported(&self) -> BTreeMap<VolumeId, BTreeMap<PoolId, u64>> {
        self.volumes.iter().map(|(id, usage)| (*id, usage.bytes.clone())).collect()
    }
}

fn has_tombstone(state: &State, pools: &BTreeSet<PoolId>, id: VolumeId) -> bool {
    let mut local = pools.iter().filter_map(|pool| state.tombstones.get(pool)).flat_map(BTreeMap::values);
    local.any(|tombstone| tombstone.volume == id)
}
