//! Volatile observations of nodes, which reach every member without entering the Raft log (CONTROL C16).
//!
//! Reports are advisory: they can be late or missing, so no safety rule may depend on one. Unknown fields are ignored
//! and missing ones take their default, so adding a field needs no feature level.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use ashlar_cipher::KeyId;
use ashlar_io::PrimaryEpoch;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::gray_failure::Measurements;
use crate::ids::{DeviceId, Instance, MemberId, NodeId, PoolId, ReplicaId, VolumeId};
use crate::rebuild::{RebuildOutlook, RebuildStart};
use crate::revision::{ReportsRevision, StateRevision};

/// Maximum time between two reports of a node. Large clusters do not send all unchanged ones.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The age at which a report is no longer used. Tolerates a few lost messages.
pub const STALE_AFTER: Duration = Duration::from_secs(5);

/// The time from which a sync in the state directory is slow. A failover waits for about five, so they double its
/// duration, and even a busy hard disk is faster.
pub const SLOW_SYNC_MS: u64 = 400;

/// The shortest delay of a periodic scrub that is reported. A day includes the quiet hours in which scrubs catch up.
pub const SCRUB_DELAY_H_MIN: u32 = 24;

/// Everything that one node observes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeReport {
    /// Sent in full with every report, so its size must not depend on the number of volumes.
    pub summary: NodeSummary,
    /// Only changed entries are sent, so those of idle volumes must not change. Default entries are omitted.
    pub volumes: OrdMap<VolumeId, VolumeReport>,
}

/// Observations about a node and its devices.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSummary {
    /// The reporting process.
    pub instance: Option<Instance>,
    /// The input to gray failure detection.
    pub measurements: Measurements,
    /// The version of `ashlard`.
    pub version: String,
    /// How far the system clock is ahead of the cluster time, or 0 if the difference is negligible.
    pub clock_offset_ms: i64,
    /// How long a sync in the state directory has typically taken lately, or `None` if that is not known yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state_disk_sync_ms: Option<u64>,
    /// The members that are unreachable, lagging or diverged, if this node is the leader.
    pub followers: BTreeMap<MemberId, FollowerStatus>,
    /// The future rebuilds, if this node is the leader.
    #[serde(skip_serializing_if = "RebuildOutlook::is_empty")]
    pub rebuild_outlook: RebuildOutlook,
    /// The attached and the missing devices.
    pub devices: BTreeMap<DeviceId, DeviceReport>,
    /// The pools whose unreserved space is in use.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub shared_space: BTreeMap<PoolId, SharedSpace>,
    /// The memory that the whole snapshot index would take, in percent of its limit.
    pub index_percent: u64,
    /// The resyncs and rebuilds of the degraded volumes whose primary is this node.
    pub resyncs: ResyncReport,
    /// The settings of periodic scrubs, unless they are disabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub_schedule: Option<ScrubSchedule>,
    /// The master keys.
    pub keyring: KeyringReport,
    /// Whether the transfer process of a backup directory has run without Landlock (BACKUP B13).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unconfined_transfers: bool,
    /// The latest attempt to read each backup target, by name (BACKUP B14).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub backup_targets: BTreeMap<String, TargetCheck>,
    /// The resource that the process has recently lacked, and the error that showed it (CONTROL C16).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource_shortage: Option<String>,
    /// Why hosts or API clients have recently been refused for lack of connections (NVME N27, CONTROL C77).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection_shortage: Option<String>,
    /// The addresses that do not work.
    #[serde(skip_serializing_if = "AddressReport::is_empty")]
    pub addresses: AddressReport,
    /// The nodes that are up, but whose reports do not arrive (CONTROL C16).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub silent_peers: BTreeSet<NodeId>,
    /// The current or recent time without a leader.
    #[serde(skip_serializing_if = "crate::state::is_default")]
    pub leader_gap: LeaderGap,
}

/// An attempt of a node to read a backup target.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetCheck {
    /// The state in which the node first saw the settings that it has used.
    pub revision: StateRevision,
    /// Names the target.
    pub error: Option<String>,
}

/// A time in which a member knew no leader (CONTROL C88).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderGap {
    /// Its length so far, or 0 if the member has long had a leader.
    pub seconds: u64,
    /// Whether it began with the start of the process.
    pub is_since_start: bool,
}

/// How often and how fast a node scrubs the volumes that it serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubSchedule {
    /// Hours between the starts of two passes over a volume. With 0, the node scrubs continuously.
    pub interval_h: u64,
    /// The limit for all volumes together.
    pub bytes_per_s: u64,
}

/// The network addresses that a node cannot use (CONTROL C52).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AddressReport {
    /// Its own listen addresses that no interface has had since it started.
    pub missing: BTreeSet<String>,
    /// Addresses of other members, which it reaches at another one.
    pub failed: BTreeSet<String>,
    /// Those of `failed` that answer again, but have not been stable for long enough.
    pub recovering: BTreeSet<String>,
}

impl AddressReport {
    fn is_empty(&self) -> bool {
        self.missing.is_empty() && self.failed.is_empty()
    }
}

/// The master keys of a node (ENCRYPTION E10, E12).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyringReport {
    /// The keys in the keyring file, in its order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub in_file: Vec<KeyId>,
    /// The keys that have vanished from the file, and that the node has until it restarts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub in_memory: Vec<KeyId>,
    /// Why the file cannot be used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The [`crate::encryption::EncryptionSettings::rewrap_revision`] whose volume records are on the node's devices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_rewrap: Option<StateRevision>,
}

impl KeyringReport {
    /// Returns whether the node can use a key.
    pub fn has(&self, key: KeyId) -> bool {
        self.in_file.contains(&key) || self.in_memory.contains(&key)
    }

    /// Explains why the file does not provide a key, unless it does.
    pub fn problem(&self, key: KeyId) -> Option<String> {
        if self.in_file.contains(&key) {
            return None;
        }
        Some(self.error.clone().unwrap_or_else(|| "it is not in the keyring file".to_owned()))
    }
}

/// The unreserved space of a pool, which thin volumes, snapshots and the trash share (CONTROL C33).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedSpace {
    /// The pool's capacity, less all reservations.
    pub limit_bytes: u64,
    /// Bytes of them that are allocated.
    pub used_bytes: u64,
    /// The part of `used_bytes` that is not provisioned yet, because primaries report their usage only now and then.
    pub unprovisioned_bytes: u64,
    /// The volume that has taken the most, of those whose hosts can need more. `None` if there is no such volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub largest: Option<Consumer>,
}

/// A volume, and the unreserved bytes that it has taken in a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Consumer {
    pub volume: VolumeId,
    pub bytes: u64,
}

/// The combined progress of resyncs and rebuilds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ResyncReport {
    /// Bytes that have yet to be compared or copied.
    pub remaining_bytes: u64,
    /// The sum of the average rates.
    pub bytes_per_s: u64,
    /// Seconds for which the oldest has been running.
    pub age_s: u64,
}

impl std::iter::Sum for ResyncReport {
    fn sum<I: Iterator<Item = Self>>(reports: I) -> Self {
        reports.fold(Self::default(), |sum, next| Self {
            remaining_bytes: sum.remaining_bytes.saturating_add(next.remaining_bytes),
            bytes_per_s: sum.bytes_per_s.saturating_add(next.bytes_per_s),
            age_s: sum.age_s.max(next.age_s),
        })
    }
}

/// Observations about a device.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeviceReport {
    /// Bytes of extents that hold data.
    pub used_bytes: u64,
    /// Bytes of free extents.
    pub free_bytes: u64,
    /// Why the device or one of its lanes is unusable.
    pub failure: Option<String>,
    /// The problems in the drive's SMART log, and the writes that it refuses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Whether any of them is a defect.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_failing: bool,
    /// Whether the device takes no writes (PROTOCOL S35).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_read_only: bool,
    /// Shards with blocks that are uncertain after a loss of metadata (PROTOCOL S22).
    pub damaged_shards: u64,
    /// The shard moves off the device, if any are due.
    pub moves: Option<MoveReport>,
    /// When the node gives up the device, if it is missing and still awaited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebuild_start: Option<RebuildStart>,
}

/// Progress of the shard moves off a device.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveReport {
    /// Bytes of the extents that have moved.
    pub done_bytes: u64,
    /// Estimate of the bytes that have yet to move.
    pub remaining_bytes: u64,
    /// Average rate since the start.
    pub bytes_per_s: u64,
    /// Why no move is possible at present.
    pub blocked: Option<String>,
}

/// One node's observations about a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeReport {
    /// The primary epoch in which this node has the volume open.
    pub open_epoch: Option<PrimaryEpoch>,
    /// Why this node cannot decrypt the open volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lock_cause: Option<String>,
    /// Problems of the open volume.
    #[serde(skip_serializing_if = "VolumeSymptoms::is_empty")]
    pub symptoms: VolumeSymptoms,
    /// The segments that were recently unwritten (PROTOCOL R21), as sorted ranges. Only a hint for scheduling.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unwritten: Vec<Range<u32>>,
    /// The slow pools for whose replicas the writes of the open volume have waited lately (CONTROL C19).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub delaying_pools: BTreeSet<PoolId>,
    /// The hosts whose path to this node drops data (NVME N18), by NQN.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub black_holes: BTreeMap<String, BlackHole>,
    /// The address of a second system that has recently been refused an exclusive attachment (CONTROL C89).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused_system: Option<IpAddr>,
    /// Hours for which the periodic scrub has been due on this node, from [`SCRUB_DELAY_H_MIN`] on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub_delay_h: Option<u32>,
    /// This node's pools in which the volume has damaged shards (PROTOCOL S22).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub damaged_pools: BTreeSet<PoolId>,
    /// This node's replicas of the volume that are stored on a missing device, wholly or in part.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub missing_replicas: BTreeSet<ReplicaId>,
}

/// The direction in which a host path drops large packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BlackHole {
    /// Writes stall.
    FromHost,
    /// Reads stall.
    ToHost,
}

/// What a primary observes to be wrong with an open volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeSymptoms {
    /// The volume no longer admits I/O on some core.
    pub is_suspended: bool,
    /// Pools whose replicas have been blocking I/O for several seconds.
    pub blocking: BTreeSet<PoolId>,
    /// Pools behind a full link that has recently held up I/O for as long.
    pub congested: BTreeSet<PoolId>,
    /// Why a replica in each of these pools failed.
    pub failures: BTreeMap<PoolId, String>,
    /// Pools with a running resync or rebuild.
    pub resyncing: BTreeSet<PoolId>,
    /// The segment and the cause of a recently failed request.
    pub error: Option<(u32, String)>,
    /// Some blocks have no valid replica. Their ranges are in the volume's record (CONTROL C43).
    pub has_lost_blocks: bool,
}

impl VolumeSymptoms {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Physical usage of a pool's attached devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PoolUsage {
    /// Bytes of extents that hold data.
    pub used_bytes: u64,
    /// Bytes of free extents.
    pub free_bytes: u64,
}

impl NodeReport {
    /// Changes a volume's entry. An unchanged entry stays shared with earlier clones, which keeps comparisons cheap.
    pub fn update_volume(&mut self, id: VolumeId, update: impl FnOnce(&mut VolumeReport)) {
        let mut volume = self.volumes.get(&id).cloned().unwrap_or_default();
        update(&mut volume);
        let volume = if volume == VolumeReport::default() { None } else { Some(volume) };
        if self.volumes.get(&id) != volume.as_ref() {
            self.set_volume(id, volume);
        }
    }

    /// Sets one field of the volumes in `values`, and resets it for all others.
    pub fn replace_field<T: Default + PartialEq>(
        &mut self,
        mut values: BTreeMap<VolumeId, T>,
        get: impl Fn(&VolumeReport) -> &T,
        set: impl Fn(&mut VolumeReport, T),
    ) {
        for (id, _) in self.volumes.iter().filter(|(_, volume)| *get(volume) != T::default()) {
            values.entry(*id).or_default();
        }
        for (id, value) in values {
            self.update_volume(id, |volume| set(volume, value));
        }
    }

    pub(crate) fn set_volume(&mut self, id: VolumeId, volume: Option<VolumeReport>) {
        match volume {
            Some(volume) => self.volumes.insert(id, volume),
            None => self.volumes.remove(&id),
        };
    }
}

/// The latest report of each node, as known to one member. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Reports {
    nodes: BTreeMap<NodeId, (Arc<NodeReport>, Duration)>,
    revision: ReportsRevision,
}

impl Reports {
    /// No reports, for plans that do not depend on them.
    pub const NONE: &Self = &Self { nodes: BTreeMap::new(), revision: ReportsRevision::ZERO };

    /// Returns a node's latest report and its age, even if it is stale. See also [`crate::ClusterView::report`].
    pub fn latest(&self, node: NodeId) -> Option<(&NodeReport, Duration)> {
        self.nodes.get(&node).map(|(report, age)| (&**report, *age))
    }

    /// Records a report that has just arrived.
    pub fn insert(&mut self, node: NodeId, report: NodeReport) {
        let is_unchanged = self.latest(node).is_some_and(|(before, age)| {
            age < STALE_AFTER
                && before.summary.instance == report.summary.instance
                && before.volumes == report.volumes
        });
        if !is_unchanged {
            self.revision.advance();
        }
        self.nodes.insert(node, (Arc::new(report), Duration::ZERO));
    }

    /// Discards what a node has reported about a volume, because it is known to be outdated.
    pub fn forget_volume(&mut self, node: NodeId, volume: VolumeId) {
        if let Some((report, _)) = self.nodes.get_mut(&node) {
            Arc::make_mut(report).set_volume(volume, None);
        }
    }

    /// Discards a node's report, because it may be outdated.
    pub fn forget_node(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// Returns a number that changes when a [`VolumeReport`] changes, or a report becomes stale or fresh.
    pub(crate) fn revision(&self) -> ReportsRevision {
        self.revision
    }

    /// Ages all reports, and drops those of removed nodes.
    pub(crate) fn advance(&mut self, elapsed: Duration, exists: impl Fn(NodeId) -> bool) {
        self.nodes.retain(|node, (_, age)| {
            if add_age(age, elapsed) {
                self.revision.advance();
            }
            *age < STALE_AFTER || exists(*node)
        });
    }

    /// Ages a report whose successor has arrived but cannot be applied. Ticks alone would keep it fresh for too long on
    /// a member that is short of CPU time and skips them.
    pub(crate) fn record_missed_update(&mut self, node: NodeId) {
        if let Some((_, age)) = self.nodes.get_mut(&node)
            && add_age(age, REPORT_INTERVAL)
        {
            self.revision.advance();
        }
    }
}

/// Returns whether the report has just become stale.
fn add_age(age: &mut Duration, elapsed: Duration) -> bool {
    let was_fresh = *age < STALE_AFTER;
    *age += elapsed;
    was_fresh && *age >= STALE_AFTER
}

/// The leader's view of another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerStatus {
    /// Number of log entries that the member is behind.
    pub lag_entries: u64,
    /// Whether there was two-way contact within the election timeout.
    pub is_reachable: bool,
    /// Whether the member's last compared state checksum differed from the leader's.
    pub diverged: bool,
}
