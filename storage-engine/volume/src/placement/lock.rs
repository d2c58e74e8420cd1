//! The placement lock, which serializes opening, freeing and moving shards with attaching and detaching devices.

use ashlar_io::PoolId;
use tokio::sync::{Mutex, MutexGuard};

use super::map::PlacementMap;

/// The owner of the node's only placement map. A function that takes the map therefore runs under the lock.
#[derive(Debug, Default)]
pub struct Placement(Mutex<PlacementMap>);

impl Placement {
    /// The lock must never be held while waiting for the control plane. Its holder may be blocked on a hung device
    /// until hotplug stops the lanes of that device.
    pub(crate) async fn lock(&self) -> MutexGuard<'_, PlacementMap> {
        self.0.lock().await
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, PlacementMap>> {
        self.0.try_lock().ok()
    }

    /// Returns whether a pool has a device that can take new shards.
    pub async fn has_usable_device(&self, pool: PoolId) -> bool {
        self.lock().await.usable_devices().contains_key(&pool)
    }
}
