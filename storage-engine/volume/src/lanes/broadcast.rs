//! Operations on all lanes of a device, whichever cores run them.

use ashlar_io::DeviceId;

use crate::data_core::Deletion;
use crate::error::EngineError;
use crate::platform::{CoreStopped, Platform};

/// Fails all pending and future operations on a device.
pub(crate) async fn stop_lanes(
    platform: &impl Platform,
    device: DeviceId,
    reason: String,
) -> Result<(), CoreStopped> {
    let stopped = platform.on_all_cores(move |core| async move {
        for lane in &core.lanes_of(device) {
            lane.stop(&reason);
        }
    });
    stopped.await.map(drop)
}

/// Deletes shards from a device.
pub(crate) async fn free_on_device(
    platform: &impl Platform,
    device: DeviceId,
    deletion: Deletion,
) -> Result<(), EngineError> {
    let results = platform.on_all_cores(move |core| async move { core.free(device, deletion).await }).await?;
    results.into_iter().collect::<Result<(), _>>().map_err(|error| EngineError::Free(device, error))
}
