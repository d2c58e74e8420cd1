//! Backing storage of a namespace: opening it, resizing it online, and dispatching I/O to it.

use std::fs;
use std::io::{self, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_agent::ReservationClient;
use ashlar_config::{self as config, BackendSettings, NamespaceSettings, RawExtent};
use ashlar_nvme::Status;
use ashlar_nvme::reservation::{Change, Issuer, Reservations};
use ashlar_reactor::{CoreId, CoresHandle, Error as ReactorError};
use ashlar_target::backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Durability, OpenBackend, Provisioning,
    ReadData, WriteData,
};
use ashlar_target::backends::{AnyBackend, AnyOpener, BackendSource, PageCache, PrepareError};
use uuid::Uuid;

use crate::volume_backend::{VOLUME_INFO, VolumeBackend};

/// Error opening or resizing a namespace's storage.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The backend could not be opened or resized.
    #[error(transparent)]
    Prepare(#[from] PrepareError),
    /// The size of a file or device could not be determined.
    #[error("failed to determine the size of {}: {source}", path.display())]
    Size {
        /// The file or device.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The blocking task that opens the storage panicked or was canceled.
    #[error("storage open task failed: {0}")]
    Join(#[from] tokio::task::JoinError),
    /// A data core could not be reached.
    #[error("failed to reach data core: {0}")]
    Core(#[from] ReactorError),
}

/// The kind of storage behind a namespace.
#[derive(Debug, Clone)]
enum Kind {
    /// An unreplicated null, memory or raw backend.
    Plain(Arc<AnyOpener>),
    /// A replicated volume.
    Volume { id: Uuid, name: Arc<str>, reservations: ReservationClient },
}

/// The storage of one namespace. Clones share the same storage.
#[derive(Debug, Clone)]
pub struct Storage {
    kind: Kind,
    /// Current size in bytes, updated on resize.
    bytes: Arc<AtomicU64>,
}

impl Storage {
    /// Opens the backend of a static namespace.
    ///
    /// # Errors
    /// Fails if the file or device cannot be opened.
    pub async fn prepare(cores: &CoresHandle, settings: &BackendSettings) -> Result<Self, StorageError> {
        let source = plain_source(settings);
        let count = cores.count();
        // Opening a device can block.
        let opened = tokio::task::spawn_blocking(move || source.claim()).await??;
        let opener = cores.run_on(CoreId(0), move || AnyOpener::prepare(opened, count)).await??;
        Ok(Self { bytes: Arc::new(opener.info().bytes.into()), kind: Kind::Plain(Arc::new(opener)) })
    }

    /// Wraps a volume.
    pub fn from_volume(id: Uuid, name: &str, bytes: u64, reservations: ReservationClient) -> Self {
        Self { kind: Kind::Volume { id, name: name.into(), reservations }, bytes: Arc::new(bytes.into()) }
    }

    /// Sets the size in bytes.
    pub fn set_bytes(&self, bytes: u64) {
        self.bytes.store(bytes, Ordering::Release);
    }

    /// Grows a static namespace to match `settings` and returns the new size in bytes.
    ///
    /// # Errors
    /// Fails if a file cannot grow or a device is too small.
    pub fn resize(&self, settings: &BackendSettings) -> Result<u64, StorageError> {
        let bytes = match settings {
            BackendSettings::Null { bytes }
            | BackendSettings::Memory { bytes, .. }
            | BackendSettings::Raw { extent: RawExtent::Create { bytes }, .. } => *bytes,
            BackendSettings::Raw { path, extent: RawExtent::Whole, .. } => {
                size_of_file(path).map_err(|source| StorageError::Size { path: path.clone(), source })?
            }
        };
        if let Kind::Plain(opener) = &self.kind {
            opener.resize(bytes)?;
        }
        self.bytes.store(bytes, Ordering::Release);
        Ok(bytes)
    }
}

impl OpenBackend for Storage {
    type Backend = NodeBackend;

    fn info(&self) -> BackendInfo {
        let info = match &self.kind {
            Kind::Plain(opener) => opener.info(),
            Kind::Volume { .. } => VOLUME_INFO,
        };
        BackendInfo { bytes: self.bytes.load(Ordering::Acquire), ..info }
    }

    fn volume(&self) -> Option<Uuid> {
        match &self.kind {
            Kind::Plain(_) => None,
            Kind::Volume { id, .. } => Some(*id),
        }
    }

    fn name(&self) -> Option<&str> {
        match &self.kind {
            Kind::Plain(_) => None,
            Kind::Volume { name, .. } => Some(name),
        }
    }

    async fn open(&self, core: CoreId) -> Result<NodeBackend, BackendError> {
        match &self.kind {
            Kind::Plain(opener) => opener.open(core).await.map(NodeBackend::Plain),
            Kind::Volume { id, reservations, .. } => {
                VolumeBackend::open(*id, reservations.clone()).map(NodeBackend::Volume)
            }
        }
    }
}

/// One core's handle on the storage of a namespace.
#[derive(Debug)]
pub enum NodeBackend {
    /// An unreplicated null, memory or raw backend.
    Plain(AnyBackend),
    Volume(VolumeBackend),
}

impl Backend for NodeBackend {
    #[inline]
    fn try_admit(&self, bytes: u64) -> bool {
        match self {
            NodeBackend::Plain(_) => true,
            NodeBackend::Volume(backend) => backend.try_admit(bytes),
        }
    }

    async fn admit(&self, bytes: u64) {
        if let NodeBackend::Volume(backend) = self {
            backend.admit(bytes).await;
        }
    }

    fn provisioning(&self) -> Provisioning {
        match self {
            NodeBackend::Plain(backend) => backend.provisioning(),
            NodeBackend::Volume(backend) => backend.provisioning(),
        }
    }

    #[inline]
    async fn read(&self, range: ByteRange, cancel: &CancelToken) -> Result<ReadData, BackendError> {
        match self {
            NodeBackend::Plain(backend) => backend.read(range, cancel).await,
            NodeBackend::Volume(backend) => backend.read(range, cancel).await,
        }
    }

    #[inline]
    async fn write(
        &self,
        range: ByteRange,
        data: WriteData,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        match self {
            NodeBackend::Plain(backend) => backend.write(range, data, durability, cancel).await,
            NodeBackend::Volume(backend) => backend.write(range, data, durability, cancel).await,
        }
    }

    async fn flush(&self) -> Result<(), BackendError> {
        match self {
            NodeBackend::Plain(backend) => backend.flush().await,
            NodeBackend::Volume(backend) => backend.flush().await,
        }
    }

    async fn clear(
        &self,
        range: ByteRange,
        mode: Clear,
        durability: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        match self {
            NodeBackend::Plain(backend) => backend.clear(range, mode, durability, cancel).await,
            NodeBackend::Volume(backend) => backend.clear(range, mode, durability, cancel).await,
        }
    }

    async fn reservations(&self) -> Result<Arc<Reservations>, Status> {
        match self {
            NodeBackend::Plain(backend) => backend.reservations().await,
            NodeBackend::Volume(backend) => backend.reservations().await,
        }
    }

    async fn change_reservations(&self, host: Issuer, change: Change) -> Result<(), Status> {
        match self {
            NodeBackend::Plain(backend) => backend.change_reservations(host, change).await,
            NodeBackend::Volume(backend) => backend.change_reservations(host, change).await,
        }
    }
}

/// Size of a file or block device.
fn size_of_file(path: &Path) -> io::Result<u64> {
    fs::File::open(path)?.seek(SeekFrom::End(0))
}

fn plain_source(settings: &BackendSettings) -> BackendSource {
    match settings {
        BackendSettings::Null { bytes } => BackendSource::Null { bytes: *bytes },
        BackendSettings::Memory { bytes, memory_max } => {
            BackendSource::Memory { bytes: *bytes, memory_max: *memory_max }
        }
        BackendSettings::Raw { path, extent, page_cache } => BackendSource::Raw {
            path: path.clone(),
            create_bytes: match extent {
                RawExtent::Whole => None,
                RawExtent::Create { bytes } => Some(*bytes),
            },
            page_cache: match page_cache {
                config::PageCache::Bypassed => PageCache::Bypassed,
                config::PageCache::Used => PageCache::Used,
            },
        },
    }
}

/// Returns the configured namespace size in logical blocks, or `None` to use the whole file or device.
pub fn blocks(settings: &NamespaceSettings) -> Option<u64> {
    let bytes = match &settings.backend {
        BackendSettings::Null { bytes }
        | BackendSettings::Memory { bytes, .. }
        | BackendSettings::Raw { extent: RawExtent::Create { bytes }, .. } => *bytes,
        BackendSettings::Raw { extent: RawExtent::Whole, .. } => return None,
    };
    Some(bytes >> settings.block_size.shift())
}
