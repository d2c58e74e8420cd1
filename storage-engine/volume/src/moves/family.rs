//! Determines which shards move together, and how much space they need (SNAPSHOTS F4, F6).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_io::Bug;
use ashlar_replication::ReplicaId;
use ashlar_store::lane::BadSectors;
use ashlar_store::{SegmentId, ShardId};
use uuid::Uuid;

use super::transfer::complete_replica;
use crate::data_core::ShardMove;
use crate::engine::Engine;
use crate::error::MoveError;
use crate::mover::{Candidate, MoveReason, PlannedMove};
use crate::placement::PlacementMap;
use crate::platform::{CoreStopped, Platform};
use crate::space::HeadSpace;
use crate::state::State;

impl<P: Platform> Engine<P> {
    /// Updates the quotas of the shards of volumes with snapshots or ancestors, which depend on their current sizes.
    pub(super) async fn update_quotas(&self, map: &mut PlacementMap) -> Result<(), CoreStopped> {
        let policy = self.mover.policy();
        let version = if policy.layered.is_empty() { Vec::new() } else { self.sizes_version().await? };
        let previous =
            self.size_cache.borrow_mut().quota_inputs.replace((version.clone(), Rc::clone(&policy)));
        if previous.is_some_and(|(it, old)| {
            (it, &old.layered, &old.layouts) == (version, &policy.layered, &policy.layouts)
        }) {
            return Ok(());
        }
        let sizes = if policy.layered.is_empty() { Vec::new() } else { self.shard_sizes().await? };
        let mut used = BTreeMap::<SegmentId, BTreeMap<u32, u64>>::new();
        for (id, _, extents) in sizes.into_iter().filter(|(id, ..)| policy.layered.contains_key(&id.segment))
        {
            let largest = used.entry(id.segment).or_default().entry(id.index).or_default();
            *largest = extents.max(*largest);
        }
        let quotas = used.iter().filter_map(|(segment, used)| {
            let mut space = *policy.layered.get(segment)?;
            if self.platform.bug(Bug::QuotaOmitsRewrite) {
                space.head = HeadSpace::None;
            }
            Some(space.quotas(policy.layouts.get(&segment.volume)?, *segment, used))
        });
        map.set_layered_quotas(quotas.flatten().collect());
        Ok(())
    }

    /// Returns the families of a pool that can move now, each as its root with the size of all members.
    pub(super) async fn candidates(
        &self,
        map: &PlacementMap,
        pool: Uuid,
    ) -> Result<Vec<Candidate>, MoveError> {
        let mut stored = self.shard_sizes().await?;
        stored.retain(|(id, lane, _)| map.lane_in(*id, pool) == Some(*lane));
        let state = self.state()?;
        let failures = self.mover.failures.borrow();
        let now = self.platform.now();
        let mut families = BTreeMap::new();
        let mut pinned = BTreeSet::new();
        let mut unrecorded = BTreeSet::new();
        for (member, lane, used) in stored {
            let id = ShardId { segment: state.family_root(member.segment, pool), ..member };
            let family = families.entry((id, lane)).or_insert(Candidate { id, lane, used: 0, quota: 0 });
            family.used += used;
            family.quota += map.quota(member);
            if map.has_remnants(member, pool) || complete_replica(map, &state, member, pool).is_none() {
                pinned.insert((id, lane));
            }
            // A state that was restored from the devices may lack the record of a clone until that is opened.
            if self.has_layers.get()
                && state.replica_in(member.segment, pool).is_none()
                && !state.deleted.contains_key(&member.segment.volume)
            {
                unrecorded.insert((lane, member.segment.index, member.index));
            }
        }
        families.retain(|&(id, lane), _| {
            map.lane_in(id, pool) == Some(lane)
                && !pinned.contains(&(id, lane))
                && !unrecorded.contains(&(lane, id.segment.index, id.index))
                && failures.get(&(lane.0, id)).is_none_or(|failure| now.since(failure.at) >= failure.backoff)
        });
        Ok(families.into_values().collect())
    }

    /// Returns the shards that a planned move must carry at present, with their depths and ancestors first.
    pub(super) fn members(
        &self,
        map: &PlacementMap,
        state: &State,
        Candidate { id, lane, .. }: Candidate,
        pool: Uuid,
    ) -> Vec<(usize, ShardId)> {
        let may_have_clones = self.has_layers.get() && !self.platform.bug(Bug::MoveLeavesClones);
        let mut members = if may_have_clones { state.family(id, pool) } else { vec![(0, id)] };
        members.retain(|(_, member)| map.lane_in(*member, pool) == Some(lane));
        members
    }

    /// Checks a planned move against the current placement. Returns the moves of all members, ancestors first.
    pub(super) fn validate(
        &self,
        map: &PlacementMap,
        &PlannedMove { shard: root, to, reason }: &PlannedMove,
    ) -> Option<Vec<ShardMove>> {
        let state = self.state().ok()?;
        let pool = map.devices.get(&to.0)?.pool;
        let policy = self.mover.policy();
        if map.lane_in(root.id, pool) != Some(root.lane) || !policy.destinations.contains(&to.0) {
            return None;
        }
        let moves = self.members(map, &state, root, pool).into_iter().map(|(depth, shard)| {
            let replica = complete_replica(map, &state, shard, pool)?;
            let is_redundant = reason == MoveReason::Evacuation && policy.redundant.contains(&replica.id);
            replica.devices.contains(&to.0).then_some(ShardMove {
                shard,
                depth,
                replica: ReplicaId(replica.id),
                from: (map.core_of(root.lane)?, root.lane),
                to: (map.core_of(to)?, to),
                bad_sectors: if is_redundant { BadSectors::MarkLost } else { BadSectors::Fail },
            })
        });
        moves.collect()
    }
}
