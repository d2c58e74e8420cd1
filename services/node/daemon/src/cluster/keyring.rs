//! Keeps the agent supplied with the contents of the keyring file (ENCRYPTION E10, E14).

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::rc::Rc;
use std::sync::Once;
use std::time::Duration;

use ashlar_agent::Agent;
use ashlar_cipher::{Keyring, KeyringError};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::environment::NodeEnvironment;
use crate::config::Config;

/// Interval between reads. A secret store replaces the file without notice.
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// How long a read may hang before the file counts as unusable.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Differs whenever a file has been changed or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileVersion {
    inode: (u64, u64),
    changed_at: (i64, i64),
    bytes: u64,
}

impl FileVersion {
    fn of(path: &Path) -> io::Result<Self> {
        let file = fs::metadata(path)?;
        Ok(Self {
            inode: (file.dev(), file.ino()),
            changed_at: (file.ctime(), file.ctime_nsec()),
            bytes: file.len(),
        })
    }
}

/// Makes a file durable, with the directories and links that lead to it. `cp` does not, and a key that a power cut
/// takes away after its activation locks every volume that it has wrapped.
fn sync(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    let named = std::path::absolute(path)?;
    let resolved = path.canonicalize()?;
    for part in resolved.ancestors().chain(named.ancestors().skip(1)) {
        let synced = match File::open(part) {
            // A directory need only be searchable.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                rustix::fs::syncfs(&file).map_err(Into::into)
            }
            opened => opened.and_then(|part| part.sync_all()),
        };
        match synced {
            // Such a file system has nothing to write.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::InvalidInput | ErrorKind::ReadOnlyFilesystem | ErrorKind::Unsupported
                ) => {}
            result => result?,
        }
    }
    Ok(())
}

/// Returns the keys once they are durable. The file is synced unless it still has the version `synced`.
fn read(
    path: &Path,
    state_directory: &Path,
    synced: Option<FileVersion>,
) -> Result<(Keyring, FileVersion), KeyringError> {
    if let Ok(state_directory) = state_directory.canonicalize()
        && let Ok(path) = path.canonicalize()
        && path.starts_with(state_directory)
    {
        return Err(io::Error::other("it must not be in the state directory").into());
    }
    // Opening a FIFO would block.
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file").into());
    }
    let keyring: Keyring = ashlar_text_file::read(path, ashlar_text_file::Kind::KEYRING)?.parse()?;
    let version = FileVersion::of(path)?;
    if synced != Some(version) {
        sync(path).map_err(|error| io::Error::other(format!("failed to sync it: {error}")))?;
    }
    if let Some(warning) = Keyring::permission_warning(path) {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| tracing::warn!("{warning}"));
    }
    // A core dump would have the keys.
    set_dumpable_behavior(DumpableBehavior::NotDumpable).map_err(io::Error::from)?;
    Ok((keyring, version))
}

/// Reads the file once, so that the node's first volumes need not move elsewhere, and then periodically.
pub(super) async fn start_reloading(agent: &Rc<Agent<NodeEnvironment>>, config: &Config) {
    let reader = Rc::clone(agent);
    let path = config.keyring.clone();
    let state_directory = config.state_directory.clone();
    let (started, has_started) = oneshot::channel::<()>();
    agent.engine().spawn(async move {
        let failed = |cause: &dyn std::fmt::Display| format!("failed to read {}: {cause}", path.display());
        let mut started = Some(started);
        let mut synced = None;
        loop {
            let path = path.clone();
            let state_directory = state_directory.clone();
            // A read that hangs is not repeated, because each takes a thread.
            let mut reading = spawn_blocking(move || read(&path, &state_directory, synced));
            loop {
                let result = timeout(READ_TIMEOUT, &mut reading).await;
                reader.set_keyring(match &result {
                    Ok(Ok(Ok((keyring, version)))) => {
                        synced = Some(*version);
                        Ok(keyring.clone())
                    }
                    Ok(Ok(Err(error))) => Err(failed(error)),
                    Ok(Err(panic)) => Err(failed(panic)),
                    Err(elapsed) => Err(failed(elapsed)),
                });
                drop(started.take());
                if result.is_ok() {
                    break;
                }
            }
            sleep(READ_INTERVAL).await;
        }
    });
    // Dropping the sender is the signal.
    let _ = has_started.await;
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use ashlar_cipher::{MasterKey, SystemEntropy};
    use ashlar_tests::command::succeed;

    use super::*;

    /// ext4, XFS and Btrfs give a new file its blocks only when they write it.
    #[test]
    fn keys_are_on_the_disk_once_they_have_been_read() {
        let directory = tempfile::tempdir_in(ashlar_tests::target_directory()).expect("create directory");
        let path = directory.path().join("keyring");
        let key = MasterKey::generate(&SystemEntropy).expect("generate key");
        fs::write(&path, key.expose_line()).expect("write keyring");
        read(&path, &directory.path().join("state"), None).expect("read keyring");
        let extents = succeed(Command::new("/sbin/filefrag").arg("-v").arg(&path));
        assert!(extents.contains("1 extent found") && !extents.contains("delalloc"), "{extents}");
    }
}
