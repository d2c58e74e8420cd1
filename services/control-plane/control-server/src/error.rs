//! Errors of the operations that create, join, start or recover a control plane.

use std::path::PathBuf;

use ashlar_control::ids::MemberId;
use ashlar_control::raft::{FatalError, StorageFailure};
use tonic::Status;
use uuid::Uuid;

use crate::member_record::RecordError;
use crate::pki::PkiError;

/// Failure to create, join, start or recover a control plane.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ControlPlaneError {
    /// The node already belongs to a cluster.
    #[error(
        "this node is already in cluster {0}; if that cluster is lost, pass `--leave-current` to \
         `ashlar cluster join`, `ashlar cluster restore` or `ashlar cluster recover`; to change this node's \
         addresses, run `ashlar cluster listen`"
    )]
    AlreadyInCluster(Uuid),
    /// The member record cannot be read or written.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The keyring cannot be read, written or used.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The databases cannot be opened or accessed.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
    /// The member cannot start from its stored data.
    #[error(transparent)]
    Member(#[from] FatalError),
    /// The directory contains no member.
    #[error("no control plane state found in {}; check the node's state directory", .0.display())]
    NoMember(PathBuf),
    /// An OS operation failed, such as spawning a thread or renaming a directory.
    #[error("system error in the control plane: {0}")]
    System(#[from] std::io::Error),
    /// The join token is malformed.
    #[error(
        "invalid join token: expected HOST:PORT/SECRET.FINGERPRINT, as printed by `ashlar cluster token`"
    )]
    InvalidToken,
    /// The directory has databases but no member record.
    #[error("{} contains databases but no member.json; delete the directory first", .0.display())]
    OrphanedDatabases(PathBuf),
    /// A recovery was interrupted between its two directory renames.
    #[error(
        "recovery of {} was interrupted; stop ashlard and run `ashlard control recover --yes` again to \
         complete it", .0.display()
    )]
    RecoveryInterrupted(PathBuf),
    /// A single-member cluster cannot lose quorum.
    #[error(
        "nothing to recover: node number {0} is already the only one in its control plane; start ashlard"
    )]
    SoleMember(MemberId),
    /// The existing control plane is still running.
    #[error(
        "the control plane is still running (node at {0}), and creating a second one would cause split \
         brain; rejoin this node with `ashlar cluster join TOKEN --leave-current`, or pass \
         `--force-new-cluster` to abandon the running control plane"
    )]
    StillRunning(String),
    /// The member named in the token is unreachable.
    #[error("failed to reach the node at {address}: {reason}")]
    Unreachable { address: String, reason: String },
    /// This node and a member cannot connect to each other. Contains the cause and the remedy.
    #[error("{0}. Nothing was changed, and the token is still valid")]
    JoinCheck(String),
    /// The member rejected the join request.
    #[error("the node at {address} rejected the join request: {}", status.message())]
    Rejected { address: String, status: Box<Status> },
    /// The join response is malformed.
    #[error("invalid join response from the node at {0}; check that both nodes run compatible versions")]
    InvalidResponse(String),
}

impl ControlPlaneError {
    /// Returns whether the member's databases are damaged, so that only a repair can start it (CONTROL C84).
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Storage(failure) | Self::Member(FatalError::Storage(failure)) => failure.is_damage,
            Self::Member(FatalError::DataLoss(_)) => true,
            _ => false,
        }
    }

    /// Returns whether the disk or its contents are the cause, so that another start or a repair may succeed.
    pub(crate) fn is_from_disk(&self) -> bool {
        matches!(
            self,
            Self::Record(_)
                | Self::Pki(PkiError::File { .. })
                | Self::Storage(_)
                | Self::Member(FatalError::Storage(_) | FatalError::DataLoss(_))
        )
    }
}
