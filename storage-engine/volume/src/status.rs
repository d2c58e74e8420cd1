//! Volume and device status, aggregated across cores for the API and metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, DriveInfo, Instant, PoolId, PrimaryEpoch, ReplicaId, SegmentIndex, VolumeId};
use ashlar_replication::Layout;
use ashlar_replication::scrub::{Position, ScrubStatus};
use ashlar_replication::status::{Counts, ReplicaState};
use ashlar_store::ShardId;
use ashlar_store::lane::IndexUsage;

use crate::data_core::{LaneStatus, OperationCounts};
use crate::devices::Devices;
use crate::error::EngineError;
use crate::moves::{MoveProgress, MoveTracker};
use crate::platform::Platform;
use crate::space::EXTENT_BYTES;
use crate::state::{MetadataStore, Presence, ScrubState, State};

/// Status of a volume's replicas in one pool, aggregated over all segments.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ReplicaStatus {
    /// Name of the pool on this node.
    pub pool: String,
    /// Number of in-sync segments.
    pub in_sync: u64,
    /// Number of resyncing segments.
    pub resyncing: u64,
    /// Number of offline segments.
    pub offline: u64,
    /// Bytes compared so far by the resync.
    pub done_bytes: u64,
    /// Total bytes the resync must compare.
    pub total_bytes: u64,
    /// Bytes compared per second.
    pub bytes_per_s: f64,
    /// Estimated seconds remaining, once a rate is available.
    pub eta_s: Option<f64>,
    /// Reason the replica went out of sync or failed to resync, if known.
    pub reason: Option<String>,
    /// Seconds since the replica went out of sync.
    pub degraded_s: Option<f64>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct VolumeStatus {
    pub name: String,
    pub id: String,
    /// Size in bytes.
    pub provisioned_bytes: u64,
    /// Bytes allocated per replica, counting only segments stored on this node.
    pub used_bytes: u64,
    pub primary_epoch: PrimaryEpoch,
    /// Desired number of replicas.
    pub replica_count: u64,
    /// Smallest number of in-sync replicas of any segment.
    pub replicas_in_sync: u64,
    /// Replica status, one entry per pool.
    pub replicas: Vec<ReplicaStatus>,
    /// Blocks that failed their checksum or could not be read, counted per replica.
    pub corrupted_blocks: u64,
    /// Corrupted blocks that were repaired from another replica.
    pub repaired_blocks: u64,
    /// Block reads for which no replica had valid data.
    pub lost_blocks: u64,
    /// Size of the blocks that are recorded as lost, including those in snapshots.
    pub lost_bytes: u64,
    /// Blocks copied by resyncs and rebuilds.
    pub copied_blocks: u64,
    pub scrub: ScrubProgress,
}

/// Whether a volume is being scrubbed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScrubStage {
    /// A pass is running.
    Running,
    /// A pass is unfinished but not running, because another volume is being scrubbed or scrubbing is disabled.
    Interrupted,
    /// The next pass is not due yet.
    Waiting,
}

/// Scrub progress of a volume. Counters reset when it is opened, and times are Unix timestamps in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubProgress {
    pub stage: ScrubStage,
    /// Byte offset reached by the current pass, or 0 if there is none.
    pub done_bytes: u64,
    /// Bytes read, summed over replicas.
    pub verified_bytes: u64,
    /// Blocks that failed verification, counted per replica.
    pub bad_blocks: u64,
    /// Blocks that were valid on several replicas, but differed between them.
    pub divergent_blocks: u64,
    /// Blocks for which no replica had valid data.
    pub lost_blocks: u64,
    /// Blocks that could not be read because the last replica failed.
    pub unread_blocks: u64,
    /// Start time of the latest pass.
    pub started_s: Option<u64>,
    /// End time of the last completed pass.
    pub ended_s: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Default)]
pub struct DeviceStatus {
    pub id: String,
    /// Current or last known path.
    pub path: String,
    /// Name of the pool on this node.
    pub pool: String,
    pub pool_id: PoolId,
    /// Bytes of extents that hold data.
    pub used_bytes: u64,
    /// Bytes of extents that are free.
    pub free_bytes: u64,
    /// Number of lanes, or 0 if the device is missing.
    pub lanes: u32,
    /// Progress of the shard moves off this device, if any are due or paused.
    pub moves: Option<MoveProgress>,
    /// Bytes that shard moves have copied off this device since start.
    pub moved_bytes: u64,
    /// Journal blocks written since start.
    pub journal_writes: u64,
    /// Reads and writes of other metadata since start.
    pub metadata_writes: u64,
    /// Bad copies of metadata that were found since start (PROTOCOL S33).
    pub bad_metadata_copies: u64,
    /// Writes to blocks without data since start, which went in parallel with their record (PROTOCOL S2).
    pub fresh_writes: u64,
    /// Writes since start that waited for their record.
    pub record_first_writes: u64,
    /// Writes since start that went through the write log.
    pub logged_writes: u64,
    /// Bytes in the write logs that wait for write-back.
    pub log_backlog_bytes: u64,
    /// The memory of the snapshot indexes of its lanes.
    pub index: IndexUsage,
    /// Latency and error counts by operation type, summed over all cores.
    pub operations: Vec<OperationCounts>,
    /// Unix time at which the device went missing, in seconds.
    pub missing_since_s: Option<u64>,
    /// Shards with blocks that are uncertain after a loss of metadata (PROTOCOL S22).
    pub damaged_shards: u64,
    /// The volumes of these shards.
    pub damaged_volumes: BTreeSet<VolumeId>,
    /// The latest report of the drive, if it is attached and gives any.
    pub drive: Option<DriveInfo>,
    /// Whether every overwrite is logged, because the device could tear a block (PROTOCOL S2).
    pub non_atomic_writes: bool,
    /// Whether some of them are not, because a lane has no room for its write log.
    pub lacks_write_log: bool,
    /// Whether the device has a volatile write cache. Unknown unless it is attached.
    pub is_volatile: Option<bool>,
    /// Blocks that could not be written since the device was attached (PROTOCOL S34).
    pub unwritable_blocks: u64,
    /// Why the device takes no writes, if it is attached read-only (PROTOCOL S35).
    pub read_only_cause: Option<String>,
    /// Reason the device or one of its lanes is unusable, if any.
    pub failure: Option<String>,
}

/// One core's status of a volume.
type CoreStatus = ashlar_replication::status::VolumeStatus;

/// What one core knows of a volume.
struct CoreReport {
    status: CoreStatus,
    /// The number of extents of each replica in the core's lanes.
    extents: BTreeMap<ReplicaId, u64>,
}

/// The control plane's description of a volume.
#[derive(Debug)]
pub struct DesiredVolume {
    pub id: VolumeId,
    pub name: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Geometry, if valid.
    pub layout: Option<Layout>,
    pub primary_epoch: PrimaryEpoch,
    /// Desired number of replicas.
    pub replica_count: u64,
    /// Size of the blocks that are recorded as lost.
    pub lost_bytes: u64,
    /// The replicas of all segments.
    pub replicas: Vec<DesiredReplica>,
}

/// The control plane's description of a replica.
#[derive(Debug)]
pub struct DesiredReplica {
    pub segment: SegmentIndex,
    pub id: ReplicaId,
    /// Display name of the pool.
    pub pool: String,
    /// Whether the replica is in the in-sync set.
    pub in_sync: bool,
}

/// Collects the status of volumes and devices from the data cores and the node state.
pub struct StatusReporter<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    devices: Rc<Devices<P>>,
    tracker: Rc<MoveTracker>,
}

impl<P: Platform> StatusReporter<P> {
    pub(crate) fn new(
        platform: P,
        metadata: MetadataStore,
        devices: Rc<Devices<P>>,
        tracker: Rc<MoveTracker>,
    ) -> Self {
        Self { platform, metadata, devices, tracker }
    }

    /// Combines `specs` with the live status from all cores.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn volume_statuses(&self, specs: &[DesiredVolume]) -> Result<Vec<VolumeStatus>, EngineError> {
        let ids = Vec::from_iter(specs.iter().map(|spec| spec.id));
        let cores = self.platform.on_all_cores(move |core| async move {
            let reports = core.map_ids(&ids, |id| {
                Some(CoreReport { status: core.volume(id)?.shards.status(), extents: core.extent_counts(id) })
            });
            reports.await
        });
        let cores = cores.await?;
        let state = self.metadata.state()?;
        let mut statuses = Vec::with_capacity(specs.len());
        for (index, spec) in specs.iter().enumerate() {
            let reports: Option<Vec<_>> = cores.iter().map(|reports| reports[index].as_ref()).collect();
            let scrub = state.scrubs.get(&spec.id).copied().unwrap_or_default();
            statuses.push(spec.status(&reports.unwrap_or_default(), scrub, self.platform.now()));
        }
        Ok(statuses)
    }

    /// Returns the allocated bytes of each open replica of `volumes` on this node.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn replica_usage(
        &self,
        volumes: Vec<VolumeId>,
    ) -> Result<BTreeMap<ReplicaId, u64>, EngineError> {
        let cores = self.platform.on_all_cores(move |core| async move {
            core.map_ids(&volumes, |volume| core.extent_counts(volume)).await
        });
        let cores = cores.await?;
        let mut bytes = BTreeMap::new();
        for (replica, extents) in cores.into_iter().flatten().flatten() {
            *bytes.entry(replica).or_default() += extents * EXTENT_BYTES;
        }
        Ok(bytes)
    }

    /// Returns the status of all attached and missing devices.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub async fn device_statuses(&self) -> Result<Vec<DeviceStatus>, EngineError> {
        let state = self.metadata.state()?;
        let now_s = self.platform.unix_time_s();
        let mut statuses = BTreeMap::new();
        for (&id, device) in state.devices.iter().filter(|(_, device)| !device.presence.is_removed()) {
            let mut status = DeviceStatus {
                id: id.to_string(),
                path: device.path.display().to_string(),
                pool: state.pool_name(device.pool),
                moves: self.tracker.due_or_paused(id),
                moved_bytes: self.tracker.copied_bytes(id),
                failure: self.devices.fault(id),
                pool_id: device.pool,
                ..DeviceStatus::default()
            };
            if let Some(attached) = self.devices.attached().get(&id) {
                status.drive = attached.drive.clone();
                status.non_atomic_writes = attached.tears_blocks;
                status.is_volatile = Some(attached.is_volatile);
                status.read_only_cause = attached.read_only.as_ref().map(ToString::to_string);
                if attached.read_only.is_none() {
                    status.unwritable_blocks = attached.unwritable_copies.len() as u64;
                }
            }
            if let Some(capacity) = self.devices.device_capacity(id) {
                status.free_bytes = capacity;
            } else {
                // A device that was just detached is not yet recorded as missing.
                let since_s =
                    if let Presence::Missing { since_s } = device.presence { since_s } else { now_s };
                status.missing_since_s = Some(since_s);
                status.failure = Some(match (status.failure, self.platform.resource_shortage()) {
                    (Some(fault), _) => format!("damaged: {fault}"),
                    (None, Some(shortage)) => format!("not opened while ashlard is {shortage}"),
                    (None, None) => match now_s.saturating_sub(since_s) / 60 {
                        0 => "missing".to_owned(),
                        minutes => format!("missing for {minutes} min"),
                    },
                });
            }
            statuses.insert(id, status);
        }
        // This runs every second, so each core is woken once for all devices.
        let lanes = self.platform.on_all_cores(|core| async move { core.lane_statuses() }).await?;
        let state = self.metadata.state()?;
        for lane in lanes.into_iter().flatten() {
            if let Some(status) = statuses.get_mut(&lane.device)
                && status.missing_since_s.is_none()
            {
                status.add_lane(lane, &state);
            }
        }
        Ok(statuses.into_values().collect())
    }
}

impl DeviceStatus {
    fn add_lane(&mut self, lane: LaneStatus, state: &State) {
        let LaneStatus { used_extents, counters, operations, failure, mut damage, .. } = lane;
        // A device that returns with older contents also has shards that were freed since, which nothing reads.
        let pool = self.pool_id;
        let is_in_use = |shard: &ShardId| {
            state.segment_replicas(shard.segment).iter().any(|replica| replica.pool == pool)
        };
        damage.shards.retain(is_in_use);
        let used_bytes = used_extents * EXTENT_BYTES;
        self.used_bytes += used_bytes;
        self.free_bytes = self.free_bytes.saturating_sub(used_bytes);
        self.lanes += 1;
        self.damaged_shards += damage.shards.len() as u64;
        self.damaged_volumes.extend(damage.shards.iter().map(|shard| shard.segment.volume));
        self.journal_writes += counters.journal_writes;
        self.metadata_writes += counters.metadata_writes;
        self.bad_metadata_copies += counters.bad_copies;
        self.fresh_writes += counters.fresh_writes;
        self.record_first_writes += counters.record_first_writes;
        self.logged_writes += counters.logged_writes;
        self.log_backlog_bytes += counters.log_blocks * BLOCK_BYTES as u64;
        self.lacks_write_log |= counters.is_unprotected;
        self.index += counters.index;
        self.unwritable_blocks += counters.unwritable_blocks;
        if failure.is_some() {
            self.failure = failure;
        }
        for counts in operations {
            match self.operations.iter_mut().find(|sum| sum.operation == counts.operation) {
                Some(sum) => {
                    sum.latency += counts.latency;
                    sum.bytes += counts.bytes;
                    sum.failed += counts.failed;
                }
                None => self.operations.push(counts),
            }
        }
    }
}

impl DesiredVolume {
    /// Counts the allocated extents, using the largest local replica of each segment and preferring in-sync ones.
    fn extents(&self, cores: &[&CoreReport]) -> u64 {
        let mut by_segment = BTreeMap::<SegmentIndex, (bool, u64)>::new();
        for replica in &self.replicas {
            let counts = cores.iter().filter_map(|core| core.extents.get(&replica.id).copied());
            if let Some(count) = counts.reduce(|sum, count| sum + count) {
                let best = by_segment.entry(replica.segment).or_default();
                *best = (replica.in_sync, count).max(*best);
            }
        }
        by_segment.into_values().map(|(_, count)| count).sum()
    }

    fn status(&self, cores: &[&CoreReport], saved_scrub: ScrubState, now: Instant) -> VolumeStatus {
        let statuses: Vec<_> = cores.iter().map(|core| &core.status).collect();
        let mut replicas: BTreeMap<&str, ReplicaStatus> = BTreeMap::new();
        let mut in_sync_counts: BTreeMap<SegmentIndex, u64> = BTreeMap::new();
        for replica in &self.replicas {
            let status = replicas
                .entry(&replica.pool)
                .or_insert_with(|| ReplicaStatus { pool: replica.pool.clone(), ..Default::default() });
            let segments = statuses.iter().filter_map(|core| {
                let position =
                    core.segments.binary_search_by_key(&replica.segment, |segment| segment.index).ok()?;
                core.segments.get(position)
            });
            let states: Vec<_> = segments.filter_map(|segment| segment.replicas.get(&replica.id)).collect();
            let is_leaving = states.iter().any(|state| matches!(state, ReplicaState::RemovalPending(_)));
            let in_sync = in_sync_counts.entry(replica.segment).or_default();
            if replica.in_sync && !is_leaving {
                status.in_sync += 1;
                *in_sync += 1;
            } else {
                status.add(&states, now);
            }
        }
        let counts = statuses.iter().fold(Counts::default(), |sum, core| sum + core.counts);
        let replicas: Vec<_> = replicas.into_values().collect();
        VolumeStatus {
            name: self.name.clone(),
            id: self.id.to_string(),
            provisioned_bytes: self.bytes,
            used_bytes: self.extents(cores) * EXTENT_BYTES,
            primary_epoch: self.primary_epoch,
            replica_count: self.replica_count,
            replicas_in_sync: in_sync_counts.into_values().min().unwrap_or(0),
            replicas,
            corrupted_blocks: counts.corrupted,
            repaired_blocks: counts.repaired,
            lost_blocks: counts.lost,
            lost_bytes: self.lost_bytes,
            copied_blocks: counts.copied,
            scrub: scrub(self, saved_scrub, &statuses),
        }
    }
}

/// Combines the scrub progress of all cores.
fn scrub(volume: &DesiredVolume, saved: ScrubState, statuses: &[&CoreStatus]) -> ScrubProgress {
    let sum = |count: fn(&ScrubStatus) -> u64| statuses.iter().map(|core| count(&core.scrub)).sum();
    let ScrubState { started_s, ended_s, position, .. } = saved;
    let running = statuses.iter().filter_map(|core| core.scrub.position).min();
    let saved = position.map(|(segment, extent)| Position { segment, extent });
    let (stage, position) = match (running, saved) {
        (Some(position), _) => (ScrubStage::Running, Some(position)),
        (None, Some(position)) => (ScrubStage::Interrupted, Some(position)),
        (None, None) => (ScrubStage::Waiting, None),
    };
    let done_bytes = match (volume.layout, position) {
        (Some(layout), Some(position)) => layout.offset(position.segment, position.extent),
        _ => 0,
    };
    ScrubProgress {
        stage,
        done_bytes,
        verified_bytes: sum(|scrub| scrub.verified_bytes),
        bad_blocks: sum(|scrub| scrub.bad_blocks),
        divergent_blocks: sum(|scrub| scrub.divergent_blocks),
        lost_blocks: sum(|scrub| scrub.lost_blocks),
        unread_blocks: sum(|scrub| scrub.unread_blocks),
        started_s,
        ended_s,
    }
}

impl ReplicaStatus {
    /// Accounts for one out-of-sync segment, given the replica's state on each core.
    fn add(&mut self, states: &[&ReplicaState], now: Instant) {
        let mut resyncing = false;
        for state in states {
            if let ReplicaState::Resyncing { progress, .. } = state {
                resyncing = true;
                self.done_bytes += progress.done_bytes;
                self.total_bytes += progress.total_bytes;
                self.bytes_per_s += progress.bytes_per_s;
                if let Some(eta) = progress.eta {
                    self.eta_s = Some(self.eta_s.unwrap_or(0.0).max(eta.as_secs_f64()));
                }
            }
            let Some(loss) = state.failure() else { continue };
            let ago_s = now.since(loss.detected_at).as_secs_f64();
            self.degraded_s = Some(self.degraded_s.unwrap_or(0.0).max(ago_s));
            if self.reason.is_none() {
                self.reason = Some(loss.reason.clone());
            }
        }
        if resyncing { self.resyncing += 1 } else { self.offline += 1 }
    }
}
