//! Stable, machine-readable error reasons, sent in `google.rpc.ErrorInfo`.

use std::collections::HashMap;
use std::fmt;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// Value of `ErrorInfo.domain` in Ashlar errors.
pub const DOMAIN: &str = "ashlar.io";

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $text:literal, $code:ident;)+) => {
        /// Machine-readable reason for a rejected request.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Reason {
            $($(#[$doc])* $name,)+
        }

        impl Reason {
            /// Every reason, in declaration order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)+];

            /// Returns the value for `ErrorInfo.reason`.
            pub const fn text(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)+
                }
            }

            /// Returns the corresponding gRPC status code.
            pub const fn code(self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)+
                }
            }
        }
    };
}

reasons! {
    /// A request field is invalid.
    InvalidField = "INVALID_FIELD", InvalidArgument;
    /// The named resource does not exist.
    NoSuchResource = "NO_SUCH_RESOURCE", NotFound;
    VolumeInUse = "VOLUME_IN_USE", FailedPrecondition;
    DeviceInUse = "DEVICE_IN_USE", FailedPrecondition;
    /// The device cannot be used.
    DeviceUnusable = "DEVICE_UNUSABLE", FailedPrecondition;
    /// The device holds data of another program.
    DeviceNotEmpty = "DEVICE_NOT_EMPTY", FailedPrecondition;
    /// The device holds the last in-sync replica of a segment.
    LastCopy = "LAST_COPY", FailedPrecondition;
    /// The node is not in a cluster.
    NotInCluster = "NOT_IN_CLUSTER", FailedPrecondition;
    /// The node is already in a cluster.
    AlreadyInCluster = "ALREADY_IN_CLUSTER", AlreadyExists;
    /// The node's devices hold replicas of another cluster.
    ForeignReplicas = "FOREIGN_REPLICAS", FailedPrecondition;
    /// The node has records of several clusters, and the request names none.
    AmbiguousCluster = "AMBIGUOUS_CLUSTER", FailedPrecondition;
    /// The join token is unknown, expired, already used by another node, or was revoked by the removal of a member.
    BadToken = "BAD_TOKEN", PermissionDenied;
    /// Other nodes or hosts cannot use an address, or this node cannot listen on it.
    AddressUnusable = "ADDRESS_UNUSABLE", FailedPrecondition;
    /// The member is the only voter.
    LastMember = "LAST_MEMBER", FailedPrecondition;
    /// The client certificate matches no credential, or the credential or login has expired or been deleted.
    BadCredential = "BAD_CREDENTIAL", Unauthenticated;
    /// The credential's role does not permit the call.
    NotAllowed = "NOT_ALLOWED", PermissionDenied;
    /// A web console may make the call only shortly after its user has logged in.
    LoginTooOld = "LOGIN_TOO_OLD", PermissionDenied;
    /// The control plane has no leader, so changes are blocked.
    NoLeader = "NO_LEADER", Unavailable;
    /// The member was removed from the cluster.
    MemberRemoved = "MEMBER_REMOVED", PermissionDenied;
    /// The remaining voters could not form a quorum.
    QuorumLost = "QUORUM_LOST", FailedPrecondition;
    /// The node holds replicas or is the primary of a volume.
    NodeInUse = "NODE_IN_USE", FailedPrecondition;
    NodeDraining = "NODE_DRAINING", FailedPrecondition;
    /// A volume cannot be pinned, because no storage node has the given name.
    UnknownNode = "UNKNOWN_NODE", InvalidArgument;
    /// The request came from a different cluster.
    OtherCluster = "OTHER_CLUSTER", PermissionDenied;
    /// Some segment has no reachable in-sync replica.
    NotInSync = "NOT_IN_SYNC", FailedPrecondition;
    /// The existing control plane still has a leader.
    ClusterLives = "CLUSTER_LIVES", FailedPrecondition;
    /// A connected host has no path to the node.
    HostPathMissing = "HOST_PATH_MISSING", FailedPrecondition;
    /// The node is unreachable.
    NodeDown = "NODE_DOWN", FailedPrecondition;
    /// The volume allows any host to connect.
    AnyHostAllowed = "ANY_HOST_ALLOWED", FailedPrecondition;
    /// The volume already has a file system.
    HasFilesystem = "HAS_FILESYSTEM", FailedPrecondition;
    /// The resource was modified concurrently. A retry may succeed.
    Changed = "CHANGED", Aborted;
    /// The change would destroy or end something, and was not made. See [`crate::confirmation`].
    ConfirmationRequired = "CONFIRMATION_REQUIRED", FailedPrecondition;
    /// The name is already in use.
    NameTaken = "NAME_TAKEN", AlreadyExists;
    /// There is not enough capacity to place the replicas.
    NoSpace = "NO_SPACE", ResourceExhausted;
    /// The request would exceed the project's quota, or its share of a table of the cluster.
    QuotaExceeded = "QUOTA_EXCEEDED", ResourceExhausted;
    /// The project is not empty.
    ProjectInUse = "PROJECT_IN_USE", FailedPrecondition;
    /// A limit on the number of snapshots, clones or ancestors, or on the memory for them, has been reached.
    SnapshotLimit = "SNAPSHOT_LIMIT", ResourceExhausted;
    /// A snapshot is being taken or a volume is being reverted. A retry may succeed.
    SnapshotBusy = "SNAPSHOT_BUSY", Aborted;
    /// The request needs the end of a flatten, whose duration depends on the volume's size. Retry until then.
    VolumeFlattening = "VOLUME_FLATTENING", Aborted;
    /// A snapshot was interrupted before it became ready, and does not exist. A retry may succeed.
    SnapshotAborted = "SNAPSHOT_ABORTED", Aborted;
    /// The request conflicts with the dependency of a clone on its source.
    CloneDependency = "CLONE_DEPENDENCY", FailedPrecondition;
    /// The volume has delete protection.
    VolumeProtected = "VOLUME_PROTECTED", FailedPrecondition;
    /// The volume is a read-only clone.
    VolumeReadOnly = "VOLUME_READ_ONLY", FailedPrecondition;
    /// The volume is being imported or restored, or is a standby.
    VolumeIncomplete = "VOLUME_INCOMPLETE", FailedPrecondition;
    /// The standby is still getting the newest backup. Repeat the promotion.
    StandbyBehind = "STANDBY_BEHIND", FailedPrecondition;
    /// Blocks of the volume have no valid replica.
    DataLost = "DATA_LOST", DataLoss;
    /// The backup target does not respond, or has failed in a way that may pass.
    TargetUnreachable = "TARGET_UNREACHABLE", Unavailable;
    /// The backup target has rejected the credentials, or they do not permit the operation.
    TargetDenied = "TARGET_DENIED", FailedPrecondition;
    /// The backup target has no space left.
    TargetFull = "TARGET_FULL", ResourceExhausted;
    /// The location or the settings of the backup target cannot be used.
    TargetUnusable = "TARGET_UNUSABLE", FailedPrecondition;
    /// The request conflicts with the backups in a target, or with their use.
    TargetInUse = "TARGET_IN_USE", FailedPrecondition;
    /// The backups are encrypted with another key, or not as expected.
    WrongKey = "WRONG_KEY", FailedPrecondition;
    /// No master key is active, or a node lacks the one that it needs.
    MasterKeyMissing = "MASTER_KEY_MISSING", FailedPrecondition;
    /// An object of the backup is missing or was altered.
    BackupDamaged = "BACKUP_DAMAGED", DataLoss;
    /// A mail server or webhook did not accept a message.
    DeliveryFailed = "DELIVERY_FAILED", FailedPrecondition;
    /// Events after the requested revision are no longer retained.
    RevisionGone = "REVISION_GONE", OutOfRange;
    /// A revoked host may still have commands in flight.
    HostRemains = "HOST_REMAINS", Unavailable;
    /// A volume lists the host, or its keys cannot be rotated now.
    HostInUse = "HOST_IN_USE", FailedPrecondition;
    /// The host's keys are revoked or lost.
    NoKeys = "NO_KEYS", FailedPrecondition;
    /// The credential has made too many such requests, or has too many in progress. A later retry succeeds.
    RateLimited = "RATE_LIMITED", ResourceExhausted;
    /// A member does not support the required feature level.
    NotUpgraded = "NOT_UPGRADED", FailedPrecondition;
    /// The node is starting or stopping.
    NotReady = "NOT_READY", Unavailable;
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

/// Maximum length of a status message. The message travels in an HTTP/2 header, and clients reject oversized headers.
const MESSAGE_BYTES_MAX: usize = 1500;

/// Truncates `message` to fit in a gRPC status header.
pub fn truncate_message(mut message: String) -> String {
    if message.len() > MESSAGE_BYTES_MAX {
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        message.push('…');
    }
    message
}

impl Reason {
    /// Builds a gRPC status with this reason. `message` should give the cause and the remedy.
    pub fn status(self, message: impl Into<String>) -> Status {
        let details = ErrorDetails::with_error_info(self.text(), DOMAIN, HashMap::new());
        Status::with_error_details(self.code(), truncate_message(message.into()), details)
    }

    /// Returns the reason in `status`, if it has one in the Ashlar domain.
    pub fn from_status(status: &Status) -> Option<Self> {
        let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN)?;
        Self::ALL.iter().copied().find(|reason| reason.text() == info.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_round_trips_through_status() {
        for &reason in Reason::ALL {
            let status = reason.status("because");
            assert_eq!(status.code(), reason.code());
            assert_eq!(status.message(), "because");
            assert_eq!(Reason::from_status(&status), Some(reason));
        }
        assert_eq!(Reason::from_status(&Status::not_found("nothing")), None);
    }

    #[test]
    fn long_status_message_is_truncated() {
        let status = Reason::InvalidField.status("ä".repeat(100_000));
        assert!(status.message().len() < 1600 && status.message().ends_with("ä…"));
    }
}
