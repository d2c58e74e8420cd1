//! The state's files.
//!
//! One is whole: a line that tells version and checksum, then the document as JSON. It is written beside the old one,
//! made durable, and put in its place, so that at every moment one of the two is whole. The other has what was changed
//! since: a line for each change, with its checksum. What a crash cut short at its end was never promised. Files that
//! are damaged all the same are never guessed at: the node does not start with them.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::{State, change};

/// The whole file.
const FILE: &str = "state";

/// Changes since.
const CHANGES_FILE: &str = "state.changes";

/// What is written before it takes the file's place.
const NEW_FILE: &str = "state.new";

/// What the file begins with, before its version.
const MAGIC: &str = "ashlar-state";

/// Version of the document.
const VERSION: u32 = 2;

/// The state could not be read or written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// The system refused something.
    #[error("could not {what} {}: {source}", path.display())]
    System {
        /// What was being done.
        what: &'static str,
        /// To what.
        path: PathBuf,
        /// The system's reason.
        source: io::Error,
    },
    /// Another process has it.
    #[error("the state in {} is in use by another process", path.display())]
    InUse {
        /// The folder.
        path: PathBuf,
    },
    /// The file is not what was written.
    #[error("{} is damaged: {why}; move it away, and the copy that the devices have is taken", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        why: String,
    },
    /// It has something that only later versions know.
    #[error("{} was written by a later version of Ashlar, which is needed here: {why}", path.display())]
    Unknown {
        /// The file.
        path: PathBuf,
        /// What it is.
        why: String,
    },
    /// The file predates version 0.3.
    #[error("{} was written by Ashlar 0.2 or earlier (format version 1) and was left unchanged; use that version to copy the volumes, as described in CHANGELOG.md", .0.display())]
    Obsolete(PathBuf),
    /// A later program wrote it.
    #[error("{} has version {found}, and this program knows {VERSION}", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: u32,
    },
    /// Root would leave files there that the daemon cannot read.
    #[error(
        "{} belongs to user {owner}, who could not use it any more after root has: run this as that user, such as \
         `runuser -u ashlar -- ashlard …`",
        path.display()
    )]
    Others {
        /// The folder.
        path: PathBuf,
        /// Whose it is.
        owner: u32,
    },
    /// The control thread has ended.
    #[error("the state is no longer kept: its thread has ended")]
    Ended,
}

/// The folder of the state, held by this process.
#[derive(Debug)]
pub struct Folder {
    path: PathBuf,
    /// Locked as long as it is open.
    held: File,
}

impl Folder {
    /// Makes the folder if it is missing, and holds it.
    ///
    /// # Errors
    /// If another process has it, or the system refuses.
    pub fn hold(path: &Path) -> Result<Folder, StateError> {
        let failed = |what| move |source| StateError::System { what, path: path.to_owned(), source };
        fs::create_dir_all(path).map_err(failed("make the folder"))?;
        let held = File::open(path).map_err(failed("open the folder"))?;
        let owner = held.metadata().map_err(failed("look at the folder"))?.uid();
        if owner != 0 && rustix::process::geteuid().is_root() {
            return Err(StateError::Others { path: path.to_owned(), owner });
        }
        held.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => StateError::InUse { path: path.to_owned() },
            TryLockError::Error(source) => failed("lock the folder")(source),
        })?;
        Ok(Folder { path: path.to_owned(), held })
    }

    /// What was written last; `None` if nothing ever was.
    ///
    /// # Errors
    /// If it is damaged, or cannot be read.
    pub fn load(&self) -> Result<Option<State>, StateError> {
        let path = self.path.join(FILE);
        let Some(bytes) = read(&path)? else { return Ok(None) };
        let mut document = decode(&bytes, &path)?;
        make_all(&mut document, &read(&self.path.join(CHANGES_FILE))?.unwrap_or_default(), &path)?;
        // Checksums have said that it is what was written.
        serde_json::from_value(document)
            .map(Some)
            .map_err(|error| StateError::Unknown { path, why: error.to_string() })
    }

    /// Writes what was changed, after a [`Folder::save`] by this process. At return it is durable. Returns how many
    /// bytes that took.
    ///
    /// # Errors
    /// If the system refuses. Then the state must be saved before anything else can be changed.
    pub fn save_change(&self, old: &State, new: &State) -> Result<usize, StateError> {
        let path = self.path.join(CHANGES_FILE);
        let failed = |what| {
            let path = path.clone();
            move |source| StateError::System { what, path, source }
        };
        let line = line(old, new).map_err(|source| failed("encode")(source.into()))?;
        let mut file = OpenOptions::new().append(true).open(&path).map_err(failed("open"))?;
        file.write_all(&line).map_err(failed("write"))?;
        file.sync_data().map_err(failed("make durable"))?;
        Ok(line.len())
    }

    /// Writes the state. At return it is durable. Returns how many bytes it takes.
    ///
    /// # Errors
    /// If the system refuses. The file is then the old one or the new one.
    pub fn save(&self, state: &State) -> Result<usize, StateError> {
        let (new, path) = (self.path.join(NEW_FILE), self.path.join(FILE));
        let changes = self.path.join(CHANGES_FILE);
        let failed = |what, path: &Path| {
            let path = path.to_owned();
            move |source| StateError::System { what, path, source }
        };
        let bytes = encode(state).map_err(|source| failed("encode", &path)(source.into()))?;
        let mut file = File::create(&new).map_err(failed("make", &new))?;
        file.write_all(&bytes).map_err(failed("write", &new))?;
        file.sync_all().map_err(failed("make durable", &new))?;
        fs::rename(&new, &path).map_err(failed("replace", &path))?;
        self.held.sync_all().map_err(failed("make durable", &self.path))?;
        // Not before: until now the old file needed them.
        File::create(&changes).map_err(failed("empty", &changes))?;
        self.held.sync_all().map_err(failed("make durable", &self.path))?;
        Ok(bytes.len())
    }
}

/// A file's bytes; `None` if it is not there.
fn read(path: &Path) -> Result<Option<Vec<u8>>, StateError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(StateError::System { what: "read", path: path.to_owned(), source }),
    }
}

/// A change as a line.
fn line(old: &State, new: &State) -> serde_json::Result<Vec<u8>> {
    let change = serde_json::to_string(&change::between(old, new)?)?;
    Ok(format!("{:08x} {change}\n", crc32c::crc32c(change.as_bytes())).into_bytes())
}

fn change_of(line: &[u8]) -> Option<Value> {
    let line = line.strip_suffix(b"\n")?;
    let (crc, change) = (line.get(..8)?, line.get(9..)?);
    let is_good = crc == format!("{:08x}", crc32c::crc32c(change)).as_bytes();
    serde_json::from_slice(change).ok().filter(|_| is_good)
}

/// Makes the changes that came after a document was written as a whole to `path`. If they are damaged, that file is
/// named: whoever moved only the changes away would go on with an old state.
fn make_all(document: &mut Value, changes: &[u8], path: &Path) -> Result<(), StateError> {
    let revision = |of: &Value| of["revision"].as_u64().unwrap_or(0);
    let mut lines = changes.split_inclusive(|&byte| byte == b'\n').peekable();
    while let Some(line) = lines.next() {
        let Some(change) = change_of(line) else {
            if lines.peek().is_some() {
                let why = format!("a change in {CHANGES_FILE} beside it is not what was written");
                return Err(StateError::Damaged { path: path.to_owned(), why });
            }
            break;
        };
        // Those before were there when the document was written.
        if revision(&change) > revision(document) {
            change::make(document, change);
        }
    }
    Ok(())
}

/// The file's content.
pub(super) fn encode(state: &State) -> serde_json::Result<Vec<u8>> {
    let mut body = serde_json::to_vec_pretty(state)?;
    body.push(b'\n');
    let mut bytes = format!("{MAGIC} {VERSION} crc32c {:08x}\n", crc32c::crc32c(&body)).into_bytes();
    bytes.append(&mut body);
    Ok(bytes)
}

fn decode(bytes: &[u8], path: &Path) -> Result<Value, StateError> {
    let damaged = |why: &str| StateError::Damaged { path: path.to_owned(), why: why.to_owned() };
    let end =
        bytes.iter().position(|&byte| byte == b'\n').ok_or_else(|| damaged("its first line is missing"))?;
    let (line, body) = (&bytes[..end], &bytes[end + 1..]);
    let line = std::str::from_utf8(line).unwrap_or_default();
    let words: Vec<&str> = line.split(' ').collect();
    let [MAGIC, version, "crc32c", crc] = words[..] else {
        return Err(damaged("its first line is not that of a state"));
    };
    let found = version.parse().map_err(|_| damaged("its version is no number"))?;
    if found < VERSION {
        return Err(StateError::Obsolete(path.to_owned()));
    }
    if found > VERSION {
        return Err(StateError::Version { path: path.to_owned(), found });
    }
    if crc != format!("{:08x}", crc32c::crc32c(body)) {
        return Err(damaged("its checksum is not that of its content"));
    }
    serde_json::from_slice(body)
        .map_err(|error| StateError::Damaged { path: path.to_owned(), why: error.to_string() })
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
            target_epoch: 7,
            segments: vec![SegmentState { membership_epoch: 9, replicas: vec![replica] }],
            scrub: ScrubState { began_s: Some(5), ended_s: None, at: Some((0, 17)) },
        };
        let mut state = State::new(Uuid::from_u128(1));
        state.volumes.insert(Uuid::from_u128(2), volume);
        state
    }

    #[test]
    fn what_was_saved_is_loaded_also_beside_the_remains_of_a_crash() {
        let place = tempfile::tempdir().expect("a folder");
        let folder = Folder::hold(&place.path().join("a/b")).expect("hold");
        assert_eq!(folder.load().expect("nothing there"), None);
        folder.save(&state()).expect("save");
        fs::write(place.path().join("a/b").join(NEW_FILE), "half").expect("write");
        assert_eq!(folder.load().expect("load"), Some(state()));
        folder.save(&State::new(Uuid::from_u128(8))).expect("save");
        assert_eq!(folder.load().expect("load"), Some(State::new(Uuid::from_u128(8))));
    }

    /// A folder with a state and three changes, and the states that it had in turn.
    fn changed(place: &Path) -> (Folder, Vec<State>) {
        let folder = Folder::hold(place).expect("hold");
        let mut states = vec![state()];
        folder.save(&states[0]).expect("save");
        for revision in 1..=3 {
            let mut next = states[states.len() - 1].clone();
            next.revision = revision;
            match revision {
                1 => drop(next.pools.insert("a".to_owned(), Uuid::from_u128(4))),
                2 => next.scrub_mut(Uuid::from_u128(2)).expect("it is there").at = None,
                _ => next.volumes.clear(),
            }
            folder.save_change(&states[states.len() - 1], &next).expect("save");
            states.push(next);
        }
        (folder, states)
    }

    #[test]
    fn changes_are_made_up_to_the_one_that_a_crash_cut_short() {
        let place = tempfile::tempdir().expect("a folder");
        let (folder, states) = changed(place.path());
        let path = place.path().join(CHANGES_FILE);
        let changes = fs::read(&path).expect("read");
        let ends: Vec<usize> = (1..=changes.len()).filter(|end| changes[end - 1] == b'\n').collect();
        for end in 0..=changes.len() {
            fs::write(&path, &changes[..end]).expect("write");
            let whole = ends.iter().filter(|one| **one <= end).count();
            assert_eq!(folder.load().expect("load").as_ref(), Some(&states[whole]), "{end} bytes");
        }
        // The newest whole state may be there before older changes have gone.
        let [_, _, third, last] = &states[..] else { unreachable!("there are four") };
        folder.save(third).expect("save");
        fs::write(&path, &changes).expect("write");
        assert_eq!(folder.load().expect("load").as_ref(), Some(last));
    }

    #[test]
    fn a_broken_change_before_others_is_noticed() {
        let place = tempfile::tempdir().expect("a folder");
        let (folder, _) = changed(place.path());
        let path = place.path().join(CHANGES_FILE);
        let mut changes = fs::read(&path).expect("read");
        changes[20] ^= 1;
        fs::write(&path, &changes).expect("write");
        let error = folder.load().expect_err("it is damaged");
        let whole = place.path().join(FILE);
        assert!(matches!(&error, StateError::Damaged { path: at, .. } if *at == whole), "{error}");
    }

    #[test]
    fn a_folder_belongs_to_one_holder() {
        let place = tempfile::tempdir().expect("a folder");
        let held = Folder::hold(place.path()).expect("hold");
        assert!(matches!(Folder::hold(place.path()), Err(StateError::InUse { .. })));
        drop(held);
        Folder::hold(place.path()).expect("it is free again");
    }

    #[test]
    fn a_change_of_any_byte_is_noticed() {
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
    fn a_later_version_is_named() {
        let obsolete = decode(b"ashlar-state 1 crc32c 00000000\n", Path::new("/x/state"));
        assert!(matches!(obsolete, Err(StateError::Obsolete(_))), "{obsolete:?}");
        let error = decode(b"ashlar-state 3 crc32c 00000000\n", Path::new("/x/state")).expect_err("too new");
        assert_eq!(error.to_string(), "/x/state has version 3, and this program knows 2");
    }
}
