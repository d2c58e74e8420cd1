//! The events that the cluster records, and their descriptions.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::health::{ConditionKey, IncidentNotice};
use crate::hosts::ANY_HOST;
use crate::ids::{DeviceId, SeriesId, VolumeId};
use crate::integrity::IntegrityEvent;
use crate::nodes::SchedulingState;
use crate::revision::StateRevision;
use crate::size::Size;
use crate::snapshots::AbortCause;
use crate::trash::PurgeCause;
use crate::volumes::Volume;

/// Number of events retained (about 2 MB).
pub const EVENTS_MAX: usize = 10_000;

/// An entry in the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// The state revision after the event. Events from one command share a revision.
    pub revision: StateRevision,
    /// Timestamp in milliseconds since the Unix epoch.
    pub timestamp_ms: u64,
    /// The event type and details.
    pub kind: EventKind,
}

/// A volume's ID and its name at the time of an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeRef {
    pub id: VolumeId,
    pub name: String,
}

impl VolumeRef {
    pub(crate) fn new(id: VolumeId, volume: &Volume) -> Self {
        Self { id, name: volume.display_name(id) }
    }
}

/// The type and details of an [`Event`]. Nodes are identified by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum EventKind {
    /// A volume changed.
    Volume {
        volume: VolumeRef,
        /// The type of change.
        change: VolumeChange,
    },
    /// Hosts gained or lost access to a volume.
    Access {
        volume: VolumeRef,
        change: AccessChange,
        /// The name of the first host's attachment, its redacted NQN, or `*` for any host.
        host: String,
        /// The number of other hosts.
        others: u32,
    },
    /// A snapshot changed.
    Snapshot {
        /// The snapshot's volume.
        volume: VolumeRef,
        /// The snapshot name.
        snapshot: String,
        /// The type of change.
        change: SnapshotEvent,
    },
    /// A complete backup was deleted.
    BackupDeleted {
        /// The backup's volume, which may no longer exist.
        volume: VolumeRef,
        /// The backup name.
        backup: String,
        target: String,
        /// The policy that no longer kept it, or `None` if it was deleted on request.
        policy: Option<String>,
    },
    /// The backups that another cluster had made of a volume were deleted.
    SeriesDeleted {
        series: SeriesId,
        /// The name of the volume in that cluster.
        volume_name: String,
        target: String,
    },
    /// A volume was scrubbed on request, or its lost blocks were accepted.
    Integrity {
        volume: VolumeRef,
        /// The type of change.
        change: IntegrityEvent,
    },
    /// A volume's primary changed.
    Primary {
        volume: VolumeRef,
        /// The previous primary node, if any.
        from: Option<String>,
        /// The new primary node, if any.
        to: Option<String>,
        /// The reason for the change.
        cause: PrimaryChangeCause,
    },
    /// A volume's replicas on one node changed.
    Replica {
        volume: VolumeRef,
        /// The node that holds the replicas.
        node: String,
        /// The type of change.
        change: ReplicaChange,
        /// Number of segments affected.
        segments: u32,
    },
    /// A reconciliation started or stopped failing.
    Reconcile {
        /// The affected volume, if any.
        volume: Option<VolumeRef>,
        /// The node whose agent runs the task, or `None` for the leader.
        node: Option<String>,
        /// The name of the task.
        task: String,
        /// The error, or `None` if the task has recovered.
        error: Option<String>,
    },
    /// An incident began, worsened or ended.
    Incident(Box<IncidentNotice>),
    /// A health condition of a volume or a project was raised or cleared.
    Condition {
        /// The condition's kind and object.
        key: ConditionKey,
        /// The object's type and name.
        subject: String,
        /// The object, if it is a volume.
        volume: Option<VolumeRef>,
        /// The cause, or `None` if the condition was cleared.
        cause: Option<String>,
    },
    /// The control plane changed.
    Cluster {
        /// The type of change.
        change: ClusterChange,
    },
    /// A device changed.
    Device {
        device: DeviceId,
        /// The device's node.
        node: String,
        /// The name of the device's pool on that node.
        pool: String,
        /// The device's current or last known path.
        path: String,
        /// The type of change.
        change: DeviceChange,
    },
    /// The keys of a host changed.
    Host {
        /// The host's NQN, qualified with its project, and redacted because every role can read events.
        host: String,
        /// The type of change.
        change: HostKeyChange,
    },
    /// A node changed.
    Node {
        /// The node name.
        node: String,
        /// The type of change.
        change: NodeChange,
    },
}

/// Cluster event types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterChange {
    /// The control plane was recovered from one member after quorum loss.
    Recovered,
    /// The control plane was restored from a backup.
    Restored,
    /// The feature level was raised.
    Upgraded,
    /// Replica moves between pools were planned.
    RebalanceStarted,
    /// No replica moves remain.
    RebalanceFinished,
    /// An operator paused rebalancing.
    RebalancePaused,
    /// An operator resumed rebalancing.
    RebalanceResumed,
    /// An operator changed the priority of background I/O.
    BackgroundPriorityChanged,
    /// The cluster time moved back, because the clocks were corrected.
    TimeRewound,
    /// Another master key became current.
    MasterKeyActivated,
    /// A new CA was added.
    CaRotationStarted,
    /// The previous CAs were retired.
    CaRotationFinished,
}

/// Volume event types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeChange {
    /// The volume was created.
    Created,
    /// The volume was expanded.
    Resized,
    /// The volume has a new name.
    Renamed,
    /// A new boot has taken over an exclusive attachment.
    HolderReplaced,
    /// The desired replica count changed.
    ReplicaCountChanged,
    FailureDomainChanged,
    /// The pool class changed.
    ClassChanged,
    /// The volume was pinned to a node, or released.
    NodeChanged,
    /// The volume was deleted permanently.
    Deleted,
    /// The volume was moved to the trash.
    Trashed,
    /// The volume was taken out of the trash.
    Undeleted,
    /// The volume was undeleted without its reservation, which no longer fitted.
    UndeletedThin,
    /// The volume was in the trash, and has been deleted permanently.
    Purged(PurgeCause),
    /// Delete protection was turned on.
    Protected,
    /// Delete protection was turned off.
    Unprotected,
    /// An operator recovered the volume from stale replicas, accepting data loss.
    Recovered,
    /// The volume continues with replicas that may all have lost unflushed writes (PROTOCOL R36).
    PossibleWriteLoss,
    /// The volume was reverted to a snapshot.
    Reverted,
    /// A backup was restored into the existing volume.
    Restored,
    /// The clone no longer depends on its ancestors.
    Flattened,
}

/// What happened to the access of hosts to a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessChange {
    /// By a grant or an attach.
    Granted,
    /// By a revocation or a detach.
    Ended,
}

/// Snapshot event types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SnapshotEvent {
    /// The snapshot became ready.
    Created,
    /// The snapshot was removed before it became ready.
    Aborted(AbortCause),
    /// The snapshot was deleted.
    Deleted,
    /// A snapshot that a backup had taken was deleted to make room for host writes (BACKUP B16).
    Released,
}

impl fmt::Display for SnapshotEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Created => "was created",
            Self::Deleted => "was deleted",
            Self::Released => "was released because a pool is running out of space; the next backup may be full",
            Self::Aborted(AbortCause::Failed) => "was aborted: a primary failed to take it",
            Self::Aborted(AbortCause::PrimaryChanged) => "was aborted: a primary changed",
            Self::Aborted(AbortCause::Deleted) => "was aborted by a deletion or a revert",
            Self::Aborted(AbortCause::TimedOut) => "was aborted: it did not become ready in time",
            Self::Aborted(AbortCause::Recovery) => "was aborted: the control plane was restored or recovered",
            Self::Aborted(AbortCause::PauseExpired) => "was aborted: writes could not be paused for long enough",
            Self::Aborted(AbortCause::Unreachable) => "was aborted: the primary of another volume did not respond",
            Self::Aborted(AbortCause::IoError) => "was aborted: its replicas could not be flushed or verified",
            Self::Aborted(AbortCause::BackupTooLarge) => {
                "was aborted: a node's metadata is too large to back up on its devices; delete snapshots or volumes"
            }
        })
    }
}

/// Replica event types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaChange {
    /// A blank replica was added.
    Placed,
    /// The replica joined the in-sync set.
    InSync,
    /// The replica left the in-sync set.
    OutOfSync,
    /// The replica was removed or replaced.
    Removed,
}

/// Device event types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceChange {
    /// The device was added to a pool.
    Added,
    /// The device failed or is missing.
    Failed,
    /// The device takes no writes, and was opened for reading.
    ReadOnly,
    /// The device is working again.
    Recovered,
    /// The device has grown into space that was added to its disk. Both sizes are its usable capacity.
    Enlarged { from_bytes: u64, to_bytes: u64 },
    /// The drive's write cache was turned on, or has lost its power-loss protection.
    CacheVolatile,
    /// The drive's volatile write cache was turned off.
    CacheDurable,
    /// The device is being drained for removal.
    Draining,
    /// The removal was canceled.
    RemovalCanceled,
    /// The device was removed.
    Removed,
}

/// Host event types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostKeyChange {
    /// The host was registered with keys.
    Created,
    /// The host has new keys, and the previous ones are still valid.
    RotationStarted,
    /// The previous keys are no longer valid.
    RotationFinished,
    /// Revoked or lost keys were replaced.
    Replaced,
    /// All keys were revoked.
    Revoked,
    /// The host and its keys were deleted.
    Deleted,
}

/// Node event types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeChange {
    /// The node registered for the first time.
    Added,
    /// The node restarted.
    Started,
    /// The leader cannot reach the node.
    Down,
    /// The node is reachable again.
    Up,
    /// The node accepts new replicas again.
    Uncordoned,
    /// The node no longer accepts new replicas.
    Cordoned,
    /// The node's replicas and primaries are moving to other nodes.
    Draining,
    /// The node may be stopped, and its primaries are moving to other nodes.
    MaintenanceStarted,
    /// The node is no longer in maintenance.
    MaintenanceEnded,
    /// The node was removed from the cluster.
    Removed,
    /// The node, or a pool that is being imported from it, was restored from an image.
    RolledBack,
}

impl From<SchedulingState> for NodeChange {
    fn from(scheduling: SchedulingState) -> Self {
        match scheduling {
            SchedulingState::Ready => Self::Uncordoned,
            SchedulingState::Cordoned => Self::Cordoned,
            SchedulingState::Draining | SchedulingState::ForceDraining => Self::Draining,
        }
    }
}

impl ClusterChange {
    fn description(self) -> &'static str {
        match self {
            Self::Recovered => "the control plane was recovered from one node; all other nodes were removed",
            Self::Restored => "the control plane was restored from a backup",
            Self::RebalanceStarted => "a rebalance was planned",
            Self::RebalanceFinished => "rebalancing finished",
            Self::RebalancePaused => "rebalancing was paused",
            Self::RebalanceResumed => "rebalancing was resumed",
            Self::BackgroundPriorityChanged => "the priority of background I/O was changed",
            Self::TimeRewound => "cluster time moved back; all join tokens were revoked",
            Self::MasterKeyActivated => "a master key was activated",
            Self::CaRotationStarted => "a new cluster CA was created",
            Self::CaRotationFinished => "the previous cluster CA was retired",
            Self::Upgraded => "the upgrade was finalized; older versions can no longer join",
        }
    }
}

impl NodeChange {
    fn description(self) -> &'static str {
        match self {
            Self::Added => "was added",
            Self::Started => "restarted",
            Self::Down => "is down",
            Self::Up => "is up",
            Self::Uncordoned => "was uncordoned",
            Self::Cordoned => "was cordoned",
            Self::Draining => "is being drained",
            Self::MaintenanceStarted => "entered maintenance",
            Self::MaintenanceEnded => "left maintenance",
            Self::RolledBack => "has outdated replicas, which were restored from an image",
            Self::Removed => "was removed",
        }
    }
}

impl VolumeChange {
    fn description(self) -> &'static str {
        match self {
            Self::Created => "was created",
            Self::Resized => "was resized",
            Self::Renamed => "was renamed",
            Self::HolderReplaced => "was taken over by a new boot of its host",
            Self::ReplicaCountChanged => "has a new replica count",
            Self::FailureDomainChanged => "has a new failure domain",
            Self::ClassChanged => "has a new pool class",
            Self::NodeChanged => "was pinned to a node, or released",
            Self::Deleted => "was deleted",
            Self::Trashed => "was deleted, and moved to the trash",
            Self::Undeleted => "was undeleted",
            Self::UndeletedThin => "was undeleted as a thin volume, because its reservation no longer fits",
            Self::Purged(cause) => cause.description(),
            Self::Protected => "is protected from deletion",
            Self::Unprotected => "is no longer protected from deletion",
            Self::Recovered => "was recovered from stale replicas with accepted data loss",
            Self::PossibleWriteLoss => {
                "may have lost unflushed writes with its drives' caches; check the file systems of running hosts"
            }
            Self::Reverted => "was reverted to a snapshot",
            Self::Restored => "was restored from a backup",
            Self::Flattened => "was flattened",
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume { volume, change } => write!(f, "volume {} {}", volume.name, change.description()),
            Self::Access { volume, change, host, others } => {
                let change = match change {
                    AccessChange::Granted => "now allows",
                    AccessChange::Ended => "no longer allows",
                };
                write!(f, "volume {} {change} ", volume.name)?;
                match host.as_str() {
                    ANY_HOST => f.write_str("any host")?,
                    host => write!(f, "host {host}")?,
                }
                if *others > 0 { write!(f, " and {others} more") } else { Ok(()) }
            }
            Self::Snapshot { volume, snapshot, change } => {
                write!(f, "snapshot {snapshot} of volume {} {change}", volume.name)
            }
            Self::BackupDeleted { volume, backup, target, policy } => {
                write!(f, "backup {backup} of volume {} was deleted from target {target}", volume.name)?;
                policy.as_ref().map_or(Ok(()), |policy| write!(f, " by policy {policy}"))
            }
            Self::SeriesDeleted { series, volume_name, target } => write!(
                f,
                "all backups of the foreign series {series}, of volume {volume_name}, were deleted from target {target}"
            ),
            Self::Integrity { volume, change } => change.describe(&volume.name, f),
            Self::Primary { volume, from, to, cause } => {
                let name = &volume.name;
                match (from, to) {
                    (Some(from), Some(to)) => {
                        write!(f, "primary of volume {name} moved from node {from} to node {to}")?
                    }
                    (None, Some(to)) => write!(f, "node {to} is now the primary of volume {name}")?,
                    (Some(from), None) => write!(f, "node {from} is no longer the primary of volume {name}")?,
                    (None, None) => write!(f, "volume {name} has no primary")?,
                }
                match cause {
                    PrimaryChangeCause::Requested | PrimaryChangeCause::Unassigned => Ok(()),
                    PrimaryChangeCause::Rebalance => f.write_str(": rebalancing"),
                    PrimaryChangeCause::NodeDown => f.write_str(": previous primary went down"),
                    PrimaryChangeCause::Drain => f.write_str(": previous primary is being drained"),
                    PrimaryChangeCause::HostPath => {
                        f.write_str(": a host had no path to the previous primary")
                    }
                    PrimaryChangeCause::Impaired => f.write_str(": previous primary is impaired"),
                    PrimaryChangeCause::Locality => f.write_str(": previous primary has no replica"),
                    PrimaryChangeCause::LocalHost => f.write_str(": its host runs on that node"),
                    PrimaryChangeCause::KeyMissing => f.write_str(": previous primary lacks the master key"),
                    PrimaryChangeCause::Shutdown => f.write_str(": previous primary is shutting down"),
                    PrimaryChangeCause::Failed => {
                        f.write_str(": previous primary failed to serve the volume")
                    }
                    PrimaryChangeCause::DeviceMissing => f.write_str(": a required device is missing"),
                }
            }
            Self::Replica { volume, node, change, segments } => {
                let text = match change {
                    ReplicaChange::Placed => "is being built",
                    ReplicaChange::InSync => "is in sync",
                    ReplicaChange::OutOfSync => "is out of sync",
                    ReplicaChange::Removed => "was removed",
                };
                write!(f, "replica of volume {} on node {node} {text}", volume.name)?;
                if *segments > 1 { write!(f, " ({segments} parts)") } else { Ok(()) }
            }
            Self::Reconcile { volume, node, task, error } => {
                write!(f, "task `{task}`")?;
                if let Some(volume) = volume {
                    write!(f, " for volume {}", volume.name)?;
                }
                if let Some(node) = node {
                    write!(f, " on node {node}")?;
                }
                match error {
                    Some(error) => write!(f, " keeps failing: {error}"),
                    None => f.write_str(" is no longer failing"),
                }
            }
            Self::Incident(notice) => notice.fmt(f),
            Self::Condition { key, subject, cause, .. } => match cause {
                Some(cause) => write!(f, "{} raised for {subject}: {cause}", key.kind),
                None => write!(f, "{} cleared for {subject}", key.kind),
            },
            Self::Cluster { change } => f.write_str(change.description()),
            Self::Device { node, pool, path, change, .. } => {
                let text = match change {
                    DeviceChange::Added => "was added",
                    DeviceChange::Failed => "failed or is missing",
                    DeviceChange::Recovered => "recovered",
                    DeviceChange::ReadOnly => "was reopened read-only, because it takes no writes",
                    DeviceChange::Enlarged { from_bytes, to_bytes } => &format!(
                        "has grown from {} to {} of usable space",
                        Size(*from_bytes),
                        Size(*to_bytes)
                    ),
                    DeviceChange::CacheVolatile => "now has a volatile write cache",
                    DeviceChange::CacheDurable => "no longer has a volatile write cache",
                    DeviceChange::Draining => "is being drained",
                    DeviceChange::RemovalCanceled => "is no longer being removed",
                    DeviceChange::Removed => "was removed",
                };
                write!(f, "device {path} in pool {pool} on node {node} {text}")
            }
            Self::Host { host, change } => match change {
                HostKeyChange::Created => write!(f, "host {host} was created"),
                HostKeyChange::RotationStarted => write!(f, "key rotation of host {host} started"),
                HostKeyChange::RotationFinished => write!(f, "key rotation of host {host} finished"),
                HostKeyChange::Replaced => write!(f, "keys of host {host} were replaced"),
                HostKeyChange::Revoked => write!(f, "keys of host {host} were revoked"),
                HostKeyChange::Deleted => write!(f, "host {host} was deleted"),
            },
            Self::Node { node, change } => write!(f, "node {node} {}", change.description()),
        }
    }
}

impl EventKind {
    /// Merges an identical replica event for another segment into this one. Returns false if the events differ.
    pub(super) fn merge(&mut self, other: &Self) -> bool {
        let Self::Replica { segments, .. } = self else { return false };
        let before = *segments;
        *segments = 1;
        let is_same = self == other;
        if let Self::Replica { segments, .. } = self {
            *segments = before + u32::from(is_same);
        }
        is_same
    }
}

/// The reason for a primary change, reported in events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PrimaryChangeCause {
    /// An API call or a node requested the change.
    Requested,
    /// The volume had no primary.
    Unassigned,
    /// Replicas or primaries are being rebalanced.
    Rebalance,
    /// The previous primary is unreachable or has restarted.
    NodeDown,
    /// The previous primary's node or replicas are being drained.
    Drain,
    /// A connected host had no path to the previous primary.
    HostPath,
    /// The previous primary's node is impaired (CONTROL C19).
    Impaired,
    /// The previous primary has no replica of the volume.
    Locality,
    /// The volume's only host runs on the new primary's node (CONTROL C72).
    LocalHost,
    /// The previous primary lacks the volume's master key (ENCRYPTION E10).
    KeyMissing,
    /// The previous primary is shutting down.
    Shutdown,
    /// The previous primary failed to serve the volume.
    Failed,
    /// A device that holds the volume's data is missing.
    DeviceMissing,
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::State;

    fn replica(name: &str, change: ReplicaChange) -> EventKind {
        let volume = VolumeRef { id: VolumeId(Uuid::nil()), name: name.to_owned() };
        EventKind::Replica { volume, node: "a".to_owned(), change, segments: 1 }
    }

    #[test]
    fn oldest_events_are_dropped_and_gaps_are_detected() {
        let mut state = State::new(Uuid::nil());
        assert_eq!(state.event_after(StateRevision::ZERO), Some(1));
        for revision in 0..EVENTS_MAX as u64 + 5 {
            state.revision = StateRevision(revision);
            state.record_event(replica("db", ReplicaChange::OutOfSync));
        }
        assert_eq!(state.events.len(), EVENTS_MAX);
        let last = EVENTS_MAX as u64 + 5;
        assert_eq!(
            state.event_after(StateRevision(5)),
            None,
            "events up to the oldest retained revision may have been dropped"
        );
        assert_eq!(
            [6, last - 1, last].map(|revision| state.event_after(StateRevision(revision))),
            [Some(7), Some(last), Some(last + 1)]
        );
    }

    #[test]
    fn replica_events_from_one_command_are_merged() {
        let mut state = State::new(Uuid::nil());
        for (name, change) in [
            ("db", ReplicaChange::OutOfSync),
            ("db", ReplicaChange::OutOfSync),
            ("db", ReplicaChange::InSync),
        ] {
            state.record_event(replica(name, change));
        }
        state.revision.advance();
        state.record_event(replica("db", ReplicaChange::InSync));
        let texts: Vec<_> = state.events.values().map(|event| event.kind.to_string()).collect();
        let [one, two, three] = <[String; 3]>::try_from(texts).expect("three events");
        assert_eq!(one, "replica of volume db on node a is out of sync (2 parts)");
        assert_eq!(two, "replica of volume db on node a is in sync");
        assert_eq!(two, three);
    }
}
