//! The secret with which a node plugin claims the attachments of its worker (CONTROL C71).

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use tempfile::NamedTempFile;
use uuid::Uuid;

/// Returns the key beside the plugin's socket, and creates it at the first start. The kubelet needs that directory on
/// the host, so it outlasts the pod.
pub(crate) fn load_or_create(socket: &Path) -> io::Result<String> {
    let path = std::path::absolute(socket)?.with_file_name("worker.key");
    let key = match ashlar_text_file::read_value(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => create(&path),
        read => read.map(|key| key.as_str().to_owned()),
    };
    key.map_err(|error| io::Error::other(format!("failed to load or create {}: {error}", path.display())))
}

fn create(path: &Path) -> io::Result<String> {
    let directory = path.parent().ok_or(ErrorKind::InvalidInput)?;
    let key = Uuid::new_v4().simple().to_string();
    // Only its owner can read a temporary file.
    let mut file = NamedTempFile::new_in(directory)?;
    writeln!(file, "{key}")?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    File::open(directory)?.sync_all()?;
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_outlasts_a_restart_and_differs_between_workers() {
        let workers = [(); 2].map(|()| tempfile::tempdir().expect("create directory"));
        let key = |worker: usize| load_or_create(&workers[worker].path().join("csi.sock")).expect("load key");
        assert_eq!(key(0), key(0));
        assert_ne!(key(0), key(1));
    }
}
