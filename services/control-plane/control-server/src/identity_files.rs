//! The small files that identify a member: its record and its keyring (CONTROL C84).
//!
//! Everything else in the control directory can be fetched from the other members, but only with these. Each is
//! therefore stored twice: in the control directory, and in `control.identity` beside it. The outer copy is written
//! first, so it is never the older one, even if the control directory is rolled back.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use ashlar_control::ids::DiskId;

/// Returns the directory of the outer copies. A staged or archived control directory, whose name has an extension, has
/// none.
fn copy_directory(directory: &Path) -> Option<PathBuf> {
    directory.extension().is_none().then(|| directory.with_extension("identity"))
}

/// Reads and decodes a file, or returns `None` if it does not exist.
pub(crate) fn read_file<T>(path: &Path, decode: fn(&[u8]) -> io::Result<T>) -> io::Result<Option<T>> {
    match fs::read(path) {
        Ok(bytes) => decode(&bytes).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the file `name` from its newest intact copy. `owner` returns the member that decoded contents belong to.
pub(crate) fn read<T>(
    directory: &Path,
    name: &str,
    decode: fn(&[u8]) -> io::Result<T>,
    owner: fn(&T) -> DiskId,
) -> io::Result<Option<T>> {
    let inner = read_file(&directory.join(name), decode);
    let outer = copy_directory(directory).and_then(|copies| read_file(&copies.join(name), decode).ok()?);
    match (inner, outer) {
        // The control directory was replaced with that of another member, to which its databases belong.
        (Ok(Some(inner)), Some(outer)) if owner(&inner) != owner(&outer) => Ok(Some(inner)),
        (_, Some(outer)) => Ok(Some(outer)),
        (inner, None) => inner,
    }
}

/// Durably replaces each copy of the file `name` that has other contents, and creates the directories if necessary.
pub(crate) fn write(directory: &Path, name: &str, contents: &[u8]) -> io::Result<()> {
    for directory in copy_directory(directory).as_deref().into_iter().chain([directory]) {
        let path = directory.join(name);
        if fs::read(&path).is_ok_and(|stored| stored == contents) {
            continue;
        }
        if !directory.exists() {
            fs::create_dir_all(directory)?;
            sync_parent(directory)?;
        }
        write_file(&path, contents)?;
    }
    Ok(())
}

/// Replaces a file atomically and durably. Only the owner can read it.
pub(crate) fn write_file(path: &Path, contents: &[u8]) -> io::Result<()> {
    let new = path.with_added_extension("new");
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
    file.write_all(contents)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    sync_parent(path)
}

/// Removes the outer copies. Call it before a node gives up its identity.
pub(crate) fn remove_copies(directory: &Path) -> io::Result<()> {
    let Some(copies) = copy_directory(directory).filter(|copies| copies.exists()) else { return Ok(()) };
    fs::remove_dir_all(&copies)?;
    sync_parent(&copies)
}

pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    /// The contents are an owner and a version.
    fn load(directory: &Path) -> Option<[u8; 2]> {
        let decode = |bytes: &[u8]| <[u8; 2]>::try_from(bytes).map_err(io::Error::other);
        read(directory, "file", decode, |[owner, _]| DiskId(Uuid::from_u128((*owner).into()))).expect("read")
    }

    #[test]
    fn file_survives_the_loss_or_rollback_of_either_copy() {
        let temp = tempfile::tempdir().expect("create directory");
        let directory = temp.path().join("control");
        let inner = directory.join("file");
        let outer = temp.path().join("control.identity/file");
        for (path, contents) in [(&inner, &[1, 1][..]), (&inner, &[0]), (&outer, &[0])] {
            write(&directory, "file", &[1, 2]).expect("write both copies");
            fs::write(path, contents).expect("damage one copy");
            assert_eq!(load(&directory), Some([1, 2]), "{path:?} has {contents:?}");
        }
        write(&directory, "file", &[1, 2]).expect("write both copies");
        fs::write(&inner, [9, 1]).expect("install another member's file");
        assert_eq!(load(&directory), Some([9, 1]));
        fs::remove_dir_all(&directory).expect("remove directory");
        assert_eq!(load(&directory), Some([1, 2]));
        remove_copies(&directory).expect("remove copies");
        assert_eq!(load(&directory), None);
    }
}
