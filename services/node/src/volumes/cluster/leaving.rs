//! Frees what is here of volumes that were deleted, and of replicas that others have by now (PROTOCOL R10, CONTROL
//! C11).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::Command;
use ashlar_control::ids::{NodeId, PoolId, ReplicaId, VolumeId};
use ashlar_control::state::State;
use ashlar_store::SegmentId;
use imbl::OrdMap;
use uuid::Uuid;

use super::core;
use super::serving::{NotServed, Serving, failed};
use crate::state::{ReplicaState, SegmentState, State as Records};
use crate::volumes::records;

/// Replicas of no use any more, by pool.
type Left = BTreeMap<PoolId, BTreeSet<ReplicaId>>;

/// A replica of a volume that is there still.
struct Replaced {
    segment: SegmentId,
    replica: ReplicaState,
}

fn left(state: &State, pools: &BTreeSet<Uuid>) -> Left {
    let of_pools = state.leftovers.iter().filter(|(pool, _)| pools.contains(&pool.0));
    of_pools.map(|(pool, left)| (*pool, left.keys().copied().collect())).collect()
}

fn is_left(left: &Left, replica: Uuid) -> bool {
    left.values().any(|left| left.contains(&ReplicaId(replica)))
}

/// Replicas that their volumes have no more, although nobody has said that they are of no use: their node was taken out
/// for good, and has joined anew. Of a volume that the cluster knows it knows all, unless it has lost something
/// (PROTOCOL R10).
fn forgotten(state: &State, node: NodeId, held: &OrdMap<Uuid, Vec<SegmentState>>) -> BTreeSet<Uuid> {
    let mut forgotten = BTreeSet::new();
    for (id, segments) in held {
        let Some(volume) = state.volumes.get(&VolumeId(*id)) else { continue };
        if state.is_unsure(VolumeId(*id), node) {
            continue;
        }
        for (known, segment) in volume.segments.iter().zip(segments) {
            let replicas = segment.replicas.iter().map(|replica| replica.id);
            forgotten.extend(replicas.filter(|id| !known.replicas.contains_key(&ReplicaId(*id))));
        }
    }
    forgotten
}

/// Returns the volumes that have metadata on this node (configuration, fencing or scrub records) but no replica.
fn recorded(records: &Records) -> BTreeSet<Uuid> {
    let all = records.memories.keys().chain(records.taken.keys()).chain(records.scrubs.keys());
    let is_mere = |id: &Uuid| !records.held.contains_key(id) && !records.elsewhere.contains_key(id);
    all.copied().filter(is_mere).collect()
}

/// Those of them that were deleted. A control plane that waits for what this node remembers cannot say.
fn deleted(state: &State, node: NodeId, mut volumes: BTreeSet<Uuid>) -> BTreeSet<Uuid> {
    let is_known = |id| state.volumes.contains_key(&id) || state.adopting.contains_key(&id);
    volumes.retain(|id| !state.waits_for(node) && !is_known(VolumeId(*id)));
    volumes
}

fn forget(left: &mut Left, replica: Uuid) {
    left.values_mut().for_each(|left| {
        left.remove(&ReplicaId(replica));
    });
}

/// Those of a volume that others have by now.
fn replaced(volume: Uuid, segments: &[SegmentState], is_left: impl Fn(Uuid) -> bool) -> Vec<Replaced> {
    let mut all = Vec::new();
    for (index, segment) in (0..).zip(segments) {
        let of_segment = segment.replicas.iter().filter(|replica| is_left(replica.id));
        let segment = SegmentId { volume, index };
        all.extend(of_segment.map(|replica| Replaced { segment, replica: replica.clone() }));
    }
    all
}

impl Serving {
    /// Frees it, and tells the cluster. What something here may refer to waits; `served` says under which epochs this
    /// node serves volumes.
    ///
    /// # Errors
    /// The node's state or a core fails, or no quorum answers.
    pub async fn free_left(
        &self,
        in_use: impl Fn() -> BTreeSet<VolumeId>,
        served: impl Fn() -> BTreeMap<VolumeId, u32>,
    ) -> Result<(), NotServed> {
        let pools: BTreeSet<Uuid> = self.engine.pools().values().copied().collect();
        let own = pools.clone();
        let node = self.target()?.node;
        let all = self.engine.keeper.state().map_err(failed)?.held.clone();
        let here = all.clone();
        let any = self.plane.look(move |state: &State| {
            !state.waits_for(node)
                && (!left(state, &own).is_empty() || !forgotten(state, node, &all).is_empty())
        });
        if !any.await.map_err(|status| failed(status.message()))? {
            return Ok(());
        }
        // Only what a quorum says now: that a volume or a replica is not known here means nothing.
        let read = self.plane.read(move |state: &State| {
            let epochs = state.volumes.iter().map(|(id, volume)| (id.0, Some(volume.target_epoch)));
            let there = state.adopting.keys().map(|id| (id.0, None)).chain(epochs);
            let there = there.collect::<BTreeMap<_, _>>();
            (left(state, &pools), there, forgotten(state, node, &here))
        });
        let (mut left, there, forgotten) = read.await.map_err(|status| failed(status.message()))?;
        // Whoever began to hold something before this node heard of that has done so then, and nobody begins later.
        drop(self.beginning.write().await);
        let held = self.engine.keeper.state().map_err(failed)?.held.clone();
        let (in_use, served) = (in_use(), served());
        for (id, segments) in held {
            let mut of_volume = segments.iter().flat_map(|one| &one.replicas);
            if let Some(epoch) = there.get(&id) {
                // Until it has heard that others serve the volume it reads from what it has (PROTOCOL R10).
                let reads = served.get(&VolumeId(id)).is_some_and(|serves| Some(*serves) != *epoch);
                let is_of_no_use = |replica| is_left(&left, replica) || forgotten.contains(&replica);
                for one in replaced(id, &segments, is_of_no_use) {
                    if reads || !self.free_replaced(&one).await? {
                        // It is told when it is true.
                        forget(&mut left, one.replica.id);
                    }
                }
            } else if in_use.contains(&VolumeId(id)) {
                of_volume.for_each(|one| forget(&mut left, one.id));
            } else if of_volume.any(|one| is_left(&left, one.id)) {
                self.forget([id].into()).await?;
                tracing::info!(%id, "what was of a deleted volume here is freed");
            }
        }
        self.engine.free_deleted().await.map_err(failed)?;
        for (pool, replicas) in left.into_iter().filter(|(_, replicas)| !replicas.is_empty()) {
            let freed = self.plane.propose(Command::Freed { pool, replicas }).await;
            freed.map_err(|status| failed(status.message()))?.map_err(failed)?;
        }
        Ok(())
    }

    /// Forgets deleted volumes of which nothing was here: a control plane that is restored later would take them for
    /// volumes that it lost. What something here may refer to waits.
    ///
    /// # Errors
    /// The node's state or a core fails, or no quorum answers.
    pub async fn forget_deleted(&self, in_use: impl Fn() -> BTreeSet<VolumeId>) -> Result<(), NotServed> {
        let life = || self.plane.identity().map(|identity| identity.incarnation);
        let (node, Some(begun)) = (self.target()?.node, life()) else { return Ok(()) };
        let recorded = recorded(&*self.engine.keeper.state().map_err(failed)?);
        let seen = self.plane.look(move |state| deleted(state, node, recorded)).await;
        let seen = seen.map_err(|status| failed(status.message()))?;
        if seen.is_empty() {
            return Ok(());
        }
        // As above.
        let deleted = self.plane.read(move |state| deleted(state, node, seen)).await;
        let deleted = deleted.map_err(|status| failed(status.message()))?;
        drop(self.beginning.write().await);
        // One that was restored meanwhile may know less.
        if life() != Some(begun) {
            return Ok(());
        }
        let mut forgotten = self::recorded(&*self.engine.keeper.state().map_err(failed)?);
        let in_use = in_use();
        forgotten.retain(|id| deleted.contains(id) && !in_use.contains(&VolumeId(*id)));
        self.forget(forgotten).await
    }

    /// Forgets deleted volumes. The space of what was here is freed later.
    async fn forget(&self, volumes: BTreeSet<Uuid>) -> Result<(), NotServed> {
        for core in self.engine.cores.ids() {
            let volumes = volumes.clone();
            let forgotten = self.engine.cores.run_on(core, move || async move { core::forget(&volumes) });
            forgotten.await.map_err(failed)?;
        }
        let forget =
            move |state: &mut Records| volumes.into_iter().for_each(|id| records::release(state, id));
        self.engine.keeper.change(forget).await.map_err(failed)
    }

    /// False if a device of it is missing or fails: it is tried again.
    async fn free_replaced(&self, one: &Replaced) -> Result<bool, NotServed> {
        // Nobody begins to hold the segment's next replica meanwhile.
        let mut map = self.engine.map.lock().await;
        let Replaced { segment, replica } = one;
        let (volume, id) = (segment.volume, replica.id);
        for core in self.engine.cores.ids() {
            let released = self.engine.cores.run_on(core, move || async move { core::release(volume, id) });
            released.await.map_err(failed)?;
        }
        let present = map.present();
        let is_present = |device| present.get(&replica.pool).is_some_and(|there| there.contains(device));
        if !replica.devices.iter().all(is_present) {
            return Ok(false);
        }
        for device in &replica.devices {
            let freed = self.engine.free(*device, volume, Some(segment.index)).await.map_err(failed)?;
            if let Err(error) = freed {
                tracing::warn!(%volume, %device, error, "space of a replica was not freed");
                return Ok(false);
            }
        }
        map.forget_replica(*segment, replica.pool);
        self.engine.keeper.change(move |state| records::replaced(state, volume, id)).await.map_err(failed)?;
        tracing::info!(volume = %volume, replica = %id, "a replica that others have by now is freed");
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{InSync, TakenState};

    #[test]
    fn what_is_here_of_a_volume_is_no_mere_record() {
        let [held, taken] = [1, 2].map(Uuid::from_u128);
        let mut records = Records::new(Uuid::nil());
        for id in [held, taken] {
            records.taken.insert(id, TakenState { epoch: 1, node: Uuid::nil() });
        }
        records.held.insert(held, Vec::new());
        assert_eq!(recorded(&records), [taken].into());
    }

    #[test]
    fn only_what_the_cluster_has_given_up_is_replaced() {
        let replica = |id: u128, pool: u128| ReplicaState {
            id: Uuid::from_u128(id),
            pool: Uuid::from_u128(pool),
            devices: BTreeSet::new(),
            in_sync: InSync::Yes,
        };
        let segment = |replicas| SegmentState { membership_epoch: 0, replicas };
        let segments =
            [segment(vec![replica(1, 1), replica(2, 2)]), segment(vec![replica(3, 1), replica(4, 1)])];
        let left = Left::from([(
            PoolId(Uuid::from_u128(1)),
            [1, 3].map(|id| ReplicaId(Uuid::from_u128(id))).into(),
        )]);
        let found = replaced(Uuid::nil(), &segments, |replica| is_left(&left, replica));
        let found: Vec<_> = found.iter().map(|one| (one.segment.index, one.replica.id.as_u128())).collect();
        assert_eq!(found, [(0, 1), (1, 3)]);
    }
}
