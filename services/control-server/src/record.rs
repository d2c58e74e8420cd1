//! What a node remembers of its membership, beside the databases: who it is, and whether those databases have ever been
//! its own. A member that finds them blank has forgotten what it promised, and must not go on (CONTROL C7).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::member::Identity;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

const FILE: &str = "member.json";

/// Written first, then put in the file's place.
const NEW_FILE: &str = "member.json.new";

/// Format version of the member's directory. Version 1 had no version field.
const VERSION: u64 = 2;

/// Contents of the file.
#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: Option<u64>,
    #[serde(default)]
    member: T,
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Record {
    /// Drawn when the node first founds or joins a cluster. Asking to join again it is known by this.
    pub(crate) disk: DiskId,
    /// Which member of what, once that is known.
    pub(crate) place: Option<Place>,
}

/// A node's place in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Place {
    pub(crate) identity: Identity,
    /// It founded the cluster: its first state is not another member's.
    pub(crate) is_founder: bool,
    /// Its databases have been begun.
    pub(crate) is_begun: bool,
    /// Where the others were when it joined: a blank member has to answer before it knows anybody.
    pub(crate) others: BTreeMap<MemberId, String>,
}

/// The record could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("could not {what} {}: {source}", path.display())]
pub struct RecordError {
    what: &'static str,
    path: PathBuf,
    source: io::Error,
}

fn failed(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> RecordError {
    let path = path.to_owned();
    move |source| RecordError { what, path, source }
}

impl Record {
    /// Of a node that has no part in any cluster yet.
    pub(crate) fn new() -> Self {
        Self { disk: DiskId(Uuid::new_v4()), place: None }
    }

    /// Of a node that gives up its part in a cluster to join another one by `secret`. Whoever tries that again is the
    /// same for the other one, as if it had been noted.
    pub(crate) fn after(former: DiskId, address: &str, secret: &str) -> Self {
        // The address is its own, also if its folder was copied.
        let name = format!("{address} {secret}");
        Self { disk: DiskId(Uuid::new_v5(&former.0, name.as_bytes())), place: None }
    }

    /// `None` if there is none.
    pub(crate) fn load(folder: &Path) -> Result<Option<Self>, RecordError> {
        let path = folder.join(FILE);
        match fs::read(&path) {
            Ok(bytes) => Self::decode(&bytes).map(Some).map_err(failed("read", &path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("read", &path)(error)),
        }
    }

    fn decode(bytes: &[u8]) -> io::Result<Self> {
        let file: Versioned<serde_json::Value> = serde_json::from_slice(bytes)?;
        let reason = match file.version {
            Some(VERSION) => return Ok(serde_json::from_value(file.member)?),
            Some(version) => format!("unsupported format version {version}, expected {VERSION}; upgrade Ashlar"),
            None => "written by Ashlar 0.2 or earlier (format version 1); use that version to copy the volumes, as described in CHANGELOG.md".to_owned(),
        };
        Err(io::Error::new(io::ErrorKind::InvalidData, reason))
    }

    /// It is durable when this returns.
    pub(crate) fn save(&self, folder: &Path) -> Result<(), RecordError> {
        let (new, path) = (folder.join(NEW_FILE), folder.join(FILE));
        let bytes = serde_json::to_vec_pretty(&Versioned { version: Some(VERSION), member: self })
            .map_err(|error| failed("write", &path)(error.into()))?;
        fs::create_dir_all(folder).map_err(failed("make", folder))?;
        let write = || {
            let mut file = File::create(&new)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(&new, &path)?;
            File::open(folder)?.sync_all()
        };
        write().map_err(failed("write", &path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_format_versions_are_rejected_by_name() {
        for (file, expected) in [(r#"{"disk": ""}"#, "Ashlar 0.2"), (r#"{"version": 3}"#, "format version 3")]
        {
            let error = Record::decode(file.as_bytes()).expect_err("unsupported version").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
