//! CSI snapshot IDs, which are the API's resource names: `volumes/VOLUME_UID/snapshots/UID`.

use std::fmt;

use tonic::Status;
use uuid::Uuid;

/// Identifies one volume's snapshot. Unlike a resource name, it cannot contain display names or wildcards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SnapshotId {
    pub(crate) volume: Uuid,
    /// Shared by all members of a group, whose CSI ID it is.
    pub(crate) uid: Uuid,
}

impl SnapshotId {
    /// Parses an ID. IDs are opaque to the caller, so a malformed one is `NOT_FOUND`.
    pub(crate) fn parse(id: &str) -> Result<Self, Status> {
        let parts = id.strip_prefix("volumes/").and_then(|rest| rest.split_once("/snapshots/"));
        match parts.map(|(volume, uid)| (volume.parse(), uid.parse())) {
            Some((Ok(volume), Ok(uid))) => Ok(Self { volume, uid }),
            _ => {
                Err(Status::not_found(format!("snapshot {id} not found; expected volumes/UID/snapshots/UID")))
            }
        }
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "volumes/{}/snapshots/{}", self.volume, self.uid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_uids_are_accepted() {
        let volume = Uuid::from_u128(1);
        let uid = Uuid::from_u128(2);
        let id = SnapshotId { volume, uid };
        assert_eq!(SnapshotId::parse(&id.to_string()).ok(), Some(id));
        for other in [format!("volumes/-/snapshots/{uid}"), format!("volumes/{volume}/snapshots/daily")] {
            assert!(SnapshotId::parse(&other).is_err(), "{other}");
        }
    }
}
