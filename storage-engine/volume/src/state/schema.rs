//! Schema of the persistent node state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use ashlar_io::{DeviceId, Instance, NodeId, PoolId, PrimaryEpoch, ReplicaId, SegmentIndex, VolumeId};
use ashlar_store::{ExtentIndex, ShardIndex};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The only version of the schema that this code reads and writes.
pub(super) const SCHEMA_VERSION: u32 = 1;

/// All persistent metadata of a node. The maps have a default, because an empty one has no rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// Version of the schema.
    pub version: u32,
    /// Also stored in the superblocks of the node's devices.
    pub node: NodeId,
    /// Incremented with every persisted change.
    pub revision: u64,
    /// Pool IDs by configured name.
    #[serde(default)]
    pub pools: BTreeMap<String, PoolId>,
    /// Every device the node has ever used, by ID.
    #[serde(default)]
    pub devices: BTreeMap<DeviceId, DeviceState>,
    /// Pool name by path, for devices added through the API.
    #[serde(default)]
    pub added_devices: BTreeMap<PathBuf, String>,
    /// Pools that were created through the API, by name.
    #[serde(default)]
    pub added_pools: BTreeMap<String, PoolId>,
    /// Tombstones of deleted volumes, with the devices that still hold their data. Space is never freed without a
    /// tombstone (PROTOCOL R10).
    #[serde(default)]
    pub deleted: OrdMap<VolumeId, BTreeSet<DeviceId>>,
    /// Segments (volume ID and index) rebuilt on other devices of the pool, by missing device. They are deleted from a
    /// returning device before it is used (PROTOCOL R4).
    #[serde(default)]
    pub stale_segments: BTreeMap<DeviceId, BTreeSet<(VolumeId, SegmentIndex)>>,
    /// The steps of shard moves that read-only devices could not store. They are repeated whenever such a device is
    /// attached, until it has stored them (PROTOCOL S35).
    #[serde(default)]
    pub deferred_steps: BTreeMap<DeviceId, Vec<DeferredStep>>,
    /// The cluster that owns all volumes except those in `foreign_volumes`.
    pub cluster: Option<Uuid>,
    /// Cluster ID by volume, for volumes of clusters this node has left. They are kept in case the node rejoins, and
    /// never reported to another cluster.
    #[serde(default)]
    pub foreign_volumes: OrdMap<VolumeId, Uuid>,
    /// Local replicas of volumes, by volume and segment. Their in-sync status is kept by the control plane.
    #[serde(default)]
    pub replicas: OrdMap<VolumeId, Vec<Vec<ReplicaState>>>,
    /// The latest takeover of each volume.
    #[serde(default)]
    pub takeovers: OrdMap<VolumeId, TakeoverState>,
    /// The last observed control plane record of each volume, used to recover a restored control plane (PROTOCOL R10).
    #[serde(default)]
    pub volume_records: OrdMap<VolumeId, VolumeRecord>,
    /// The last observed control plane revision. Updating it makes a rollback of the state directory detectable even if
    /// none of this node's volumes changed.
    pub observed_revision: Option<(u64, u64)>,
    /// The nodes and pools of each cluster that this node has been in, serialized by the agent.
    #[serde(default)]
    pub rosters: OrdMap<Uuid, Arc<str>>,
    /// The state was restored from the devices and may lack the latest takeovers, until a control plane has seen it.
    pub is_restored: bool,
    /// Devices that the operator declared lost at the restore, until a control plane has seen the restored state.
    pub abandoned_devices: BTreeSet<DeviceId>,
    /// The failing drives whose drain was started automatically, which happens only once.
    pub evacuated_devices: BTreeSet<DeviceId>,
    /// Scrub progress of the volumes that this node has served or may serve as primary.
    #[serde(default)]
    pub scrubs: OrdMap<VolumeId, ScrubState>,
    /// The latest processes that have flushed each pool before they stopped, oldest first (PROTOCOL R3).
    #[serde(default)]
    pub flushed_by: BTreeMap<PoolId, Vec<Instance>>,
    /// How often each device has failed with a volatile cache. That is part of its cache ID (PROTOCOL R3).
    #[serde(default)]
    pub cache_failures: BTreeMap<DeviceId, u64>,
}

/// What a move does to one copy of a shard (PROTOCOL V4).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveStep {
    Activate,
    Retire,
    Delete,
}

/// The latest step for one copy of a shard on a read-only device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeferredStep {
    pub lane: u32,
    pub shard: (VolumeId, SegmentIndex, ShardIndex),
    pub step: MoveStep,
}

/// The latest takeover of a volume's local replicas (PROTOCOL R1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TakeoverState {
    pub epoch: PrimaryEpoch,
    pub node: NodeId,
}

/// Persistent state of a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeviceState {
    pub pool: PoolId,
    /// Last known path.
    pub path: PathBuf,
    /// Whether the device has a volatile write cache.
    pub is_volatile: bool,
    pub presence: Presence,
}

/// Availability of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Presence {
    /// In use when the state was last written.
    Present,
    /// Absent or unusable.
    Missing {
        /// Unix time at which the device went missing, in seconds.
        since_s: u64,
    },
    /// Declared lost. The data is rebuilt elsewhere, and the device's contents are never used again (PROTOCOL R4).
    Lost,
    /// Removed while empty. An operator can add the device again.
    Retired,
}

impl Presence {
    /// Returns whether the device has been removed from its pool.
    pub fn is_removed(self) -> bool {
        matches!(self, Self::Lost | Self::Retired)
    }
}

/// A copy of the control plane's description of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeRecord {
    /// Control plane incarnation and revision at which the description was observed.
    pub as_of: (u64, u64),
    /// The description, serialized by the agent.
    pub spec: Arc<str>,
}

/// Scrub progress of a volume. Times are Unix timestamps in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScrubState {
    /// Start time of the latest pass. A new volume counts as just scrubbed.
    pub started_s: Option<u64>,
    /// End time of the last completed pass.
    pub ended_s: Option<u64>,
    /// Segment and extent at which an unfinished pass resumes.
    pub position: Option<(SegmentIndex, ExtentIndex)>,
    /// Hours for which this node has served the volume while the unfinished pass was due.
    #[serde(default)]
    pub delay_h: u32,
}

/// A replica of a segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicaState {
    pub id: ReplicaId,
    pub pool: PoolId,
    /// Devices that may hold shards of this replica (PROTOCOL R4).
    pub devices: BTreeSet<DeviceId>,
    /// The volume whose replica in this pool the segment inherits from (SNAPSHOTS F2).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<VolumeId>,
}

impl State {
    /// Creates the empty state of a new node.
    pub fn new(node: NodeId) -> State {
        State {
            version: SCHEMA_VERSION,
            node,
            revision: 0,
            pools: BTreeMap::new(),
            devices: BTreeMap::new(),
            added_devices: BTreeMap::new(),
            added_pools: BTreeMap::new(),
            deleted: OrdMap::new(),
            stale_segments: BTreeMap::new(),
            deferred_steps: BTreeMap::new(),
            cluster: None,
            foreign_volumes: OrdMap::new(),
            replicas: OrdMap::new(),
            takeovers: OrdMap::new(),
            volume_records: OrdMap::new(),
            observed_revision: None,
            rosters: OrdMap::new(),
            is_restored: false,
            abandoned_devices: BTreeSet::new(),
            evacuated_devices: BTreeSet::new(),
            scrubs: OrdMap::new(),
            flushed_by: BTreeMap::new(),
            cache_failures: BTreeMap::new(),
        }
    }

    /// Changes the cache ID of a device, so that no later process takes it for proof that all writes were kept.
    pub(crate) fn record_cache_failure(&mut self, device: DeviceId) {
        let failures = self.cache_failures.entry(device).or_default();
        *failures = failures.wrapping_add(1);
    }
}
