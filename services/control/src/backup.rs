//! A backup of the control plane: its whole state as lines of text, so that it can be looked at, compared and searched
//! (CONTROL C13). With the key of the cluster's certificate authority in it, whoever has one can pass himself off as a
//! member to clients: it is kept as keys are. Of tokens and credentials it has only hashes.
//!
//! The first line says what it is, with a checksum of all others. Each of those is a row: its key, a tab, its value.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::state::{BadRow, Row, State};

/// Rises when a backup is written that earlier versions would read wrongly.
const VERSION: u32 = 2;

const FORMAT: &str = "ashlar control plane backup";

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// Incarnation that the cluster had.
    pub incarnation: u64,
    /// Everything that was decided.
    pub state: State,
}

/// The first line.
#[derive(Debug, Serialize, Deserialize)]
struct Head {
    format: String,
    version: u32,
    cluster: Uuid,
    incarnation: u64,
    revision: u64,
    /// When something was decided last, in milliseconds since 1970-01-01 UTC.
    now_ms: u64,
    rows: usize,
    /// CRC-32C of what follows.
    checksum: u32,
}

/// Something is no backup that can be used.
#[derive(Debug, thiserror::Error)]
pub enum BadBackup {
    /// Something else.
    #[error("it is no backup of a control plane")]
    Format,
    /// The backup predates version 0.3.
    #[error(
        "the backup was created by Ashlar 0.2 or earlier (format version 1); restore it with that version"
    )]
    Obsolete,
    /// A later version made it.
    #[error("it has version {0} of the format, and this version of Ashlar reads {VERSION}: use a later one")]
    Version(u32),
    /// It is not as it was written.
    #[error("it is damaged: its checksum does not fit. Use another copy of it")]
    Damaged,
    /// It was written so.
    #[error("what it holds cannot be read: {0}")]
    State(#[from] BadRow),
}

impl Backup {
    /// As bytes.
    ///
    /// # Errors
    /// Never, as far as is known: every field has a form.
    pub fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        let rows = self.state.rows()?;
        let mut lines = Vec::new();
        for Row { key, value } in &rows {
            // Both are JSON but for a table's name: no tab or line end stands in them.
            lines.extend([key.as_slice(), b"\t", value.as_slice(), b"\n"].concat());
        }
        let State { cluster, revision, now_ms, .. } = self.state;
        let mut bytes = serde_json::to_vec(&Head {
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

    /// From bytes.
    ///
    /// # Errors
    /// They are no backup, are damaged, or of a later version.
    pub fn decode(bytes: &[u8]) -> Result<Self, BadBackup> {
        let end = bytes.iter().position(|byte| *byte == b'\n').ok_or(BadBackup::Format)?;
        let (head, lines) = bytes.split_at(end);
        let lines = lines.get(1..).unwrap_or_default();
        // Later versions may have other fields.
        let text: serde_json::Value = serde_json::from_slice(head).map_err(|_| BadBackup::Format)?;
        if text["format"] != FORMAT {
            return Err(BadBackup::Format);
        }
        let version = text["version"].as_u64().and_then(|version| u32::try_from(version).ok());
        match version {
            Some(VERSION) => {}
            Some(..VERSION) => return Err(BadBackup::Obsolete),
            Some(version) => return Err(BadBackup::Version(version)),
            None => return Err(BadBackup::Format),
        }
        let head: Head = serde_json::from_value(text).map_err(|_| BadBackup::Format)?;
        let row = |line: &[u8]| {
            let tab = line.iter().position(|byte| *byte == b'\t')?;
            let (key, value) = line.split_at(tab);
            Some(Row { key: key.to_vec(), value: value.get(1..)?.to_vec() })
        };
        let rows = lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(row);
        let rows: Vec<Row> = rows.collect::<Option<_>>().ok_or(BadBackup::Damaged)?;
        if crc32c::crc32c(lines) != head.checksum || rows.len() != head.rows {
            return Err(BadBackup::Damaged);
        }
        let state = State::from_rows(&rows)?;
        if state.cluster != head.cluster {
            return Err(BadBackup::Damaged);
        }
        Ok(Self { incarnation: head.incarnation, state })
    }
}
