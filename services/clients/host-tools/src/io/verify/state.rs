//! The state file: records the newest acknowledged generation (the floor) of each block, so that a later check can
//! distinguish lost writes from unacknowledged ones.
//!
//! The file has a 4096-byte JSON header followed by one little-endian `u32` per block. The header records the newest
//! generation sent and is synced before each pass starts. Floors are saved lazily. A stale floor makes a check more
//! lenient but never causes a false failure.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use ashlar_client::exit::{Exit, Failure, Outcome};
use serde::{Deserialize, Serialize};

use super::pattern::{BLOCK_BYTES, Generation};

/// Header size in bytes.
const HEADER_BYTES: usize = 4096;

/// Value of the header's `format` field.
const FORMAT: &str = "ashlar io verify state 1";

/// Number of floors written to the file at a time.
pub(crate) const CHUNK: usize = 1024;

/// Namespace, range and seed that a state file describes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Identity {
    /// Subsystem NQN.
    pub(crate) subsystem: String,
    pub(crate) nsid: u32,
    /// NGUID in hexadecimal, to detect a reused namespace ID.
    pub(crate) nguid: String,
    /// Seed of the pattern.
    pub(crate) seed: u64,
    /// Byte offset of the range.
    pub(crate) offset: u64,
    /// Length of the range in bytes.
    pub(crate) length: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    format: String,
    newest_sent: u32,
    identity: Identity,
}

/// Floors of a range of blocks.
#[derive(Debug)]
pub(crate) struct State {
    /// Newest generation that was ever sent.
    pub(crate) newest_sent: Generation,
    /// Per block, the newest generation that was acknowledged or read; 0 is none.
    pub(crate) floors: Vec<u32>,
    /// Backing file, if any.
    pub(crate) file: Option<StateFile>,
}

/// An open state file.
#[derive(Debug)]
pub(crate) struct StateFile {
    file: File,
    path: PathBuf,
    identity: Identity,
}

impl State {
    /// Creates a state without a backing file.
    pub(crate) fn in_memory(identity: &Identity) -> Self {
        Self { newest_sent: Generation(0), floors: vec![0; blocks(identity)], file: None }
    }

    /// Reads the identity from a state file. Returns `None` if the file does not exist.
    pub(crate) fn read_identity(path: &Path) -> Outcome<Option<Identity>> {
        let action = || format!("reading the state file {}", path.display());
        let mut file = match File::open(path) {
            Ok(file) => file.take(HEADER_BYTES as u64),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Failure::file(action(), &error)),
        };
        let mut header = Vec::new();
        file.read_to_end(&mut header).map_err(|error| Failure::file(action(), &error))?;
        Ok(Some(parse_header(&header, &action())?.identity))
    }

    /// Opens a state file that matches `identity`, or creates one if the path does not exist.
    pub(crate) fn open_or_create(path: &Path, identity: &Identity) -> Outcome<Self> {
        let created = OpenOptions::new().read(true).write(true).create_new(true).open(path);
        let file = match created {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Self::open(path, identity),
            Err(error) => {
                return Err(Failure::file(format!("creating the state file {}", path.display()), &error));
            }
        };
        let mut file = StateFile { file, path: path.to_owned(), identity: identity.clone() };
        let bytes = HEADER_BYTES as u64 + blocks(identity) as u64 * 4;
        file.file.set_len(bytes).map_err(|error| file.failed(&error))?;
        file.write_header(Generation(0))?;
        Ok(Self { file: Some(file), ..Self::in_memory(identity) })
    }

    /// Opens an existing state file, which must match `identity`.
    pub(crate) fn open(path: &Path, identity: &Identity) -> Outcome<Self> {
        let action = format!("reading the state file {}", path.display());
        let file = OpenOptions::new().read(true).write(true).open(path);
        let mut file = file.map_err(|error| Failure::file(&*action, &error))?;
        let mut bytes = Vec::new();
        // One byte more than a matching file has, so that a longer one is noticed without being read.
        let bytes_max = HEADER_BYTES as u64 + blocks(identity) as u64 * 4 + 1;
        (&mut file)
            .take(bytes_max)
            .read_to_end(&mut bytes)
            .map_err(|error| Failure::file(&*action, &error))?;
        let header = parse_header(&bytes, &action)?;
        if header.identity != *identity {
            return Err(Failure::new(Exit::Conflict, action, describe_mismatch(&header.identity, identity))
                .hint("use the options that the file was created with, or a different file"));
        }
        let floors: Vec<u32> = bytes
            .get(HEADER_BYTES..)
            .unwrap_or_default()
            .as_chunks::<4>()
            .0
            .iter()
            .map(|floor| u32::from_le_bytes(*floor))
            .collect();
        if floors.len() != blocks(identity) {
            return Err(Failure::new(Exit::Failed, action, "file size does not match its header"));
        }
        if floors.iter().any(|floor| *floor > header.newest_sent) {
            return Err(Failure::new(
                Exit::Failed,
                action,
                "file is corrupt: it records generations that were never sent",
            ));
        }
        let file = StateFile { file, path: path.to_owned(), identity: identity.clone() };
        Ok(Self { newest_sent: Generation(header.newest_sent), floors, file: Some(file) })
    }
}

impl StateFile {
    fn failed(&self, error: &io::Error) -> Failure {
        Failure::file(format!("writing the state file {}", self.path.display()), error)
    }

    /// Durably records the newest generation that may be sent.
    pub(crate) fn write_header(&mut self, newest_sent: Generation) -> Outcome {
        let header =
            Header { format: FORMAT.to_owned(), newest_sent: newest_sent.0, identity: self.identity.clone() };
        let action = || format!("writing the state file {}", self.path.display());
        let mut text = serde_json::to_vec_pretty(&header)
            .map_err(|error| Failure::new(Exit::Failed, action(), error))?;
        if text.len() >= HEADER_BYTES {
            return Err(Failure::new(Exit::Failed, action(), "header is too large"));
        }
        text.resize(HEADER_BYTES, b'\n');
        self.file.write_all_at(&text, 0).map_err(|error| self.failed(&error))?;
        self.sync()
    }

    /// Writes one chunk of floors.
    pub(crate) fn write_chunk(&mut self, chunk: usize, floors: &[u32]) -> Outcome {
        let bytes: Vec<u8> = floors.iter().flat_map(|floor| floor.to_le_bytes()).collect();
        let at = (HEADER_BYTES + chunk * CHUNK * 4) as u64;
        self.file.write_all_at(&bytes, at).map_err(|error| self.failed(&error))
    }

    /// Syncs the file to disk.
    pub(crate) fn sync(&mut self) -> Outcome {
        self.file.sync_data().map_err(|error| self.failed(&error))
    }
}

fn blocks(identity: &Identity) -> usize {
    // The floors are held in memory, so their count fits in `usize`.
    (identity.length / BLOCK_BYTES as u64) as usize
}

fn parse_header(bytes: &[u8], action: &str) -> Outcome<Header> {
    let failed = |reason: &str| Failure::new(Exit::Failed, action, reason);
    let header = bytes.get(..HEADER_BYTES).ok_or_else(|| failed("header is truncated"))?;
    match serde_json::from_slice::<Header>(header) {
        Ok(header) if header.format == FORMAT => Ok(header),
        Ok(header) => Err(failed(&format!("unsupported format {:?}", header.format))),
        Err(error) => Err(failed(&format!("invalid header: {error}"))),
    }
}

fn describe_mismatch(file: &Identity, requested: &Identity) -> String {
    let pairs = [
        ("subsystem", file.subsystem.clone(), requested.subsystem.clone()),
        ("nsid", file.nsid.to_string(), requested.nsid.to_string()),
        ("NGUID", file.nguid.clone(), requested.nguid.clone()),
        ("seed", file.seed.to_string(), requested.seed.to_string()),
        ("offset", file.offset.to_string(), requested.offset.to_string()),
        ("length", file.length.to_string(), requested.length.to_string()),
    ];
    match pairs.into_iter().find(|(_, file, requested)| file != requested) {
        Some((field, file, requested)) => format!("file was created for {field} {file}, not {requested}"),
        None => "file was created for a different run".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity {
            subsystem: "nqn.2024-01.io.ashlar:test".into(),
            nsid: 1,
            nguid: "00".repeat(16),
            seed: 7,
            offset: 0,
            length: 3000 * BLOCK_BYTES as u64,
        }
    }

    fn exit_of(result: Outcome<State>) -> Exit {
        result.expect_err("state file is rejected").exit()
    }

    #[test]
    fn floors_survive_reopening() {
        let directory = tempfile::tempdir().expect("create temp directory");
        let path = directory.path().join("state");
        let mut state = State::open_or_create(&path, &identity()).expect("create state file");
        assert_eq!(state.newest_sent, Generation(0));
        assert_eq!(state.floors.len(), 3000);
        let file = state.file.as_mut().expect("state has a backing file");
        file.write_header(Generation(2)).expect("write state file");
        file.write_chunk(1, &[2; CHUNK]).expect("write state file");
        file.write_chunk(2, &[1; 3000 - 2 * CHUNK]).expect("write state file");
        drop(state);
        assert_eq!(
            State::read_identity(&path).expect("read state file").map(|identity| identity.seed),
            Some(7)
        );
        for state in [State::open_or_create(&path, &identity()), State::open(&path, &identity())] {
            let state = state.expect("open state file");
            assert_eq!(state.newest_sent, Generation(2));
            assert_eq!([state.floors[0], state.floors[CHUNK], state.floors[2999]], [0, 2, 1]);
        }
    }

    #[test]
    fn mismatched_identity_is_a_conflict() {
        let directory = tempfile::tempdir().expect("create temp directory");
        let path = directory.path().join("state");
        drop(State::open_or_create(&path, &identity()).expect("create state file"));
        for other in [
            Identity { seed: 8, ..identity() },
            Identity { nguid: "01".repeat(16), ..identity() },
            Identity { length: 4096, ..identity() },
        ] {
            let failure = State::open_or_create(&path, &other).expect_err("state file is rejected");
            assert_eq!(failure.exit(), Exit::Conflict);
            assert!(failure.to_string().contains("file was created for"), "{failure}");
        }
    }

    #[test]
    fn a_missing_state_is_not_found() {
        assert_eq!(
            State::read_identity(Path::new("/nowhere/state")).expect("a missing file is not an error"),
            None
        );
        assert_eq!(exit_of(State::open(Path::new("/nowhere/state"), &identity())), Exit::NotFound);
    }

    #[test]
    fn corrupt_state_file_is_rejected() {
        let directory = tempfile::tempdir().expect("create temp directory");
        let path = directory.path().join("state");
        let mut state = State::open_or_create(&path, &identity()).expect("create state file");
        let file = state.file.as_mut().expect("state has a backing file");
        file.write_chunk(0, &[9; CHUNK]).expect("write state file");
        assert_eq!(exit_of(State::open(&path, &identity())), Exit::Failed);
        file.file.set_len(5000).expect("truncate state file");
        assert_eq!(exit_of(State::open(&path, &identity())), Exit::Failed);
        file.file.set_len(3).expect("truncate state file");
        assert_eq!(exit_of(State::open(&path, &identity())), Exit::Failed);
        std::fs::write(&path, vec![b'x'; 9000]).expect("write state file");
        assert_eq!(exit_of(State::open(&path, &identity())), Exit::Failed);
    }
}
