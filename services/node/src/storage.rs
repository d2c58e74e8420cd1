//! Backing storage of a namespace: opening it, resizing it online, and dispatching I/O to it.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_reactor::{CoreId, CoresHandle, Error as ReactorError};
use ashlar_target::backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Durability, OpenBackend, ReadData,
    WriteData,
};
use ashlar_target::backends::{AnyBackend, AnyOpener, BackendSource, PageCache, PrepareError};
use uuid::Uuid;

use crate::config::{self, BackendSettings, NamespaceSettings, RawExtent, VolumeSettings};
use crate::volumes::{Engine, EngineError, VolumeBackend, VolumeHandle};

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
    /// A volume could not be opened.
    #[error(transparent)]
    Volume(#[from] EngineError),
    /// There were no pools when the node started.
    #[error("cannot open volume {0}: no pools were configured at startup; restart the node")]
    NoPools(config::Name),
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
    /// A volume on this node's pools.
    Volume(VolumeHandle),
}

/// The storage of one namespace. Clones share the same storage.
#[derive(Debug, Clone)]
pub struct Storage {
    kind: Kind,
    /// Current size in bytes, updated on resize.
    bytes: Arc<AtomicU64>,
}

/// Node resources needed to open storage.
#[derive(Debug, Clone)]
pub struct StorageContext {
    /// The data cores.
    pub cores: CoresHandle,
    /// The storage engine, if pools are configured.
    pub engine: Option<Arc<Engine>>,
}

impl Storage {
    /// Opens the backend described by `settings`. Volume backends are looked up in `volumes`.
    ///
    /// # Errors
    /// Fails if the file, device or volume cannot be opened.
    pub async fn prepare(
        context: &StorageContext,
        settings: &BackendSettings,
        volumes: &BTreeMap<config::Name, VolumeSettings>,
    ) -> Result<Self, StorageError> {
        let kind = match plain_source(settings) {
            Ok(source) => {
                let count = context.cores.count();
                // Opening a device can block.
                let opened = tokio::task::spawn_blocking(move || source.claim()).await??;
                // Any core will do.
                let prepared = context
                    .cores
                    .run_on(CoreId(0), move || async move { AnyOpener::prepare(opened, count).await });
                Kind::Plain(Arc::new(prepared.await??))
            }
            Err(name) => match (&context.engine, volumes.get(name)) {
                (Some(engine), Some(settings)) => Kind::Volume(engine.open(name, settings).await?),
                _ => return Err(StorageError::NoPools(name.clone())),
            },
        };
        let bytes = match &kind {
            Kind::Plain(opener) => opener.info().bytes,
            Kind::Volume(volume) => volume.bytes(),
        };
        Ok(Self { kind, bytes: Arc::new(AtomicU64::new(bytes)) })
    }

    /// Wraps a cluster volume.
    pub fn from_volume(volume: VolumeHandle) -> Self {
        let bytes = Arc::new(AtomicU64::new(volume.bytes()));
        Self { kind: Kind::Volume(volume), bytes }
    }

    /// Sets the size in bytes and returns the previous size.
    pub fn set_bytes(&self, bytes: u64) -> u64 {
        self.bytes.swap(bytes, Ordering::AcqRel)
    }

    /// Grows the storage to match `settings` and returns the new size in bytes. Volume backends are looked up in
    /// `volumes`.
    ///
    /// # Errors
    /// Fails if a file cannot grow, a device is too small, or a volume cannot be reopened at the new size.
    pub async fn resize(
        &self,
        context: &StorageContext,
        settings: &BackendSettings,
        volumes: &BTreeMap<config::Name, VolumeSettings>,
    ) -> Result<u64, StorageError> {
        let bytes = match settings {
            BackendSettings::Null { bytes }
            | BackendSettings::Memory { bytes, .. }
            | BackendSettings::Volume { bytes, .. }
            | BackendSettings::Raw { extent: RawExtent::Create { bytes }, .. } => *bytes,
            BackendSettings::Raw { path, extent: RawExtent::Whole, .. } => {
                size_of_file(path).map_err(|source| StorageError::Size { path: path.clone(), source })?
            }
        };
        match (&self.kind, settings) {
            (Kind::Plain(opener), _) => opener.resize(bytes)?,
            (Kind::Volume(_), BackendSettings::Volume { name, .. }) => {
                let (Some(engine), Some(settings)) = (&context.engine, volumes.get(name)) else {
                    return Err(StorageError::NoPools(name.clone()));
                };
                if self.bytes.load(Ordering::Acquire) != bytes {
                    engine.open(name, settings).await?;
                }
            }
            // A change of backend replaces the namespace, so it never gets here as a resize.
            (Kind::Volume(_), _) => {}
        }
        self.bytes.store(bytes, Ordering::Release);
        Ok(bytes)
    }

    /// Closes the storage. The namespace must already have been removed.
    pub async fn close(&self, context: &StorageContext) {
        if let (Kind::Volume(volume), Some(engine)) = (&self.kind, &context.engine) {
            engine.close(volume.id()).await;
        }
    }
}

impl OpenBackend for Storage {
    type Backend = NodeBackend;

    fn info(&self) -> BackendInfo {
        let info = match &self.kind {
            Kind::Plain(opener) => opener.info(),
            Kind::Volume(volume) => volume.info(),
        };
        BackendInfo { bytes: self.bytes.load(Ordering::Acquire), ..info }
    }

    fn volume(&self) -> Option<Uuid> {
        match &self.kind {
            Kind::Plain(_) => None,
            Kind::Volume(volume) => Some(volume.id()),
        }
    }

    async fn open(&self, core: CoreId) -> Result<NodeBackend, BackendError> {
        match &self.kind {
            Kind::Plain(opener) => opener.open(core).await.map(NodeBackend::Plain),
            Kind::Volume(volume) => volume.open(core).await.map(NodeBackend::Volume),
        }
    }
}

/// One core's handle on the storage of a namespace.
#[derive(Debug)]
pub enum NodeBackend {
    /// An unreplicated null, memory or raw backend.
    Plain(AnyBackend),
    /// A volume.
    Volume(VolumeBackend),
}

impl Backend for NodeBackend {
    async fn read(&self, range: ByteRange) -> Result<ReadData, BackendError> {
        match self {
            NodeBackend::Plain(backend) => backend.read(range).await,
            NodeBackend::Volume(backend) => backend.read(range).await,
        }
    }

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
}

/// Size of a file or block device.
fn size_of_file(path: &Path) -> io::Result<u64> {
    fs::File::open(path)?.seek(SeekFrom::End(0))
}

/// Converts the settings to a plain backend source. For a volume backend, returns the volume name as `Err`.
fn plain_source(settings: &BackendSettings) -> Result<BackendSource, &config::Name> {
    Ok(match settings {
        BackendSettings::Volume { name, .. } => return Err(name),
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
    })
}

/// Returns the configured namespace size in logical blocks, or `None` to use the whole file or device.
pub fn blocks(settings: &NamespaceSettings) -> Option<u64> {
    let bytes = match &settings.backend {
        BackendSettings::Null { bytes }
        | BackendSettings::Memory { bytes, .. }
        | BackendSettings::Volume { bytes, .. }
        | BackendSettings::Raw { extent: RawExtent::Create { bytes }, .. } => *bytes,
        BackendSettings::Raw { extent: RawExtent::Whole, .. } => return None,
    };
    Some(bytes >> settings.block_size.shift())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::{Duration, Instant};

    use ashlar_reactor::{Cores, CoresConfig};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);

    #[tokio::test(flavor = "multi_thread")]
    async fn storage_is_opened_and_sized_without_a_data_core() {
        let directory = tempfile::tempdir().expect("create temp directory");
        let path = directory.path().join("file");
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let handle = cores.handle();
        // Block the only core until it is released.
        let (release, released) = mpsc::channel::<()>();
        let busy = handle.run_on(CoreId(0), move || async move { released.recv().is_ok() });
        let settings = BackendSettings::Raw {
            path: path.clone(),
            extent: RawExtent::Create { bytes: 1 << 20 },
            page_cache: config::PageCache::Used,
        };
        let context = StorageContext { cores: handle, engine: None };
        let prepared =
            tokio::spawn(async move { Storage::prepare(&context, &settings, &BTreeMap::new()).await });
        let deadline = Instant::now() + TIMEOUT;
        while !fs::metadata(&path).is_ok_and(|file| file.len() == 1 << 20) {
            assert!(Instant::now() < deadline, "file creation is blocked by the busy core");
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        release.send(()).expect("release core");
        assert!(busy.await.expect("join blocking task"));
        let storage = prepared.await.expect("join prepare task").expect("prepare storage");
        assert_eq!(storage.info().bytes, 1 << 20);
        drop(storage);
        cores.stop(TIMEOUT).expect("stop cores");
    }
}
