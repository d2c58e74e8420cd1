//! Runs system calls on devices that may never respond, such as a volume whose target is this very process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The paths on which a call has timed out and not yet returned. A hung device thus costs one timeout and one thread.
#[derive(Debug, Clone, Default)]
pub struct DeviceProbes(Arc<Mutex<BTreeMap<PathBuf, Weak<()>>>>);

impl DeviceProbes {
    /// Runs `work` on a thread of its own, for which not even a shutdown waits.
    ///
    /// # Errors
    /// Fails if it takes longer than `timeout`, or if an earlier call on `path` still does.
    pub async fn run<T: Send + 'static>(
        &self,
        path: &Path,
        timeout: Duration,
        work: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> io::Result<T> {
        let hung = || io::Error::new(io::ErrorKind::TimedOut, "the device does not respond");
        self.0.lock().retain(|_, thread| thread.strong_count() > 0);
        if self.0.lock().contains_key(path) {
            return Err(hung());
        }
        let (reply, response) = oneshot::channel();
        let running = Arc::new(());
        let owned = path.to_owned();
        let thread = Arc::downgrade(&running);
        let spawned = thread::Builder::new().name("probe".to_owned()).spawn(move || {
            let result = work(&owned);
            let _ = reply.send(result);
            drop(running);
        });
        spawned.inspect_err(ashlar_reactor::shortage::record)?;
        let Ok(result) = tokio::time::timeout(timeout, response).await else {
            tracing::warn!(path = %path.display(), ?timeout, "device does not respond; skipping it until it does");
            self.0.lock().insert(path.to_owned(), thread);
            return Err(hung());
        };
        result.map_err(io::Error::other)
    }
}

#[cfg(test)]
#[tokio::test]
async fn hung_device_is_skipped_until_it_responds_and_blocks_no_other() {
    let probes = DeviceProbes::default();
    let hung = Path::new("hung");
    let forever = Duration::from_secs(3600);
    let (release, released) = std::sync::mpsc::channel::<()>();
    assert!(probes.run(hung, Duration::from_millis(1), move |_| released.recv()).await.is_err());
    assert!(probes.run(hung, forever, |_| ()).await.is_err());
    assert!(probes.run(Path::new("other"), forever, |_| ()).await.is_ok());
    drop(release);
    while probes.run(hung, forever, |_| ()).await.is_err() {
        tokio::task::yield_now().await;
    }
}
