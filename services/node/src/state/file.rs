//! On-disk format of the node state: a snapshot and a change log.
//!
//! The snapshot is a header line with version and checksum, followed by JSON. It is replaced atomically by write, fsync
//! and rename. The change log has one checksummed line per change since the snapshot. A torn last line was never
//! acknowledged and is ignored. Any other corruption prevents the node from starting.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{State, delta};

/// File name of the snapshot.
const SNAPSHOT_FILE: &str = "state";

/// File name of the change log.
const CHANGES_FILE: &str = "state.changes";

/// Temporary file that is renamed over the snapshot.
const TEMP_FILE: &str = "state.new";

/// First word of the snapshot header.
const MAGIC: &str = "ashlar-state";

/// Format version of the snapshot.
const VERSION: u32 = 2;

/// The state could not be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// A file system operation failed.
    #[error("failed to {operation} {}: {source}", path.display())]
    System {
        /// The operation that failed.
        operation: &'static str,
        /// The path it was applied to.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another process holds the directory lock.
    #[error("state directory {} is in use by another process", path.display())]
    InUse {
        /// The state directory.
        path: PathBuf,
    },
    /// The snapshot or change log is corrupt.
    #[error(
        "{} is corrupt: {reason}; move the file aside to restore the state from the backup on the devices",
        path.display()
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// Description of the corruption.
        reason: String,
    },
    /// The state is intact but does not match this version's schema.
    #[error("{} was written by a newer version of Ashlar; upgrade this node: {reason}", path.display())]
    UnknownSchema {
        /// The file.
        path: PathBuf,
        /// The deserialization error.
        reason: String,
    },
    /// The file predates version 0.3.
    #[error(
        "{} was written by Ashlar 0.2 or earlier (format version 1) and was left unchanged; use that \
         version to copy the volumes, as described in CHANGELOG.md", .0.display())]
    Obsolete(PathBuf),
    /// The format version is unsupported.
    #[error("{} has format version {found}, but this binary supports version {VERSION}", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
    },
    /// Running as root would create files that the directory's owner cannot read.
    #[error(
        "{} is owned by user {owner}, and running as root would create files that user cannot read; run \
         as the owner, for example `runuser -u ashlar -- ashlard …`",
        path.display()
    )]
    WrongOwner {
        /// The state directory.
        path: PathBuf,
        /// UID of the owner.
        owner: u32,
    },
    /// The metadata store thread has exited.
    #[error("metadata store has stopped")]
    Stopped,
}

/// The state directory, exclusively locked by this process.
#[derive(Debug)]
pub struct StateDirectory {
    path: PathBuf,
    /// Holds the lock until it is closed.
    handle: File,
}

impl StateDirectory {
    /// Creates the directory if necessary and locks it.
    ///
    /// # Errors
    /// Fails if the directory is already locked, if root opens another user's directory, or on an I/O error.
    pub fn lock(path: &Path) -> Result<StateDirectory, StateError> {
        let failed =
            |operation| move |source| StateError::System { operation, path: path.to_owned(), source };
        fs::create_dir_all(path).map_err(failed("create directory"))?;
        let handle = File::open(path).map_err(failed("open directory"))?;
        let owner = handle.metadata().map_err(failed("stat directory"))?.uid();
        if owner != 0 && rustix::process::geteuid().is_root() {
            return Err(StateError::WrongOwner { path: path.to_owned(), owner });
        }
        handle.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => StateError::InUse { path: path.to_owned() },
            TryLockError::Error(source) => failed("lock directory")(source),
        })?;
        Ok(StateDirectory { path: path.to_owned(), handle })
    }

    /// Loads the snapshot and replays the change log. Returns `None` if there is no snapshot.
    ///
    /// # Errors
    /// Fails if the files are corrupt, unreadable or of an unsupported version.
    pub fn load(&self) -> Result<Option<State>, StateError> {
        let path = self.path.join(SNAPSHOT_FILE);
        let Some(bytes) = read(&path)? else { return Ok(None) };
        let mut document = decode(&bytes, &path)?;
        replay(&mut document, &read(&self.path.join(CHANGES_FILE))?.unwrap_or_default(), &path)?;
        // The checksums matched, so an error here is a schema mismatch and not corruption.
        serde_json::from_value(document)
            .map(Some)
            .map_err(|error| StateError::UnknownSchema { path, reason: error.to_string() })
    }

    /// Durably appends a delta to the change log and returns its size in bytes. This process must have called
    /// [`StateDirectory::save`] first.
    ///
    /// # Errors
    /// Fails on an I/O error, after which a snapshot must be saved before appending again.
    pub fn save_change(&self, old: &State, new: &State) -> Result<usize, StateError> {
        let path = self.path.join(CHANGES_FILE);
        let failed = |operation| {
            let path = path.clone();
            move |source| StateError::System { operation, path, source }
        };
        let line = encode_change(old, new).map_err(|source| failed("encode")(source.into()))?;
        let mut file = OpenOptions::new().append(true).open(&path).map_err(failed("open"))?;
        file.write_all(&line).map_err(failed("write"))?;
        file.sync_data().map_err(failed("sync"))?;
        Ok(line.len())
    }

    /// Durably writes a snapshot, truncates the change log, and returns the snapshot size in bytes.
    ///
    /// # Errors
    /// Fails on an I/O error, leaving either the old or the new snapshot in place.
    pub fn save(&self, state: &State) -> Result<usize, StateError> {
        let (new, path) = (self.path.join(TEMP_FILE), self.path.join(SNAPSHOT_FILE));
        let changes = self.path.join(CHANGES_FILE);
        let failed = |operation, path: &Path| {
            let path = path.to_owned();
            move |source| StateError::System { operation, path, source }
        };
        let bytes = encode(state).map_err(|source| failed("encode", &path)(source.into()))?;
        let mut file = File::create(&new).map_err(failed("create", &new))?;
        file.write_all(&bytes).map_err(failed("write", &new))?;
        file.sync_all().map_err(failed("sync", &new))?;
        fs::rename(&new, &path).map_err(failed("replace", &path))?;
        self.handle.sync_all().map_err(failed("sync", &self.path))?;
        // The old snapshot depends on the log, so truncate only after the rename is durable.
        File::create(&changes).map_err(failed("truncate", &changes))?;
        self.handle.sync_all().map_err(failed("sync", &self.path))?;
        Ok(bytes.len())
    }
}

/// Reads a file, returning `None` if it does not exist.
fn read(path: &Path) -> Result<Option<Vec<u8>>, StateError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(StateError::System { operation: "read", path: path.to_owned(), source }),
    }
}

/// Encodes a delta as one change log line.
fn encode_change(old: &State, new: &State) -> serde_json::Result<Vec<u8>> {
    let change = serde_json::to_string(&delta::between(old, new)?)?;
    Ok(format!("{:08x} {change}\n", crc32c::crc32c(change.as_bytes())).into_bytes())
}

fn decode_change(line: &[u8]) -> Option<Value> {
    let line = line.strip_suffix(b"\n")?;
    let (crc, change) = (line.get(..8)?, line.get(9..)?);
    let is_valid = crc == format!("{:08x}", crc32c::crc32c(change)).as_bytes();
    serde_json::from_slice(change).ok().filter(|_| is_valid)
}

/// Replays the change log onto the snapshot read from `path`. Corruption errors name the snapshot, because an operator
/// who removed only the log would silently get an outdated state.
fn replay(document: &mut Value, changes: &[u8], path: &Path) -> Result<(), StateError> {
    let revision = |value: &Value| value["revision"].as_u64().unwrap_or(0);
    let mut lines = changes.split_inclusive(|&byte| byte == b'\n').peekable();
    while let Some(line) = lines.next() {
        let Some(change) = decode_change(line) else {
            if lines.peek().is_some() {
                let reason = format!("invalid record in change log {CHANGES_FILE}");
                return Err(StateError::Corrupt { path: path.to_owned(), reason });
            }
            break;
        };
        // Skip changes that the snapshot already includes.
        if revision(&change) > revision(document) {
            delta::apply(document, change);
        }
    }
    Ok(())
}

/// Encodes a snapshot, including its header.
pub(super) fn encode(state: &State) -> serde_json::Result<Vec<u8>> {
    let mut body = serde_json::to_vec_pretty(state)?;
    body.push(b'\n');
    let mut bytes = format!("{MAGIC} {VERSION} crc32c {:08x}\n", crc32c::crc32c(&body)).into_bytes();
    bytes.append(&mut body);
    Ok(bytes)
}

fn decode(bytes: &[u8], path: &Path) -> Result<Value, StateError> {
    let corrupt = |reason: &str| StateError::Corrupt { path: path.to_owned(), reason: reason.to_owned() };
    let end = bytes.iter().position(|&byte| byte == b'\n').ok_or_else(|| corrupt("missing header"))?;
    let (line, body) = (&bytes[..end], &bytes[end + 1..]);
    let line = std::str::from_utf8(line).unwrap_or_default();
    let words: Vec<&str> = line.split(' ').collect();
    let [MAGIC, version, "crc32c", crc] = words[..] else {
        return Err(corrupt("invalid header"));
    };
    let found = version.parse().map_err(|_| corrupt("invalid version number"))?;
    if found < VERSION {
        return Err(StateError::Obsolete(path.to_owned()));
    }
    if found > VERSION {
        return Err(StateError::Version { path: path.to_owned(), found });
    }
    if crc != format!("{:08x}", crc32c::crc32c(body)) {
        return Err(corrupt("checksum mismatch"));
    }
    serde_json::from_slice(body)
        .map_err(|error| StateError::Corrupt { path: path.to_owned(), reason: error.to_string() })
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::super::{InSync, ReplicaState, ScrubState, SegmentState, VolumeState};
    use super::*;

    fn state() -> State {
        let replica = ReplicaState {
            id: Uuid::from_u128(3),
            pool: Uuid::from_u128(4),
            devices: [Uuid::from_u128(5)].into(),
            in_sync: InSync::Yes,
        };
        let volume = VolumeState {
            name: "db".to_owned(),
            bytes: 1 << 30,
            segment_bytes: 32 << 30,
            shards: 32,
            primary_epoch: 7,
            segments: vec![SegmentState { membership_epoch: 9, replicas: vec![replica] }],
            scrub: ScrubState { started_s: Some(5), ended_s: None, position: Some((0, 17)) },
        };
        let mut state = State::new(Uuid::from_u128(1));
        state.volumes.insert(Uuid::from_u128(2), volume);
        state
    }

    #[test]
    fn load_ignores_leftover_temp_file() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let directory = StateDirectory::lock(&temp.path().join("a/b")).expect("lock directory");
        assert_eq!(directory.load().expect("load empty directory"), None);
        directory.save(&state()).expect("save");
        fs::write(temp.path().join("a/b").join(TEMP_FILE), "half").expect("write");
        assert_eq!(directory.load().expect("load"), Some(state()));
        directory.save(&State::new(Uuid::from_u128(8))).expect("save");
        assert_eq!(directory.load().expect("load"), Some(State::new(Uuid::from_u128(8))));
    }

    /// Writes a snapshot and three changes. Returns the directory and all four states.
    fn directory_with_changes(temp: &Path) -> (StateDirectory, Vec<State>) {
        let directory = StateDirectory::lock(temp).expect("lock directory");
        let mut states = vec![state()];
        directory.save(&states[0]).expect("save");
        for revision in 1..=3 {
            let mut next = states[states.len() - 1].clone();
            next.revision = revision;
            match revision {
                1 => drop(next.pools.insert("a".to_owned(), Uuid::from_u128(4))),
                2 => next.scrub_mut(Uuid::from_u128(2)).expect("volume exists").position = None,
                _ => next.volumes.clear(),
            }
            directory.save_change(&states[states.len() - 1], &next).expect("save");
            states.push(next);
        }
        (directory, states)
    }

    #[test]
    fn replay_stops_at_torn_tail() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let (directory, states) = directory_with_changes(temp.path());
        let path = temp.path().join(CHANGES_FILE);
        let changes = fs::read(&path).expect("read");
        let ends: Vec<usize> = (1..=changes.len()).filter(|end| changes[end - 1] == b'\n').collect();
        for end in 0..=changes.len() {
            fs::write(&path, &changes[..end]).expect("write");
            let complete = ends.iter().filter(|line_end| **line_end <= end).count();
            assert_eq!(directory.load().expect("load").as_ref(), Some(&states[complete]), "{end} bytes");
        }
        // Simulate a crash between writing a snapshot and truncating the log.
        let [_, _, third, last] = &states[..] else { unreachable!("expected four states") };
        directory.save(third).expect("save");
        fs::write(&path, &changes).expect("write");
        assert_eq!(directory.load().expect("load").as_ref(), Some(last));
    }

    #[test]
    fn detects_corruption_in_middle_of_change_log() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let (directory, _) = directory_with_changes(temp.path());
        let path = temp.path().join(CHANGES_FILE);
        let mut changes = fs::read(&path).expect("read");
        changes[20] ^= 1;
        fs::write(&path, &changes).expect("write");
        let error = directory.load().expect_err("change log is corrupt");
        let snapshot = temp.path().join(SNAPSHOT_FILE);
        assert!(matches!(&error, StateError::Corrupt { path: at, .. } if *at == snapshot), "{error}");
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let temp = tempfile::tempdir().expect("create temp directory");
        let handle = StateDirectory::lock(temp.path()).expect("lock directory");
        assert!(matches!(StateDirectory::lock(temp.path()), Err(StateError::InUse { .. })));
        drop(handle);
        StateDirectory::lock(temp.path()).expect("lock after release");
    }

    #[test]
    fn detects_corruption_of_any_byte() {
        let good = encode(&state()).expect("encode");
        for at in 0..good.len() {
            for bit in [0, 5] {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                assert!(decode(&bad, Path::new("state")).is_err(), "byte {at}");
            }
        }
        for end in 0..good.len() {
            assert!(decode(&good[..end], Path::new("state")).is_err(), "{end} bytes");
        }
    }

    #[test]
    fn unsupported_version_error_names_version() {
        let obsolete = decode(b"ashlar-state 1 crc32c 00000000\n", Path::new("/x/state"));
        assert!(matches!(obsolete, Err(StateError::Obsolete(_))), "{obsolete:?}");
        let error = decode(b"ashlar-state 3 crc32c 00000000\n", Path::new("/x/state")).expect_err("too new");
        assert_eq!(error.to_string(), "/x/state has format version 3, but this binary supports version 2");
    }
}
