//! Stores that a device may have lost its cache, as soon as a lane finds that out (PROTOCOL R3).
//!
//! The cache ID of a file does not change when the drive below it is reset, and the kernel reports the failed flush
//! only once. The control plane learns of it after the next poll at the earliest, and only with a quorum. A process
//! that ended before then would leave its successor with an unchanged ID.

use ashlar_io::DeviceId;
use tokio::sync::mpsc;

use crate::state::MetadataStore;

/// Can be used on any core.
#[derive(Debug, Clone)]
pub(crate) struct CacheFailures(mpsc::UnboundedSender<DeviceId>);

impl CacheFailures {
    /// Also returns the task that updates the node state. It ends when all clones have been dropped.
    pub(crate) fn new(metadata: MetadataStore) -> (Self, impl Future<Output = ()>) {
        let (sender, mut devices) = mpsc::unbounded_channel();
        let task = async move {
            while let Some(device) = devices.recv().await {
                // The metadata store logs its errors.
                let _ = metadata.update(move |state| state.record_cache_failure(device)).await;
            }
        };
        (Self(sender), task)
    }

    pub(crate) fn record(&self, device: DeviceId) {
        // Fails only at shutdown.
        let _ = self.0.send(device);
    }
}
