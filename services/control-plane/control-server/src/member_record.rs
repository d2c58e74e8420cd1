//! The member record, `member.json`: the node's identity and whether its databases were initialized. A member that
//! finds initialized databases empty has lost its votes and log, and must be repaired (CONTROL C84).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use ashlar_control::ids::{DiskId, MemberId, StartToken};
use ashlar_control::raft::Identity;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::identity_files;

const FILE: &str = "member.json";

/// Temporary file for atomic replacement.
const NEW_FILE: &str = "member.json.new";

/// Format version of the record.
const VERSION: u64 = 4;

/// Contents of the file.
#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u64,
    member: T,
}

/// The contents of `member.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MemberRecord {
    /// Generated on the first bootstrap or join. Identifies the node when a join is retried.
    pub(crate) disk: DiskId,
    /// The membership, once the node has created or joined a cluster.
    pub(crate) membership: Option<ClusterMembership>,
    pub(crate) start_tokens: StartTokens,
}

/// The start tokens that the cluster may have on record for this member. They are equal unless a rotation is in doubt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StartTokens {
    pub(crate) committed: Option<StartToken>,
    pub(crate) proposed: Option<StartToken>,
}

/// A node's membership in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClusterMembership {
    pub(crate) identity: Identity,
    /// The node created the cluster, so it writes the initial state instead of receiving a snapshot.
    pub(crate) is_first_member: bool,
    /// The databases have been initialized.
    pub(crate) is_initialized: bool,
    /// The last known addresses of each member in order of preference, for when this one has no state: before its first
    /// snapshot, and during a repair.
    pub(crate) addresses: BTreeMap<MemberId, Vec<String>>,
}

impl ClusterMembership {
    /// Returns all addresses of the other members.
    pub(crate) fn peer_addresses(&self) -> Vec<String> {
        let others = self.addresses.iter().filter(|(id, _)| **id != self.identity.id);
        others.flat_map(|(_, addresses)| addresses.clone()).collect()
    }

    /// Returns the preferred address of each other member.
    pub(crate) fn seed_peers(&self) -> BTreeMap<MemberId, String> {
        let others = self.addresses.iter().filter(|(id, _)| **id != self.identity.id);
        others.filter_map(|(id, addresses)| Some((*id, addresses.first()?.clone()))).collect()
    }
}

/// The record could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("failed to {operation} {}: {source}", path.display())]
pub struct RecordError {
    operation: &'static str,
    path: PathBuf,
    source: io::Error,
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RecordError {
    let path = path.to_owned();
    move |source| RecordError { operation, path, source }
}

impl MemberRecord {
    /// Creates a record with a random disk ID and no membership.
    pub(crate) fn new() -> Self {
        Self { disk: DiskId(Uuid::new_v4()), membership: None, start_tokens: StartTokens::default() }
    }

    /// Creates the record for a node that leaves its cluster to join another. The disk ID is derived deterministically,
    /// so that a retry is recognized without persisting it first.
    pub(crate) fn for_rejoin(previous_disk: DiskId, address: &str, secret: &str) -> Self {
        // The address distinguishes nodes whose directories were copied from each other.
        let name = format!("{address} {secret}");
        Self {
            disk: DiskId(Uuid::new_v5(&previous_disk.0, name.as_bytes())),
            membership: None,
            start_tokens: StartTokens::default(),
        }
    }

    /// Loads the record, or returns `None` if the file does not exist.
    pub(crate) fn load(directory: &Path) -> Result<Option<Self>, RecordError> {
        identity_files::read(directory, FILE, Self::decode, |record| record.disk)
            .map_err(failed("read", &directory.join(FILE)))
    }

    /// Returns whether `directory` contains anything but a record, or the remains of an interrupted [`Self::save`].
    pub(crate) fn has_other_files(directory: &Path) -> bool {
        let mut entries = directory.read_dir().into_iter().flatten().flatten();
        entries.any(|entry| entry.file_name() != FILE && entry.file_name() != NEW_FILE)
    }

    fn decode(bytes: &[u8]) -> io::Result<Self> {
        let file: Versioned<serde_json::Value> = serde_json::from_slice(bytes)?;
        if file.version == VERSION {
            return Ok(serde_json::from_value(file.member)?);
        }
        let reason = format!(
            "unsupported format version {}, expected {VERSION}; run the version of Ashlar that wrote it",
            file.version
        );
        Err(io::Error::new(io::ErrorKind::InvalidData, reason))
    }

    /// Writes the record atomically and durably.
    pub(crate) fn save(&self, directory: &Path) -> Result<(), RecordError> {
        let path = directory.join(FILE);
        let bytes = serde_json::to_vec_pretty(&Versioned { version: VERSION, member: self })
            .map_err(|error| failed("write", &path)(error.into()))?;
        identity_files::write(directory, FILE, &bytes).map_err(failed("write", &path))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn interrupted_first_save_leaves_the_directory_usable() {
        let directory = tempfile::tempdir().expect("create directory");
        fs::write(directory.path().join(NEW_FILE), "{").expect("write file");
        assert!(!MemberRecord::has_other_files(directory.path()));
        fs::create_dir(directory.path().join("state")).expect("create directory");
        assert!(MemberRecord::has_other_files(directory.path()));
    }

    #[test]
    fn other_format_versions_are_rejected_by_name() {
        let error = MemberRecord::decode(br#"{"version": 5, "member": 1}"#).expect_err("unsupported version");
        assert!(error.to_string().contains("format version 5"), "{error}");
    }
}
