//! Control plane backup format: the full state as text that can be diffed and searched (CONTROL C13).
//!
//! A backup has the certificate of the cluster CA, but not its key. Join tokens and credentials appear only as hashes.
//! Host keys and the secrets of backup targets and receivers are omitted (CONTROL C24).
//!
//! The first line is a JSON header with a checksum of the remaining lines. Each remaining line is one row: key, tab,
//! value.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::cluster::UnsupportedFeatureLevel;
use crate::revision::StateRevision;
use crate::state::{Row, RowError, State};
use crate::{hosts, notifications};

/// Format version. Increment it for any change to the header or the layout. The rows follow the feature level.
const VERSION: u32 = 3;

const FORMAT: &str = "ashlar control plane backup";

/// A full copy of the control plane state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// Cluster incarnation at the time of the backup.
    pub incarnation: u64,
    /// The replicated state.
    pub state: State,
}

/// The first line of a backup file.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    format: String,
    version: u32,
    cluster: Uuid,
    incarnation: u64,
    revision: StateRevision,
    /// Time of the last applied command, in milliseconds since the Unix epoch.
    now_ms: u64,
    rows: usize,
    /// CRC-32C of all lines after the header.
    checksum: u32,
}

/// Failure to decode a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The header is missing or has a different format name.
    #[error("not a control plane backup")]
    Format,
    /// The format version is below that of the oldest feature level.
    #[error("{}", UnsupportedFeatureLevel::TooOld)]
    TooOld,
    /// The format version is from a later release.
    #[error(
        "unsupported backup format version {0} (expected {VERSION}); use the Ashlar release that created the backup"
    )]
    Version(u32),
    /// The rows do not match the header.
    #[error("backup is corrupt (checksum mismatch); use another copy")]
    Corrupt,
    /// The checksum matches, but a row is invalid or the feature level is not supported.
    #[error("failed to load the state in the backup: {0}")]
    State(#[from] RowError),
}

impl Backup {
    /// Serializes the backup, without secrets.
    ///
    /// # Errors
    /// Propagates JSON serialization errors; none is expected.
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        let mut state = self.state.clone();
        hosts::omit_host_keys(&mut state);
        state.backups.omit_secrets();
        notifications::omit_secrets(&mut state);
        let rows = state.rows()?;
        let mut lines = Vec::new();
        for Row { key, value } in &rows {
            // Apart from the table name, keys and values are compact JSON and contain no tab or newline.
            lines.extend([key.as_slice(), b"\t", value.as_slice(), b"\n"].concat());
        }
        let State { cluster, revision, now_ms, .. } = state;
        let mut bytes = serde_json::to_vec(&Header {
            format: FORMAT.to_owned(),
            version: VERSION,
            cluster,
            incarnation: self.incarnation,
            revision,
            now_ms,
            rows: rows.len(),
            checksum: crc32c::crc32c(&lines),
        })?;
        bytes.push(b'\n');
        bytes.extend(lines);
        Ok(bytes)
    }

    /// Parses and verifies a backup.
    ///
    /// # Errors
    /// Fails if the input is not a backup, is corrupt or has an unsupported version.
    pub fn decode(bytes: &[u8]) -> Result<Self, BackupError> {
        let end = bytes.iter().position(|byte| *byte == b'\n').ok_or(BackupError::Format)?;
        let (header, lines) = bytes.split_at(end);
        let lines = lines.get(1..).unwrap_or_default();
        // Check the version first: other versions may have different header fields.
        let json: serde_json::Value = serde_json::from_slice(header).map_err(|_| BackupError::Format)?;
        if json["format"] != FORMAT {
            return Err(BackupError::Format);
        }
        let version = json["version"].as_u64().and_then(|version| u32::try_from(version).ok());
        match version {
            Some(VERSION) => {}
            Some(..VERSION) => return Err(BackupError::TooOld),
            Some(version) => return Err(BackupError::Version(version)),
            None => return Err(BackupError::Format),
        }
        let header: Header = serde_json::from_value(json).map_err(|_| BackupError::Format)?;
        let rows = lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(decode_row);
        let rows: Vec<Row> = rows.collect::<Option<_>>().ok_or(BackupError::Corrupt)?;
        if crc32c::crc32c(lines) != header.checksum || rows.len() != header.rows {
            return Err(BackupError::Corrupt);
        }
        let state = State::from_rows(&rows)?;
        if state.cluster != header.cluster {
            return Err(BackupError::Corrupt);
        }
        Ok(Self { incarnation: header.incarnation, state })
    }
}

fn decode_row(line: &[u8]) -> Option<Row> {
    let tab = line.iter().position(|byte| *byte == b'\t')?;
    let (key, value) = line.split_at(tab);
    Some(Row { key: key.to_vec(), value: value.get(1..)?.to_vec() })
}
