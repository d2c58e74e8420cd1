//! State machine commands. Each carries its preconditions and all nondeterministic inputs, such as IDs, placements and
//! the time (CONTROL C8).

use ashlar_nvme::has_uuid_without_hyphens;
use serde::{Deserialize, Serialize};

use crate::backups::BackupCommand;
use crate::cluster::{ClusterCommand, FeatureLevel, UnsupportedFeatureLevel};
use crate::credentials::CredentialCommand;
use crate::encryption::EncryptionCommand;
use crate::failover::FailoverCommand;
use crate::gray_failure::GrayFailureCommand;
use crate::health::HealthChanges;
use crate::hosts::{GrantHost, HostCommand};
use crate::integrity::IntegrityCommand;
use crate::nodes::NodeCommand;
use crate::notifications::NotificationCommand;
use crate::pki::PkiCommand;
use crate::policies::PolicyCommand;
use crate::projects::ProjectCommand;
use crate::rebalance::RebalanceCommand;
use crate::rebuild::OutageAges;
use crate::reconcile::FailureKey;
use crate::recovery::RecoveryCommand;
use crate::replicas::ReplicaCommand;
use crate::snapshots::SnapshotCommand;
use crate::trash::TrashCommand;
use crate::volumes::VolumeCommand;

/// The payload of a Raft log entry. An unknown command or field halts the member; it is never skipped (CONTROL C8).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// The proposer's time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// A unique ID that the proposer reuses for retries, so that they can be deduplicated (CONTROL C9).
    pub request: Option<String>,
    /// The command to apply.
    pub command: Command,
}

/// A change to the cluster state. Each feature defines its own commands, and applies them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Applies several commands atomically. Any rejection, including that of a single item, rejects them all.
    Batch {
        /// The commands, in order.
        commands: Vec<Command>,
    },
    /// Records or clears a reconciliation that keeps failing.
    SetFailure {
        /// The task and the resources that it concerns.
        key: FailureKey,
        /// The latest error, or `None` once the task succeeds.
        message: Option<String>,
    },
    /// Records changes of conditions and incidents as events (CONTROL C16, C88).
    RecordHealth(HealthChanges),
    /// Moves the state's time back after the members' clocks were corrected (CONTROL C8).
    RewindTime {
        /// The leader's time, in milliseconds since the Unix epoch.
        to_ms: u64,
    },
    /// Records how much of the rebuild delay has passed (CONTROL C11).
    SetOutageAges {
        ages: OutageAges,
    },
    Volume(VolumeCommand),
    Replica(ReplicaCommand),
    Failover(FailoverCommand),
    Rebalance(RebalanceCommand),
    Host(HostCommand),
    Snapshot(SnapshotCommand),
    Backup(Box<BackupCommand>),
    Policy(Box<PolicyCommand>),
    Trash(TrashCommand),
    Integrity(IntegrityCommand),
    Encryption(EncryptionCommand),
    Notification(NotificationCommand),
    Project(ProjectCommand),
    Node(NodeCommand),
    GrayFailure(GrayFailureCommand),
    Cluster(ClusterCommand),
    Pki(PkiCommand),
    Credential(CredentialCommand),
    Recovery(RecoveryCommand),
}

impl Command {
    /// Returns the lowest feature level at which every member can decode the command. It must not be proposed below
    /// that level: a rejection by the state machine would come too late, because an older member halts when it
    /// decodes the entry.
    pub fn feature_level(&self) -> FeatureLevel {
        match self {
            Self::Batch { commands } => {
                commands.iter().map(Self::feature_level).max().unwrap_or(FeatureLevel::OLDEST)
            }
            Self::Policy(command) => command.feature_level(),
            Self::Credential(command) => command.feature_level(),
            // An older member would not admit such a host, and would record its events with the whole NQN.
            Self::Host(
                HostCommand::Grant(GrantHost { host, .. }) | HostCommand::Change { nqn: host, .. },
            ) if has_uuid_without_hyphens(host) => FeatureLevel::V0_7,
            Self::Volume(VolumeCommand::Create(new))
                if new.hosts.iter().any(|host| has_uuid_without_hyphens(host)) =>
            {
                FeatureLevel::V0_7
            }
            Self::Backup(command) => command.feature_level(),
            Self::Cluster(ClusterCommand::AddToken { creator: Some(_), .. })
            | Self::Host(HostCommand::PinHolder(_) | HostCommand::Bind { claim: Some(_), .. })
            | Self::Integrity(IntegrityCommand::ReportRestoredNode { .. })
            | Self::Node(NodeCommand::SetMetadataCapacity { .. })
            | Self::Recovery(RecoveryCommand::ReportLedger { .. })
            | Self::Replica(
                ReplicaCommand::RequestRemovals { .. }
                | ReplicaCommand::CancelRemovals { .. }
                | ReplicaCommand::ConfirmRemovals { .. },
            ) => FeatureLevel::V0_7,
            _ => FeatureLevel::OLDEST,
        }
    }

    /// Returns whether a second application has no effect or is rejected, so the command needs no deduplication
    /// (CONTROL C9). All commands that nodes issue automatically are idempotent; otherwise a burst of failures could
    /// displace the results of operators' requests.
    pub fn is_idempotent(&self) -> bool {
        match self {
            Self::Batch { .. } | Self::Project(_) | Self::Credential(_) => false,
            Self::SetFailure { .. } | Self::RecordHealth(_) | Self::RewindTime { .. } => true,
            Self::SetOutageAges { .. } | Self::Failover(_) | Self::Rebalance(_) | Self::Pki(_) => true,
            Self::GrayFailure(command) => !matches!(command, GrayFailureCommand::AgeFaults { .. }),
            Self::Volume(command) => command.is_idempotent(),
            Self::Replica(command) => command.is_idempotent(),
            Self::Host(command) => command.is_idempotent(),
            Self::Snapshot(command) => command.is_idempotent(),
            Self::Backup(command) => command.is_idempotent(),
            Self::Policy(command) => command.is_idempotent(),
            Self::Trash(command) => command.is_idempotent(),
            Self::Integrity(command) => command.is_idempotent(),
            Self::Encryption(command) => command.is_idempotent(),
            Self::Notification(command) => command.is_idempotent(),
            Self::Node(command) => command.is_idempotent(),
            Self::Cluster(command) => command.is_idempotent(),
            Self::Recovery(command) => command.is_idempotent(),
        }
    }
}

/// Maximum number of items in a batched command, which bounds the time needed to apply it.
pub const ITEMS_MAX: usize = 1000;

/// Failure to decode a log entry.
#[derive(Debug, thiserror::Error)]
pub enum UnknownCommand {
    /// The entry is malformed or has an unknown command or field.
    #[error("Raft log contains a command that this version does not support: {0}")]
    Decode(#[from] serde_json::Error),
    /// The entry raises the feature level beyond what this version supports.
    #[error(transparent)]
    Level(#[from] UnsupportedFeatureLevel),
}

impl Entry {
    /// Serializes the entry for the Raft log.
    ///
    /// # Errors
    /// Propagates JSON serialization errors; none is expected.
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        serde_json::to_vec(self)
    }

    /// Parses an entry from the Raft log.
    ///
    /// # Errors
    /// Fails on an unknown command, field or feature level. The member must then halt.
    pub fn decode(bytes: &[u8]) -> Result<Self, UnknownCommand> {
        let entry: Self = serde_json::from_slice(bytes)?;
        if let Command::Cluster(ClusterCommand::SetFeatureLevel { level }) = entry.command
            && level > FeatureLevel::NEWEST
        {
            return Err(UnsupportedFeatureLevel::TooNew(level).into());
        }
        Ok(entry)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::ids::NodeId;
    use crate::nodes::SchedulingState;

    #[test]
    fn commands_from_newer_versions_fail_to_decode() {
        let entry = Entry {
            now_ms: 5,
            request: None,
            command: Command::Node(NodeCommand::SetScheduling {
                node: NodeId(Uuid::from_u128(1)),
                scheduling: SchedulingState::Cordoned,
            }),
        };
        let bytes = entry.encode().expect("serialize value");
        assert_eq!(Entry::decode(&bytes).expect("deserialize value"), entry);
        let text = String::from_utf8(bytes).expect("valid UTF-8");
        for newer in [text.replace("cordoned", "condemned"), text.replace("set_scheduling", "set_quota")] {
            assert!(Entry::decode(newer.as_bytes()).is_err(), "{newer}");
        }
        let level = |level| Entry {
            command: Command::Cluster(ClusterCommand::SetFeatureLevel { level }),
            ..entry.clone()
        };
        let decode = |entry: Entry| Entry::decode(&entry.encode().expect("serialize value"));
        assert!(decode(level(FeatureLevel::NEWEST)).is_ok());
        let newer = decode(level(FeatureLevel(FeatureLevel::NEWEST.0 + 1)));
        assert!(matches!(newer, Err(UnknownCommand::Level(_))), "{newer:?}");
    }
}
