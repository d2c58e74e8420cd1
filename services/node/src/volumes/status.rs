//! Volume and device status, aggregated across cores for the API and metrics.

use std::collections::BTreeMap;

use ashlar_control_server::{DeviceInventory, PoolInventory};
use ashlar_reactor::Instant;
use ashlar_reactor::world::DiskCounts;
use ashlar_replication::Layout;
use ashlar_replication::scrub::{Position, ScrubStatus};
use ashlar_replication::status::{Counts, ReplicaState};

use super::core_state::{self, LaneStatus};
use super::engine::{Engine, EngineError};
use super::hotplug::now_s;
use crate::state::{DeviceState, InSync, Presence, ScrubState, State};

/// Health of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// Every replica is in sync.
    Healthy,
    /// A replica is resyncing.
    Resyncing,
    /// A replica is offline.
    Degraded,
    /// The volume is not open.
    Unavailable,
}

/// Status of a volume's replicas in one pool, aggregated over all segments.
#[derive(Debug, Clone, PartialEq)]
pub struct ReplicaStatus {
    /// Pool name.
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

/// Status of a volume.
#[derive(Debug, Clone, PartialEq)]
pub struct VolumeStatus {
    /// Volume name.
    pub name: String,
    /// Volume ID.
    pub id: String,
    /// Overall health.
    pub health: Health,
    /// Size in bytes.
    pub provisioned_bytes: u64,
    /// Bytes allocated per replica, counting only segments stored on this node.
    pub used_bytes: u64,
    /// Current primary epoch.
    pub primary_epoch: u32,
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
    /// Blocks for which one replica's data was selected after a crash (PROTOCOL S2).
    pub arbitrated_blocks: u64,
    /// Blocks copied by resyncs and rebuilds.
    pub copied_blocks: u64,
    /// Scrub progress.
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
    /// Whether a pass is running.
    pub stage: ScrubStage,
    /// Byte offset reached by the current pass, or 0 if there is none.
    pub done_bytes: u64,
    /// Bytes read, summed over replicas.
    pub verified_bytes: u64,
    /// Blocks that failed verification, counted per replica.
    pub bad_blocks: u64,
    /// Blocks for which no replica had valid data.
    pub lost_blocks: u64,
    /// Blocks that could not be read because the last replica failed.
    pub unread_blocks: u64,
    /// Start time of the latest pass.
    pub started_s: Option<u64>,
    /// End time of the last completed pass.
    pub ended_s: Option<u64>,
}

/// Status of a device.
#[derive(Debug, Clone, PartialEq)]
pub struct DeviceStatus {
    /// Device ID.
    pub id: String,
    /// Current or last known path.
    pub path: String,
    /// Pool name.
    pub pool: String,
    /// Pool ID.
    pub pool_id: uuid::Uuid,
    /// Bytes of extents that hold data.
    pub used_bytes: u64,
    /// Bytes of extents that are free.
    pub free_bytes: u64,
    /// Journal blocks written since start.
    pub journal_writes: u64,
    /// Reads and writes of other metadata since start.
    pub metadata_writes: u64,
    /// Latency and error counts by operation type, summed over all cores.
    pub operations: Vec<DiskCounts>,
    /// Unix time at which the device went missing, in seconds.
    pub missing_since_s: Option<u64>,
    /// Reason the device or one of its lanes is unusable, if any.
    pub failure: Option<String>,
}

/// Extent size in bytes.
const EXTENT_BYTES: u64 = ashlar_store::EXTENT_BLOCKS as u64 * ashlar_io::BLOCK_BYTES as u64;

/// One core's status of each volume, by volume ID.
type CoreStatuses = BTreeMap<uuid::Uuid, core_state::CoreVolumeStatus>;

/// The persisted configuration of a standalone or cluster volume.
pub(super) struct VolumeSpec {
    pub(super) id: uuid::Uuid,
    pub(super) name: String,
    pub(super) bytes: u64,
    pub(super) layout: Option<Layout>,
    pub(super) primary_epoch: u32,
    pub(super) replica_count: u64,
    pub(super) replicas: Vec<ReplicaSpec>,
    pub(super) scrub: ScrubState,
}

/// A replica of a segment, and whether it is in sync.
pub(super) struct ReplicaSpec {
    pub(super) segment: u32,
    pub(super) id: uuid::Uuid,
    /// Display name of the pool.
    pub(super) pool: String,
    pub(super) in_sync: bool,
}

impl Engine {
    /// Returns the status of all standalone volumes.
    ///
    /// # Errors
    /// Fails if the metadata store has stopped or a core is unreachable.
    pub async fn volumes(&self) -> Result<Vec<VolumeStatus>, EngineError> {
        let state = self.metadata.state()?;
        if state.volumes.is_empty() {
            // Skip querying the cores, which would needlessly collect the status of all cluster volumes.
            return Ok(Vec::new());
        }
        let core_statuses = self.core_statuses().await?;
        Ok(state.volumes.keys().filter_map(|id| volume(&state, *id, &core_statuses)).collect())
    }

    /// Collects volume status from every core.
    pub(super) async fn core_statuses(&self) -> Result<Vec<CoreStatuses>, EngineError> {
        let mut core_statuses = Vec::new();
        for core in self.cores.ids() {
            core_statuses.push(self.cores.run_on(core, core_state::statuses).await?);
        }
        Ok(core_statuses)
    }

    /// Returns the node ID, pools and devices to register with the control plane.
    ///
    /// # Errors
    /// Fails if a core is unreachable.
    pub async fn inventory(
        &self,
    ) -> Result<(uuid::Uuid, Vec<PoolInventory>, Vec<DeviceInventory>), EngineError> {
        let devices = self.device_statuses().await?;
        let (mut pools, mut found) = (Vec::new(), Vec::new());
        for (name, &id) in self.pools() {
            let pool_devices = devices.iter().filter(|device| device.pool == name.as_str());
            let (name, class) = (name.to_string(), self.class(name));
            pools.push(PoolInventory { id, name, class, is_volatile: self.volatile });
            found.extend(pool_devices.filter_map(|device| {
                Some(DeviceInventory {
                    id: device.id.parse().ok()?,
                    pool: id,
                    path: device.path.clone(),
                    is_missing: device.missing_since_s.is_some(),
                    bytes: device.used_bytes + device.free_bytes,
                })
            }));
        }
        Ok((self.metadata.state()?.node, pools, found))
    }

    /// Returns the status of all attached and missing devices.
    ///
    /// # Errors
    /// Fails if a core is unreachable.
    pub async fn device_statuses(&self) -> Result<Vec<DeviceStatus>, EngineError> {
        let state = self.metadata.state()?;
        let mut lanes: Vec<LaneStatus> = Vec::new();
        for core in self.cores.ids() {
            lanes.extend(self.cores.run_on(core, || async { core_state::lanes() }).await?);
        }
        let faults = self.faults();
        let status = |device: &super::device_discovery::Device| {
            let id = device.superblock.device.0;
            let device_lanes = || lanes.iter().filter(|lane| lane.lane.0 == id);
            let layout = device.superblock.layout;
            // Lanes share free slabs, so capacity is computed for the whole device.
            let extents = if device_lanes().next().is_some() {
                u64::from(layout.slabs()) * u64::from(layout.extents_per_slab())
            } else {
                0
            };
            let used = device_lanes().map(|lane| lane.space.used).sum::<u64>();
            DeviceStatus {
                id: id.to_string(),
                path: device.path.display().to_string(),
                pool: pool_name(&state, device.superblock.pool),
                pool_id: device.superblock.pool,
                used_bytes: used * EXTENT_BYTES,
                free_bytes: extents.saturating_sub(used) * EXTENT_BYTES,
                journal_writes: device_lanes().map(|lane| lane.counters.journal_writes).sum(),
                metadata_writes: device_lanes().map(|lane| lane.counters.metadata_writes).sum(),
                operations: operations(device_lanes().map(|lane| &lane.operations)),
                missing_since_s: None,
                failure: device_lanes()
                    .find_map(|lane| lane.stopped.clone())
                    .or_else(|| faults.get(&id).cloned()),
            }
        };
        let used = self.devices();
        let now_s = now_s();
        let missing = |(id, device): (&uuid::Uuid, &DeviceState)| {
            let since_s = match device.presence {
                Presence::Missing { since_s } => since_s,
                // Just detached, and not yet recorded as missing.
                Presence::Present => now_s,
                Presence::Lost | Presence::Retired => return None,
            };
            (!used.contains_key(id)).then(|| DeviceStatus {
                id: id.to_string(),
                path: device.path.display().to_string(),
                pool: pool_name(&state, device.pool),
                pool_id: device.pool,
                used_bytes: 0,
                free_bytes: 0,
                journal_writes: 0,
                metadata_writes: 0,
                operations: Vec::new(),
                missing_since_s: Some(since_s),
                failure: Some(match faults.get(id) {
                    Some(fault) => format!("damaged: {fault}"),
                    None => format!("missing for {} min", now_s.saturating_sub(since_s) / 60),
                }),
            })
        };
        Ok(used.values().map(status).chain(state.devices.iter().filter_map(missing)).collect())
    }
}

/// Sums the I/O counters of a device's lanes by operation type.
fn operations<'a>(lanes: impl Iterator<Item = &'a Vec<DiskCounts>>) -> Vec<DiskCounts> {
    let mut sums: Vec<DiskCounts> = Vec::new();
    for counts in lanes.flatten() {
        match sums.iter_mut().find(|sum| sum.operation == counts.operation) {
            Some(sum) => {
                sum.latency += counts.latency;
                sum.failed += counts.failed;
            }
            None => sums.push(*counts),
        }
    }
    sums
}

pub(super) fn pool_name(state: &State, id: uuid::Uuid) -> String {
    let name = state.pools.iter().find(|(_, pool)| **pool == id).map(|(name, _)| name.clone());
    name.unwrap_or_else(|| id.to_string())
}

/// Returns the status of a standalone volume.
fn volume(state: &State, id: uuid::Uuid, core_statuses: &[CoreStatuses]) -> Option<VolumeStatus> {
    let volume = state.volumes.get(&id)?;
    let is_open = core_statuses.iter().any(|core_statuses| core_statuses.contains_key(&id));
    let missing = |device: &uuid::Uuid| {
        state.devices.get(device).is_some_and(|device| device.presence != Presence::Present)
    };
    let replicas = (0_u32..).zip(&volume.segments).flat_map(|(segment, segment_state)| {
        segment_state.replicas.iter().map(move |replica| ReplicaSpec {
            segment,
            id: replica.id,
            pool: pool_name(state, replica.pool),
            // A closed volume's in-sync set does not reflect missing devices yet.
            in_sync: replica.in_sync == InSync::Yes && (is_open || !replica.devices.iter().any(missing)),
        })
    });
    let spec = VolumeSpec {
        id,
        name: volume.name.clone(),
        bytes: volume.bytes,
        layout: Layout::new(volume.bytes, volume.segment_bytes, volume.shards).ok(),
        primary_epoch: volume.primary_epoch,
        replica_count: volume
            .segments
            .iter()
            .map(|segment_state| segment_state.replicas.len() as u64)
            .max()
            .unwrap_or(0),
        replicas: replicas.collect(),
        scrub: volume.scrub,
    };
    Some(spec.status(core_statuses))
}

impl VolumeSpec {
    /// Combines the persisted configuration with the live status from all cores.
    pub(super) fn status(&self, core_statuses: &[CoreStatuses]) -> VolumeStatus {
        let core_statuses: Vec<_> =
            core_statuses.iter().filter_map(|core_statuses| core_statuses.get(&self.id)).collect();
        let statuses: Vec<_> = core_statuses.iter().map(|core_statuses| &core_statuses.status).collect();
        let mut replicas: BTreeMap<&str, ReplicaStatus> = BTreeMap::new();
        let mut in_sync_counts: BTreeMap<u32, u64> = BTreeMap::new();
        let now = ashlar_reactor::clock::read();
        for replica in &self.replicas {
            let status =
                replicas.entry(&replica.pool).or_insert_with(|| ReplicaStatus::new(replica.pool.clone()));
            let segments = statuses.iter().flat_map(|core| &core.segments);
            let states: Vec<_> = segments
                .filter(|segment| segment.index == replica.segment)
                .filter_map(|segment| segment.replicas.get(&ashlar_replication::ReplicaId(replica.id)))
                .collect();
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
        let health = match () {
            () if statuses.is_empty() => Health::Unavailable,
            () if replicas.iter().any(|replica| replica.offline > 0) => Health::Degraded,
            () if replicas.iter().any(|replica| replica.resyncing > 0) => Health::Resyncing,
            () => Health::Healthy,
        };
        VolumeStatus {
            name: self.name.clone(),
            id: self.id.to_string(),
            health,
            provisioned_bytes: self.bytes,
            used_bytes: core_statuses.iter().map(|core_statuses| core_statuses.extents).sum::<u64>()
                * EXTENT_BYTES,
            primary_epoch: self.primary_epoch,
            replica_count: self.replica_count,
            replicas_in_sync: in_sync_counts.into_values().min().unwrap_or(0),
            replicas,
            corrupted_blocks: counts.corrupted,
            repaired_blocks: counts.repaired,
            lost_blocks: counts.lost,
            arbitrated_blocks: counts.arbitrated,
            copied_blocks: counts.copied,
            scrub: scrub(self, &statuses),
        }
    }
}

/// Combines the scrub progress of all cores.
fn scrub(volume: &VolumeSpec, statuses: &[&ashlar_replication::status::VolumeStatus]) -> ScrubProgress {
    let sum = |count: fn(&ScrubStatus) -> u64| statuses.iter().map(|core| count(&core.scrub)).sum();
    let ScrubState { started_s, ended_s, position } = volume.scrub;
    let running = statuses.iter().filter_map(|core| core.scrub.position).min();
    let saved = position.map(|(segment, extent)| Position { segment, extent });
    let (stage, position) = match (running, saved) {
        (Some(position), _) => (ScrubStage::Running, Some(position)),
        (None, Some(position)) => (ScrubStage::Interrupted, Some(position)),
        (None, None) => (ScrubStage::Waiting, None),
    };
    let offset = volume
        .layout
        .zip(position)
        .map(|(layout, position)| layout.offset(position.segment, position.extent));
    ScrubProgress {
        stage,
        done_bytes: offset.unwrap_or(0),
        verified_bytes: sum(|scrub| scrub.verified_bytes),
        bad_blocks: sum(|scrub| scrub.bad_blocks),
        lost_blocks: sum(|scrub| scrub.lost_blocks),
        unread_blocks: sum(|scrub| scrub.unread_blocks),
        started_s,
        ended_s,
    }
}

impl ReplicaStatus {
    fn new(pool: String) -> Self {
        Self {
            pool,
            in_sync: 0,
            resyncing: 0,
            offline: 0,
            done_bytes: 0,
            total_bytes: 0,
            bytes_per_s: 0.0,
            eta_s: None,
            reason: None,
            degraded_s: None,
        }
    }

    /// Accounts for one out-of-sync segment, given the replica's state on each core.
    fn add(&mut self, states: &[&ReplicaState], now: Instant) {
        let mut resyncing = false;
        for state in states {
            match state {
                ReplicaState::Resyncing { progress, .. } => {
                    resyncing = true;
                    self.done_bytes += progress.done_bytes;
                    self.total_bytes += progress.total_bytes;
                    self.bytes_per_s += progress.bytes_per_s;
                    let eta_s = progress.eta.map(|eta| eta.as_secs_f64());
                    self.eta_s = match (self.eta_s, eta_s) {
                        (Some(a), Some(b)) => Some(a.max(b)),
                        (a, b) => a.or(b),
                    };
                }
                ReplicaState::OutOfSync(_) | ReplicaState::RemovalPending(_) | ReplicaState::InSync => {}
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
