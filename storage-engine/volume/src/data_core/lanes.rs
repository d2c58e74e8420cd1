//! A data core's lanes and the shard replicas stored in them.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{DeviceId, DiskError, DiskErrorKind, DiskOperation, ReplicaId, VolumeId, World};
use ashlar_replication::{Layout, LocalPeer, MembershipError, PeerError, RemovalReason};
use ashlar_store::lane::{
    DamageReport, JournalPosition, Lane, LaneConfig, LaneCounters, LaneLocation, Occupancy, OpenError,
    ShardStage, SlabMap, SpaceLimit,
};
use ashlar_store::qos::BackgroundShare;
use ashlar_store::{SegmentId, ShardId};
use futures_util::future::join_all;

use super::io_gate::GateState;
use super::open_volume::Eviction;
use super::platform::OperationCounts;
use super::state::{CoreCalls, CoreError, DataCore};
use crate::ids::LaneId;
use crate::task::until;

/// Timeout of a device health probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// The probe timeout is split into this many waits. A process stall or system suspend then uses up only one of them and
/// does not fail a healthy device.
const PROBE_STEPS: u32 = 4;

/// Why a health probe has not succeeded. An error sorts first, because it is conclusive.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum ProbeFailure {
    #[error("{0}")]
    Error(String),
    #[error("device did not respond within {} s", PROBE_TIMEOUT.as_secs())]
    TimedOut,
}

/// One lane's copy of a shard.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardSize {
    pub(crate) shard: ShardId,
    pub(crate) lane: LaneId,
    pub(crate) extents: u64,
    /// See [`Lane::excess_extents`].
    pub(crate) excess_extents: u64,
}

/// One lane's part of the status of its device.
pub(crate) struct LaneStatus {
    pub(crate) device: DeviceId,
    pub(crate) used_extents: u64,
    pub(crate) counters: LaneCounters,
    pub(crate) operations: Vec<OperationCounts>,
    /// Why the lane has stopped, if it has.
    pub(crate) failure: Option<String>,
    pub(crate) damage: DamageReport,
}

/// The shards to delete from a device.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Deletion {
    Volume(VolumeId),
    Segment(SegmentId),
}

impl Deletion {
    fn includes(self, segment: SegmentId) -> bool {
        match self {
            Self::Volume(volume) => segment.volume == volume,
            Self::Segment(deleted) => segment == deleted,
        }
    }
}

impl<C: CoreCalls> DataCore<C> {
    /// Opens a lane and returns the shards that it holds.
    ///
    /// # Errors
    /// Fails if the lane is corrupt or the device fails.
    pub async fn open_lane(
        &self,
        device: C::Device,
        location: LaneLocation,
        slabs: Arc<SlabMap>,
        config: LaneConfig,
    ) -> Result<Vec<(ShardId, ShardStage)>, OpenError> {
        let disk = self.platform.open_disk(&device).map_err(|error| {
            OpenError::Disk(DiskError {
                operation: DiskOperation::Read,
                block: 0,
                kind: DiskErrorKind::Other,
                cause: error.to_string(),
            })
        })?;
        let lane = self.platform.open_lane(disk, location, slabs, config).await?;
        let shards = lane.shards().into_values().filter_map(|id| Some((id, lane.stage(id)?))).collect();
        lane.set_expects_space(true);
        self.lanes.borrow_mut().insert(LaneId::new(location.device, location.lane), lane);
        if self.stopped.is_canceled() {
            self.close_lanes().await;
        }
        Ok(shards)
    }

    /// Closes the lanes concurrently, because each waits for its next tick and for its device.
    pub(super) async fn close_lanes(&self) {
        let closing = self.lanes.take().into_iter().map(async |(LaneId { device, index }, lane)| {
            if let Err(error) = lane.close().await {
                tracing::warn!(%device, lane = index.0, %error, "failed to close lane cleanly");
            }
        });
        join_all(closing).await;
    }

    /// Flushes all lanes, and returns the devices on which that has failed.
    pub(crate) async fn flush_lanes(&self) -> Vec<DeviceId> {
        let lanes = self.lanes.borrow().clone();
        let flushes = lanes.iter().map(async |(id, lane)| lane.flush().await.is_err().then_some(id.device));
        join_all(flushes).await.into_iter().flatten().collect()
    }

    pub(crate) fn lanes_of(&self, device: DeviceId) -> Vec<Lane<C::World>> {
        self.lanes.borrow().range(LaneId::all_on(device)).map(|(_, lane)| lane.clone()).collect()
    }

    pub(crate) fn lane_statuses(&self) -> Vec<LaneStatus> {
        let mut statuses = Vec::new();
        for (id, lane) in self.lanes.borrow().iter() {
            statuses.push(LaneStatus {
                device: id.device,
                used_extents: lane.space().used,
                counters: lane.counters(),
                operations: self.platform.disk_counts(lane.disk()),
                failure: lane.stopped().map(|error| error.to_string()),
                damage: lane.damage(),
            });
        }
        statuses
    }

    pub(crate) fn occupancy(&self) -> Vec<(LaneId, Occupancy)> {
        self.lanes.borrow().iter().map(|(id, lane)| (*id, lane.occupancy())).collect()
    }

    pub(crate) fn journal_positions(&self) -> Vec<(LaneId, JournalPosition)> {
        self.lanes.borrow().iter().map(|(id, lane)| (*id, lane.position())).collect()
    }

    /// Returns the damage of each lane. One that may have lost whole shards first gets the `segments` of its device.
    pub(crate) fn damage(
        &self,
        segments: &BTreeMap<DeviceId, Vec<SegmentId>>,
    ) -> Vec<(LaneId, DamageReport)> {
        let mut reports = Vec::new();
        for (id, lane) in self.lanes.borrow().iter() {
            if let Some(segments) = segments.get(&id.device) {
                lane.set_incomplete_segments(segments.iter().copied());
            }
            reports.push((*id, lane.damage()));
        }
        reports
    }

    pub(crate) fn size_changes(&self) -> Vec<(LaneId, u64)> {
        self.lanes.borrow().iter().map(|(id, lane)| (*id, lane.size_changes())).collect()
    }

    pub(crate) async fn shard_sizes(&self) -> Vec<ShardSize> {
        let lanes = self.lanes.borrow().clone();
        let mut sizes = Vec::new();
        for (id, lane) in lanes {
            sizes.extend(lane.shards().into_iter().map(|(slot, shard)| ShardSize {
                shard,
                lane: id,
                extents: lane.extent_count(slot),
                excess_extents: lane.excess_extents(slot),
            }));
            self.world().yield_now().await;
        }
        sizes
    }

    /// Returns the device and the stage of each copy of a shard in this core's lanes.
    pub fn shard_stages(&self, shard: ShardId) -> Vec<(DeviceId, ShardStage)> {
        self.lanes.borrow().iter().filter_map(|(id, lane)| Some((id.device, lane.stage(shard)?))).collect()
    }

    /// Sets the devices on which no move will free space (PROTOCOL V5).
    pub(crate) fn set_exhausted(&self, devices: &BTreeSet<DeviceId>) {
        for (id, lane) in self.lanes.borrow().iter() {
            lane.set_expects_space(!devices.contains(&id.device));
        }
    }

    /// Sets the limit of each device's pool (SNAPSHOTS F9).
    pub(crate) fn set_space_limits(&self, limits: &BTreeMap<DeviceId, SpaceLimit>) {
        for (id, lane) in self.lanes.borrow().iter() {
            lane.set_space_limit(limits.get(&id.device).cloned());
        }
    }

    pub(crate) fn set_background_share(&self, share: BackgroundShare) {
        self.network.set_share(share);
        for lane in self.lanes.borrow().values() {
            lane.throttle().set_share(share);
        }
    }

    /// Returns the bytes that each lane's snapshot index would take without a limit.
    pub(crate) fn index_sizes(&self) -> Vec<(LaneId, u64)> {
        self.lanes.borrow().iter().map(|(id, lane)| (*id, lane.index_usage().full_bytes)).collect()
    }

    pub(crate) fn resize_caches(
        &self,
        pages: &BTreeMap<LaneId, usize>,
        index_bytes: &BTreeMap<LaneId, usize>,
    ) {
        for (id, lane) in self.lanes.borrow().iter() {
            if let Some(pages) = pages.get(id) {
                lane.set_cache_pages(*pages);
            }
            if let Some(bytes) = index_bytes.get(id) {
                lane.set_index_bytes(*bytes);
            }
        }
    }

    /// Probes a device through this core's lanes. Returns `None` if it works.
    pub(crate) async fn probe(&self, device: DeviceId) -> Option<ProbeFailure> {
        let lanes = self.lanes_of(device);
        if let Some(stopped) = lanes.iter().find_map(Lane::any_stopped) {
            return Some(ProbeFailure::Error(stopped.to_string()));
        }
        let mut probe = pin!(lanes.first()?.probe());
        for _ in 0..PROBE_STEPS {
            if let Some(result) = until(self.world().sleep(PROBE_TIMEOUT / PROBE_STEPS), &mut probe).await {
                return result.err().map(|error| ProbeFailure::Error(error.to_string()));
            }
        }
        Some(ProbeFailure::TimedOut)
    }

    /// Returns the bytes that this core has read from and written to a device since it was attached.
    pub(crate) fn transferred_bytes(&self, device: DeviceId) -> u64 {
        let lanes = self.lanes_of(device);
        lanes.iter().flat_map(|lane| self.platform.disk_counts(lane.disk())).map(|counts| counts.bytes).sum()
    }

    /// Drops the stopped lanes of a device. Its replicas are evicted in the background, because that needs a quorum.
    pub(crate) fn detach_device(&self, device: DeviceId, reason: &str) {
        self.lanes.borrow_mut().retain(|lane, _| lane.device != device);
        if let Ok(server) = self.server() {
            server.remove_device(device);
        }
        for gate in self.gates.borrow().values() {
            let Some(volume) = gate.volume() else { continue };
            let mut evictions = BTreeMap::new();
            volume.for_each_local(|(segment, replica, shard), peer| {
                if peer.device() == device {
                    let reason = RemovalReason::Failed(reason.to_owned());
                    let new = || Eviction { segment, replica, shards: Vec::new(), reason };
                    evictions.entry((segment, replica)).or_insert_with(new).shards.push(shard);
                }
            });
            let gate = Rc::clone(gate);
            volume.spawn(async move |volume| {
                let evicted = volume.evict(evictions.into_values().collect()).await;
                if !matches!(evicted, Ok(()) | Err(MembershipError::NotPrimary { .. })) {
                    // Requests on a hung device may never drain, so closing the volume does not wait for them. They
                    // keep the device locked, and the volume cannot be reopened without it.
                    if let Some(suspended) = gate.set_state(GateState::Suspended) {
                        volume.world.spawn(suspended.drain());
                    }
                }
            });
        }
    }

    /// Opens shard replicas and registers them with the replica server.
    pub(crate) async fn open_replicas(
        &self,
        layout: Layout,
        shards: Vec<(ReplicaId, ShardId, LaneId)>,
    ) -> Result<(), CoreError> {
        let server = self.server()?;
        for (replica, shard, lane) in shards {
            let Some(lane) = self.lanes.borrow().get(&lane).cloned() else { continue };
            if server.contains(replica, shard) {
                continue;
            }
            match LocalPeer::open(self.world().clone(), lane.clone(), shard).await {
                Ok(peer) => {
                    lane.limit_damaged_extents(shard, layout.shard_extents(shard));
                    server.register(replica, shard, Rc::new(peer));
                }
                // One failed device must not make the node's other replicas unavailable.
                Err(_) if lane.stopped().is_some() => {}
                Err(cause) => return Err(CoreError::Replica(replica, shard, cause)),
            }
        }
        Ok(())
    }

    /// Returns the number of extents that each replica of a volume has in this core's lanes.
    pub fn extent_counts(&self, volume: VolumeId) -> BTreeMap<ReplicaId, u64> {
        self.server().map(|server| server.extent_counts(volume)).unwrap_or_default()
    }

    /// Stops serving one replica of a volume.
    pub(crate) fn close_replica(&self, volume: VolumeId, replica: ReplicaId) {
        if let Ok(server) = self.server() {
            server.remove_replica(volume, replica);
        }
    }

    /// Stops serving all replicas of a deleted volume.
    pub(crate) fn close_replicas(&self, volume: VolumeId) {
        if let Ok(server) = self.server() {
            server.remove_volume(volume);
        }
    }

    /// Deletes shards from this core's lanes on a device.
    pub(crate) async fn free(&self, device: DeviceId, deletion: Deletion) -> Result<(), PeerError> {
        for lane in self.lanes_of(device) {
            lane.forget_incomplete_segments(|segment| deletion.includes(segment));
            for shard in lane.shards().into_values().filter(|shard| deletion.includes(shard.segment)) {
                lane.delete_shard(shard)
                    .await
                    .map_err(|error| PeerError::Stopped { cause: error.to_string() })?;
            }
        }
        // Shutdown removes the lanes, which must not be mistaken for success.
        if self.stopped.is_canceled() { Err(PeerError::Detached) } else { Ok(()) }
    }
}
