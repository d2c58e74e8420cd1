//! The socket on which the plugin listens.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;

/// Delay after a failed accept. tonic retries at once, and would spin while the process has no file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Extracts the socket path from `unix:///PATH`, `unix:/PATH` or a bare path.
pub(crate) fn path(endpoint: &str) -> io::Result<&Path> {
    let path = endpoint.strip_prefix("unix:").unwrap_or(endpoint);
    let path = path.strip_prefix("//").unwrap_or(path);
    if path.is_empty() || path.contains("://") {
        return Err(io::Error::other(format!(
            "invalid endpoint {endpoint}: expected a Unix socket such as unix:///csi/csi.sock"
        )));
    }
    Ok(Path::new(path))
}

/// Listens on `endpoint`. The socket is restricted to its owner because its clients can delete volumes.
pub(crate) fn listen(endpoint: &str) -> io::Result<impl Stream<Item = io::Result<UnixStream>> + use<>> {
    let path = path(endpoint)?;
    let failed = |operation, error: io::Error| {
        io::Error::other(format!("failed to {operation} {}: {error}", path.display()))
    };
    match fs::symlink_metadata(path) {
        // A stale socket from a previous process.
        Ok(metadata) if metadata.file_type().is_socket() => {
            fs::remove_file(path).map_err(|error| failed("remove stale socket", error))?;
        }
        Ok(_) => {
            return Err(io::Error::other(format!(
                "{} exists and is not a socket; refusing to replace it",
                path.display()
            )));
        }
        Err(_) => {}
    }
    let listener = UnixListener::bind(path).map_err(|error| failed("bind socket", error))?;
    let owner_only = fs::Permissions::from_mode(0o600);
    fs::set_permissions(path, owner_only).map_err(|error| failed("set permissions of socket", error))?;
    Ok(UnixListenerStream::new(listener).or_else(|error| async move {
        tokio::time::sleep(ACCEPT_BACKOFF).await;
        Err::<UnixStream, _>(error)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_unix_endpoints_and_rejects_others() {
        for endpoint in ["unix:///csi/csi.sock", "unix:/csi/csi.sock", "/csi/csi.sock"] {
            assert_eq!(path(endpoint).ok(), Some(Path::new("/csi/csi.sock")));
        }
        for endpoint in ["", "unix://", "tcp://127.0.0.1:1"] {
            assert!(path(endpoint).is_err(), "{endpoint}");
        }
    }
}
