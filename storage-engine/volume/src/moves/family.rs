//! Determines which shards move together (SNAPSHOTS F4).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_io::{Bug, PoolId};
use ashlar_store::ShardId;
use ashlar_store::lane::BadSectors;

use super::policy::{Candidate, CurrentPolicy, MoveReason, PlannedMove};
use crate::data_core::{ShardMove, ShardSize};
use crate::error::MoveError;
use crate::placement::{PlacementMap, shard_sizes};
use crate::platform::Platform;
use crate::state::{MetadataStore, ReplicaState, State};

/// Returns the replica that a shard belongs to, if all its devices are attached.
pub(super) fn complete_replica<'a>(
    map: &PlacementMap,
    state: &'a State,
    shard: ShardId,
    pool: PoolId,
) -> Option<&'a ReplicaState> {
    let replica = state.replica_in(shard.segment, pool);
    replica.filter(|replica| replica.devices.iter().all(|device| map.is_usable(device)))
}

/// Groups the shards of a pool with those of their clones.
pub(super) struct Families<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    policy: Rc<CurrentPolicy>,
}

impl<P: Platform> Families<P> {
    pub(super) fn new(platform: P, metadata: MetadataStore, policy: Rc<CurrentPolicy>) -> Self {
        Self { platform, metadata, policy }
    }

    /// Returns the families of a pool that can move, each as its root with the size of all members.
    pub(super) async fn candidates(
        &self,
        map: &PlacementMap,
        pool: PoolId,
    ) -> Result<Vec<Candidate>, MoveError> {
        let mut stored = shard_sizes(&self.platform).await?;
        stored.retain(|size| map.lane_in(size.shard, pool) == Some(size.lane));
        let state = self.metadata.state()?;
        let mut families = BTreeMap::new();
        let mut pinned = BTreeSet::new();
        let mut unrecorded = BTreeSet::new();
        for ShardSize { shard: member, lane, extents, .. } in stored {
            let id = ShardId { segment: state.family_root(member.segment, pool), ..member };
            let family = families.entry((id, lane)).or_insert(Candidate { id, lane, used: 0, quota: 0 });
            family.used += extents;
            family.quota += map.quota(member);
            if map.has_remnants(member, pool) || complete_replica(map, &state, member, pool).is_none() {
                pinned.insert((id, lane));
            }
            // A state that was restored from the devices may lack the record of a clone until that is opened.
            if state.replica_in(member.segment, pool).is_none()
                && !state.deleted.contains_key(&member.segment.volume)
            {
                unrecorded.insert((lane, member.segment.index, member.index));
            }
        }
        families.retain(|&(id, lane), _| {
            map.lane_in(id, pool) == Some(lane)
                && !pinned.contains(&(id, lane))
                && !unrecorded.contains(&(lane, id.segment.index, id.index))
        });
        Ok(families.into_values().collect())
    }

    /// Returns the shards that a planned move must carry at present, with their depths and ancestors first.
    pub(super) fn members(
        &self,
        map: &PlacementMap,
        state: &State,
        Candidate { id, lane, .. }: Candidate,
        pool: PoolId,
    ) -> Vec<(usize, ShardId)> {
        let mut members =
            if self.platform.bug(Bug::MoveLeavesClones) { vec![(0, id)] } else { state.family(id, pool) };
        members.retain(|(_, member)| map.lane_in(*member, pool) == Some(lane));
        members
    }

    /// Checks a planned move against the current placement. Returns the moves of all members, ancestors first.
    pub(super) fn validate(
        &self,
        map: &PlacementMap,
        &PlannedMove { shard: root, to, reason }: &PlannedMove,
    ) -> Option<Vec<ShardMove>> {
        let state = self.metadata.state().ok()?;
        let pool = map.devices().get(&to.device)?.pool;
        let policy = self.policy.get();
        if map.lane_in(root.id, pool) != Some(root.lane) || !policy.destinations.contains(&to.device) {
            return None;
        }
        let moves = self.members(map, &state, root, pool).into_iter().map(|(depth, shard)| {
            let replica = complete_replica(map, &state, shard, pool)?;
            let is_redundant = reason == MoveReason::Evacuation && policy.redundant.contains(&replica.id);
            if !replica.devices.contains(&to.device) {
                return None;
            }
            Some(ShardMove {
                shard,
                depth,
                replica: replica.id,
                from: map.address_of(root.lane)?,
                to: map.address_of(to)?,
                bad_sectors: if is_redundant { BadSectors::MarkLost } else { BadSectors::Fail },
            })
        });
        moves.collect()
    }
}
