//! Opens and frees this node's replicas. Space on missing devices is freed when they return (PROTOCOL R4, R10).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_io::{Bug, CoreId, DeviceId, PoolId, ReplicaId, SegmentIndex, VolumeId};
use ashlar_replication::Layout;
use ashlar_store::{SegmentId, ShardId, ShardIndex};
use futures_util::future::join_all;

use crate::data_core::Deletion;
use crate::devices::Devices;
use crate::error::EngineError;
use crate::ids::{LaneAddress, LaneId};
use crate::lanes::free_on_device;
use crate::placement::{Clones, LinkedReplica, Placement, PlacementMap, ShardCounts};
use crate::platform::Platform;
use crate::state::{MetadataStore, ReplicaState};

/// For each replica on a node, the core that runs the lane of each shard, or `None` if the shard is unavailable.
pub type ShardCores = BTreeMap<(SegmentIndex, ReplicaId), Vec<Option<CoreId>>>;

/// A node's available replicas of a volume.
#[derive(Debug, Clone, Default)]
pub struct OpenedReplicas {
    /// The open shards.
    pub shards: ShardCores,
    /// The replicas that have no shards although all their devices are attached (PROTOCOL R21).
    pub unwritten: BTreeSet<ReplicaId>,
}

/// The replicas of a volume that are assigned to this node.
#[derive(Debug, Clone)]
pub struct Assignment {
    pub layout: Layout,
    /// The local replicas of each segment.
    pub segments: Vec<Vec<(ReplicaId, PoolId)>>,
    /// The segments to open and list, or `None` for all. The replicas of the others are only recorded.
    pub selection: Option<BTreeSet<SegmentIndex>>,
    /// The nearest ancestor of each segment that has any.
    pub parents: BTreeMap<SegmentIndex, VolumeId>,
    /// The clones of each local replica that has any.
    pub clones: BTreeMap<ReplicaId, Clones>,
    /// Devices that must not receive new replicas.
    pub excluded_devices: BTreeSet<DeviceId>,
}

/// Returns the lane of each available shard of a segment's `replicas`, and places the shards that have none.
fn place_segment(
    map: &mut PlacementMap,
    segment: SegmentId,
    shards: u32,
    replicas: &[LinkedReplica],
    counts: &mut ShardCounts,
) -> Result<BTreeMap<ReplicaId, Vec<(ShardIndex, LaneId)>>, EngineError> {
    let mut placed = BTreeMap::<_, Vec<_>>::new();
    // Most replicas need no decision for any shard, and a large volume has thousands (PROTOCOL R39).
    for replica in replicas.iter().filter(|replica| replica.ancestors.is_empty()) {
        if let Some(lanes) = map.complete_replica(segment, replica.record.pool, shards) {
            placed.insert(replica.record.id, ShardIndex::all(shards).zip(lanes).collect());
        }
    }
    if placed.len() == replicas.len() {
        return Ok(placed);
    }
    placed.clear();
    for index in ShardIndex::all(shards) {
        for (replica, lane) in map.place(ShardId { segment, index }, replicas, counts)? {
            placed.entry(replica).or_default().push((index, lane));
        }
    }
    Ok(placed)
}

/// Places, opens and frees the replicas that are stored on this node.
pub struct Replicas<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    devices: Rc<Devices<P>>,
    placement: Rc<Placement>,
}

impl<P: Platform> Replicas<P> {
    pub(crate) fn new(
        platform: P,
        metadata: MetadataStore,
        devices: Rc<Devices<P>>,
        placement: Rc<Placement>,
    ) -> Self {
        Self { platform, metadata, devices, placement }
    }

    /// Records the local replicas of a volume, and opens those of segment 0 and of the segments that have shards on
    /// this node, ancestors or clones. Shards on missing devices, or without their ancestors, are omitted. So are
    /// [interrupted replicas](Devices::interrupted_replicas) whose device has returned.
    ///
    /// # Errors
    /// Fails if the node state cannot be written or a shard cannot be opened.
    pub async fn open_replicas(
        &self,
        volume: VolumeId,
        assignment: Assignment,
    ) -> Result<OpenedReplicas, EngineError> {
        let Assignment { layout, segments, selection, mut parents, mut clones, excluded_devices } =
            assignment;
        if self.platform.bug(Bug::PlaceCloneInAnyLane) {
            parents.clear();
        }
        if self.platform.bug(Bug::RecreateNeededAncestor) {
            for clones in clones.values_mut() {
                clones.in_sync = None;
            }
        }
        let mut map = self.placement.lock().await;
        map.set_excluded(excluded_devices.clone());
        let attached = map.usable_devices();
        let mut usable = attached.clone();
        for devices in usable.values_mut() {
            devices.retain(|device| !excluded_devices.contains(device));
        }
        let stored = self.metadata.update(move |state| {
            state.record_links(volume, &segments, &parents, &attached);
            state.record_replicas(volume, &segments, &usable)
        });
        let is_selected =
            |index: &SegmentIndex| selection.as_ref().is_none_or(|selection| selection.contains(index));
        let selected = (0..).map(SegmentIndex).zip(stored.await?).filter(|(index, _)| is_selected(index));
        let (used, empty): (Vec<_>, Vec<_>) = selected.partition(|&(index, ref replicas)| {
            index == SegmentIndex::FIRST
                || replicas.iter().any(|replica| replica.parent.is_some() || clones.contains_key(&replica.id))
                || map.has_segment(SegmentId { volume, index })
                || self.platform.bug(Bug::OpenAllSegments)
        });
        // A missing device may hold shards (PROTOCOL R4).
        let is_complete = |replica: &&ReplicaState| {
            !replica.devices.is_empty() && replica.devices.iter().all(|device| map.is_usable(device))
                || self.platform.bug(Bug::MissingShardsAreUnwritten)
        };
        let unwritten = empty.iter().flat_map(|(_, replicas)| replicas).filter(is_complete);
        let unwritten = unwritten.map(|replica| replica.id).collect();
        let shards = self.open_shards(&mut map, volume, layout, used, clones).await?;
        Ok(OpenedReplicas { shards, unwritten })
    }

    /// Opens replicas, given with their segment indices, that [`Self::open_replicas`] has recorded, and creates their
    /// shards if they are unwritten. Does not write the node state.
    ///
    /// # Errors
    /// Fails if a shard cannot be opened.
    pub async fn create_shards(
        &self,
        volume: VolumeId,
        layout: Layout,
        replicas: &BTreeMap<ReplicaId, SegmentIndex>,
    ) -> Result<ShardCores, EngineError> {
        let mut map = self.placement.lock().await;
        let state = self.metadata.state()?;
        let segments = BTreeSet::from_iter(replicas.values()).into_iter().filter_map(|&index| {
            let mut stored = state.replicas.get(&volume)?.get(index.position())?.clone();
            stored.retain(|replica| replicas.contains_key(&replica.id));
            Some((index, stored))
        });
        self.open_shards(&mut map, volume, layout, segments.collect(), BTreeMap::new()).await
    }

    /// Places and opens all shards of the given replicas of each segment.
    async fn open_shards(
        &self,
        map: &mut PlacementMap,
        volume: VolumeId,
        layout: Layout,
        segments: Vec<(SegmentIndex, Vec<ReplicaState>)>,
        mut clones: BTreeMap<ReplicaId, Clones>,
    ) -> Result<ShardCores, EngineError> {
        let mut cores = ShardCores::new();
        let mut by_core = BTreeMap::<CoreId, Vec<_>>::new();
        map.set_layout(volume, layout);
        let state = self.metadata.state()?;
        let mut counts = map.volume_counts(volume);
        for (index, mut replicas) in segments {
            let segment = SegmentId { volume, index };
            replicas.retain(|replica| !self.devices.withholds(segment, replica));
            let replicas = Vec::from_iter(replicas.into_iter().map(|record| LinkedReplica {
                ancestors: state.ancestors(segment, record.pool).collect(),
                clones: clones.remove(&record.id).unwrap_or_default(),
                record,
            }));
            for (replica, lanes) in place_segment(map, segment, layout.shards(), &replicas, &mut counts)? {
                let mut shard_cores = vec![None; layout.shards() as usize];
                for (index, lane) in lanes {
                    let Some(LaneAddress { core, .. }) = map.address_of(lane) else { continue };
                    shard_cores[index.position()] = Some(core);
                    by_core.entry(core).or_default().push((replica, ShardId { segment, index }, lane));
                }
                cores.insert((index, replica), shard_cores);
            }
        }
        let opening = by_core.into_iter().map(|(core, shards)| {
            self.platform.run_on(core, move |core| async move { core.open_replicas(layout, shards).await })
        });
        for opened in join_all(opening).await {
            opened??;
        }
        Ok(cores)
    }

    /// Returns those of the `shards` shards of a segment's replica in `pool` that are on no usable device, or lack
    /// their ancestors there.
    pub async fn missing_shards(&self, segment: SegmentId, pool: PoolId, shards: u32) -> Vec<ShardIndex> {
        let map = self.placement.lock().await;
        let Ok(state) = self.metadata.state() else { return ShardIndex::all(shards).collect() };
        let ancestors = Vec::from_iter(state.ancestors(segment, pool));
        let is_missing = |&index: &ShardIndex| {
            let shard = ShardId { segment, index };
            !map.lane_in(shard, pool).is_some_and(|lane| map.has_ancestors(shard, &ancestors, lane))
        };
        ShardIndex::all(shards).filter(is_missing).collect()
    }

    /// Lets flattened segments move independently of their former ancestors.
    ///
    /// # Errors
    /// Fails if the node state cannot be written.
    pub async fn unlink_segments(&self, segments: Vec<SegmentId>) -> Result<(), EngineError> {
        if !segments.is_empty() {
            // A family must not change while its move commits.
            let _map = self.placement.lock().await;
            let update = self.metadata.update(move |state| {
                for segment in segments {
                    state.unlink(segment);
                }
            });
            update.await?;
        }
        Ok(())
    }

    /// Frees those of the obsolete `replicas` that are unwritten, in one update of the node state. Returns the others.
    ///
    /// # Errors
    /// Fails if the node state cannot be written.
    pub async fn free_unwritten<'a>(
        &self,
        mut replicas: Vec<(SegmentId, &'a ReplicaState)>,
    ) -> Result<Vec<(SegmentId, &'a ReplicaState)>, EngineError> {
        let map = self.placement.lock().await;
        let unwritten = replicas.extract_if(.., |(segment, replica)| {
            !map.has_segment(*segment) && replica.devices.iter().all(|device| map.is_usable(device))
        });
        let mut by_volume = BTreeMap::<_, BTreeSet<_>>::new();
        for (segment, replica) in unwritten {
            by_volume.entry(segment.volume).or_default().insert(replica.id);
        }
        let update = self.metadata.update(move |state| {
            for (volume, ids) in &by_volume {
                state.remove_replicas(*volume, ids);
            }
        });
        update.await?;
        Ok(replicas)
    }

    /// Frees an obsolete replica, unless one of its devices is missing.
    ///
    /// # Errors
    /// Fails if a device fails or the node state cannot be written.
    pub async fn free_replica(&self, segment: SegmentId, id: ReplicaId) -> Result<(), EngineError> {
        // The lock prevents a new replica of this segment from being opened meanwhile. The record is read under it,
        // because a shard move adds its destination to the replica's devices.
        let mut map = self.placement.lock().await;
        let volume = segment.volume;
        let state = self.metadata.state()?;
        let Some(replica) = state.segment_replicas(segment).iter().find(|replica| replica.id == id) else {
            return Ok(());
        };
        self.platform.on_all_cores(move |core| async move { core.close_replica(volume, id) }).await?;
        if !replica.devices.iter().all(|device| map.is_usable(device)) {
            return Ok(());
        }
        for device in &replica.devices {
            free_on_device(&self.platform, *device, Deletion::Segment(segment)).await?;
        }
        map.remove_replica(segment, replica.pool);
        let read_only =
            Vec::from_iter(replica.devices.iter().copied().filter(|device| map.is_read_only(*device)));
        let update = self.metadata.update(move |state| {
            state.remove_replicas(volume, &[id].into());
            // These devices still have the shards (PROTOCOL S35).
            for device in read_only {
                state.stale_segments.entry(device).or_default().insert((volume, segment.index));
            }
        });
        update.await?;
        tracing::info!(%volume, replica = %id, "freed obsolete replica");
        Ok(())
    }

    /// Returns the segments of which a pool has damaged shards, but no replica. A rollback of a device may have undone
    /// their deletion, but the node state may also have missed their creation (PROTOCOL S25).
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn revived_segments(&self) -> Result<BTreeSet<(SegmentId, PoolId)>, EngineError> {
        let map = self.placement.lock().await;
        let state = self.metadata.state()?;
        let revived = map.revived().map(|(segment, _, pool)| (segment, pool));
        Ok(revived.filter(|&(segment, pool)| state.replica_in(segment, pool).is_none()).collect())
    }

    /// Frees one of the [`Self::revived_segments`], unless it has got a replica in the pool since.
    ///
    /// # Errors
    /// Fails if a device fails.
    pub async fn free_revived(&self, segment: SegmentId, pool: PoolId) -> Result<(), EngineError> {
        // The lock keeps a new replica from taking over the shards meanwhile.
        let mut map = self.placement.lock().await;
        if self.metadata.state()?.replica_in(segment, pool).is_some() {
            return Ok(());
        }
        let copies = map.revived().filter(|&(other, _, owner)| other == segment && owner == pool);
        for (_, device, _) in Vec::from_iter(copies) {
            free_on_device(&self.platform, device, Deletion::Segment(segment)).await?;
            map.remove_segment_from_device(device, segment);
            tracing::info!(%segment, %device, "freed deleted replica that its device had brought back");
        }
        Ok(())
    }

    /// Closes the replicas of deleted volumes and replaces their metadata with tombstones for [`Self::free_deleted`].
    ///
    /// # Errors
    /// Fails if the node state cannot be written.
    pub async fn delete_volumes(&self, volumes: BTreeSet<VolumeId>) -> Result<(), EngineError> {
        // The lock keeps `create_shards` and shard moves from using a replica before its record is removed.
        let _map = self.placement.lock().await;
        let ids = volumes.clone();
        let close = self.platform.on_all_cores(|core| async move {
            for id in ids {
                core.close_replicas(id);
            }
        });
        close.await?;
        let update = self.metadata.update(move |state| {
            for id in volumes {
                state.delete_volume(id);
            }
        });
        Ok(update.await?)
    }

    /// Frees the space of deleted volumes on all attached devices.
    ///
    /// # Errors
    /// Fails if a device fails or the node state cannot be written.
    pub async fn free_deleted(&self) -> Result<(), EngineError> {
        for (volume, devices) in self.metadata.state()?.deleted.clone() {
            for device in devices {
                let map = self.placement.lock().await;
                if !map.is_usable(&device) {
                    continue;
                }
                let was_read_only = map.is_read_only(device);
                drop(map);
                // The volume gets no new placements until it is marked as freed, so the map need not stay locked.
                free_on_device(&self.platform, device, Deletion::Volume(volume)).await?;
                let mut map = self.placement.lock().await;
                if !map.is_usable(&device) {
                    continue;
                }
                // A read-only device has the shards again when it is next opened (PROTOCOL S35).
                if !was_read_only && !map.is_read_only(device) {
                    self.metadata.update(move |state| state.mark_freed(volume, device)).await?;
                }
                map.remove_volume(volume);
            }
        }
        Ok(())
    }
}
