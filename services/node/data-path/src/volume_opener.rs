//! The NVMe-oF target's handle on a volume, from which each core opens its [`VolumeBackend`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_agent::ReservationClient;
use ashlar_backend::{BackendError, BackendInfo};
use ashlar_io::VolumeId;
use ashlar_reactor::CoreId;
use ashlar_target::backend::OpenBackend;

use crate::volume_backend::VolumeBackend;

/// An exported volume. Clones share its size.
#[derive(Debug, Clone)]
pub struct VolumeOpener {
    id: VolumeId,
    name: Arc<str>,
    bytes: Arc<AtomicU64>,
    /// Whether hosts must flush. This is the volume's mode and does not follow its devices, which can change at any
    /// time (NVME N16).
    has_cache: bool,
    reservations: ReservationClient,
}

impl VolumeOpener {
    pub fn new(
        id: VolumeId,
        name: &str,
        bytes: u64,
        has_cache: bool,
        reservations: ReservationClient,
    ) -> Self {
        Self { id, name: name.into(), bytes: Arc::new(bytes.into()), has_cache, reservations }
    }

    /// Records a resize. Call this before resizing the namespace, which must fit in the volume.
    pub fn set_bytes(&self, bytes: u64) {
        self.bytes.store(bytes, Ordering::Release);
    }
}

impl OpenBackend for VolumeOpener {
    type Backend = VolumeBackend;

    fn info(&self) -> BackendInfo {
        BackendInfo {
            bytes: self.bytes.load(Ordering::Acquire),
            // The shard handles sub-block writes by read-modify-write.
            access_bytes: 512,
            volatile_cache: self.has_cache,
        }
    }

    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }

    async fn open(&self, _: CoreId) -> Result<VolumeBackend, BackendError> {
        VolumeBackend::open(self.id, self.reservations.clone())
    }
}
