//! The feature level that each command needs (CONTROL C8).

use super::{Command, SnapshotChange};
use crate::feature_level::FeatureLevel;

impl Command {
    /// Returns the lowest feature level at which the command may be proposed.
    pub fn required_level(&self) -> FeatureLevel {
        match self {
            Self::Batch { commands } => {
                commands.iter().map(Self::required_level).max().unwrap_or(FeatureLevel::FIRST)
            }
            Self::ChangePki { .. } | Self::SetReservations { .. } | Self::ClearReservations { .. } => {
                FeatureLevel::SECURITY
            }
            Self::SetLabels { .. } | Self::GrantReadOnlyHost { .. } | Self::RegisterHost { .. } => {
                FeatureLevel::CSI_METADATA
            }
            Self::ChangeHost { .. } | Self::RequireSecurity { .. } => FeatureLevel::SECURITY,
            Self::ChangeSnapshots { change: SnapshotChange::RecordSeal { .. } } => FeatureLevel::INTEGRITY,
            Self::ChangeSnapshots { change: SnapshotChange::Abort { cause, .. } } => cause.required_level(),
            Self::ChangeSnapshots {
                change:
                    SnapshotChange::SetProvisioning { .. }
                    | SnapshotChange::CreateCopy { .. }
                    | SnapshotChange::ReleaseCopy { .. }
                    | SnapshotChange::RevertInPlace { .. }
                    | SnapshotChange::AdvanceRevert { .. },
            } => FeatureLevel::THIN_SNAPSHOTS,
            Self::ChangeSnapshots { .. } => FeatureLevel::SNAPSHOTS,
            Self::ReportCache { .. } | Self::ChangeIntegrity { .. } => FeatureLevel::INTEGRITY,
            Self::AcceptDataLoss { failed_pools, .. } if !failed_pools.is_empty() => FeatureLevel::INTEGRITY,
            Self::SetBackgroundPriority { .. } => FeatureLevel::RESYNC,
            Self::ChangeBackups { .. } => FeatureLevel::BACKUPS,
            Self::ChangeEncryption { .. } => FeatureLevel::ENCRYPTION,
            Self::SetMaintenance { .. } | Self::RenameVolume { .. } => FeatureLevel::MAINTENANCE,
            Self::RewindTime { .. } => FeatureLevel::HARDENING,
            Self::SetClass { .. }
            | Self::SetFailure { .. }
            | Self::RecordConditions { .. }
            | Self::SetFailureDomain { .. }
            | Self::SetResyncLimit { .. }
            | Self::SetIoLimits { .. }
            | Self::SetFeatureLevel { .. }
            | Self::AddToken { .. }
            | Self::UseToken { .. }
            | Self::SetAddress { .. }
            | Self::RegisterNode { .. }
            | Self::SetPool { .. }
            | Self::UpdateRebalance { .. }
            | Self::SetReplicaMoves { .. }
            | Self::SetOvercommit { .. }
            | Self::MovePool { .. }
            | Self::SetDevice { .. }
            | Self::DrainDevice { .. }
            | Self::RemoveDevice { .. }
            | Self::InvalidateReplicas { .. }
            | Self::SetScheduling { .. }
            | Self::SetNodeDown { .. }
            | Self::AnnounceShutdown { .. }
            | Self::SetImpairment { .. }
            | Self::SetDeviceSlow { .. }
            | Self::RemoveNode { .. }
            | Self::CreateVolume { .. }
            | Self::GrowVolume { .. }
            | Self::SetCa { .. }
            | Self::AddCredential { .. }
            | Self::RemoveCredential { .. }
            | Self::SetReplicaCount { .. }
            | Self::SetHosts { .. }
            | Self::GrantHost { .. }
            | Self::RevokeHost { .. }
            | Self::CompleteRevocation { .. }
            | Self::RecordFormat { .. }
            | Self::DeleteVolume { .. }
            | Self::ChangePrimaries { .. }
            | Self::ChangeInSyncSets { .. }
            | Self::ReplaceUnwrittenSets { .. }
            | Self::PlaceReplica { .. }
            | Self::RemoveReplica { .. }
            | Self::AcceptDataLoss { .. }
            | Self::ReportVolumes { .. }
            | Self::ReportPaths { .. }
            | Self::RequestPrimary { .. }
            | Self::MarkNodeLost { .. }
            | Self::ClearTombstones { .. } => FeatureLevel::FIRST,
        }
    }
}
