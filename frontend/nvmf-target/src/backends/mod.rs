//! Built-in namespace backends, selected by configuration.
//!
//! | module | storage |
//! |---|---|
//! | [`null`] | none: discards writes and reads zeroes |
//! | [`memory`] | process memory, striped across the cores |
//! | [`raw`] | a file or block device through io_uring |

use std::io;
use std::path::PathBuf;

use ashlar_reactor::CoreId;

use crate::backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Durability, OpenBackend, ReadData,
    WriteData,
};
use crate::inventory::LbaSize;

pub mod memory;
pub mod null;
pub mod raw;

use memory::{Memory, MemoryOpener};
use null::{Null, NullOpener};
use raw::{ClaimedFile, Raw, RawOpener};

/// Configuration of a namespace's backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackendSource {
    /// No storage; for benchmarks.
    Null {
        /// Size in bytes.
        bytes: u64,
    },
    /// Process memory, lost when the process exits.
    Memory {
        /// Size in bytes. Memory is allocated on first write.
        bytes: u64,
        /// Optional memory limit in bytes. Writes beyond it fail with Capacity Exceeded.
        memory_max: Option<u64>,
    },
    /// A file or a block device.
    Raw {
        /// Path of the file or device.
        path: PathBuf,
        /// For a regular file: create it if it is missing, and give it this size if it is smaller.
        create_bytes: Option<u64>,
        /// Whether I/O uses the kernel's page cache.
        page_cache: PageCache,
    },
}

/// Storage that has been claimed for exclusive use but not yet probed on a data core.
#[derive(Debug)]
pub enum ClaimedStorage {
    /// See [`BackendSource::Null`].
    Null {
        /// Size in bytes.
        bytes: u64,
    },
    /// See [`BackendSource::Memory`].
    Memory {
        /// Size in bytes.
        bytes: u64,
        /// Optional memory limit in bytes.
        memory_max: Option<u64>,
    },
    /// See [`BackendSource::Raw`].
    Raw {
        /// The file or device.
        file: ClaimedFile,
        /// Whether I/O uses the kernel's page cache.
        page_cache: PageCache,
    },
}

impl BackendSource {
    /// Claims the storage: opens, locks and, if necessary, grows the file or device. May block indefinitely, so call it
    /// only on a control thread (a stalled core delays all its hosts).
    pub fn claim(&self) -> Result<ClaimedStorage, PrepareError> {
        let check_size = |description: &str, bytes: u64| {
            let is_large_enough = bytes >= u64::from(LbaSize::B4096.bytes());
            if is_large_enough {
                Ok(bytes)
            } else {
                Err(PrepareError::Empty { description: description.to_owned() })
            }
        };
        match self {
            BackendSource::Null { bytes } => {
                Ok(ClaimedStorage::Null { bytes: check_size("a null namespace", *bytes)? })
            }
            BackendSource::Memory { bytes, memory_max } => {
                let bytes = check_size("a memory namespace", *bytes)?;
                Ok(ClaimedStorage::Memory { bytes, memory_max: *memory_max })
            }
            BackendSource::Raw { path, create_bytes, page_cache } => {
                let file = ClaimedFile::claim(path, *create_bytes)?;
                Ok(ClaimedStorage::Raw { file, page_cache: *page_cache })
            }
        }
    }
}

/// Whether data goes through the kernel's page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PageCache {
    /// Direct I/O.
    #[default]
    Bypassed,
    /// Buffered I/O, for file systems without direct I/O support.
    Used,
}

/// Error preparing a namespace's storage.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PrepareError {
    /// The file or device could not be opened, locked, resized or inspected.
    #[error("failed to {operation} {path}: {source}")]
    Path {
        /// The operation that failed.
        operation: &'static str,
        /// The file or device.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The storage is smaller than one block.
    #[error("{description} is smaller than one block: specify a larger size")]
    Empty {
        /// Description of the storage.
        description: String,
    },
    /// Neither a regular file nor a block device.
    #[error("{path} is neither a regular file nor a block device")]
    UnsupportedFileType {
        /// The configured path.
        path: PathBuf,
    },
    /// The file is already locked.
    #[error("{path} is in use: locked by another process or namespace")]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// The sector size exceeds the store block size.
    #[error("{path} has {bytes}-byte sectors; the maximum supported size is 4096")]
    UnsupportedSectorSize {
        /// The device.
        path: PathBuf,
        /// Sector size in bytes.
        bytes: u32,
    },
    /// The device is smaller than the requested namespace.
    #[error("{path} is too small: {available} bytes available, {requested} requested")]
    TooSmall {
        /// The device.
        path: PathBuf,
        /// Device size in bytes.
        available: u64,
        /// Requested size in bytes.
        requested: u64,
    },
}

/// Any of the backends, ready to be opened on each core.
#[derive(Debug)]
pub enum AnyOpener {
    /// See [`null`].
    Null(NullOpener),
    /// See [`memory`].
    Memory(MemoryOpener),
    /// See [`raw`].
    Raw(RawOpener),
}

impl AnyOpener {
    /// Prepares claimed storage for use on `cores` cores. Runs on a data core.
    pub async fn prepare(storage: ClaimedStorage, cores: usize) -> Result<Self, PrepareError> {
        match storage {
            ClaimedStorage::Null { bytes } => Ok(AnyOpener::Null(NullOpener::new(bytes))),
            ClaimedStorage::Memory { bytes, memory_max } => {
                Ok(AnyOpener::Memory(MemoryOpener::new(bytes, memory_max, cores)))
            }
            ClaimedStorage::Raw { file, page_cache } => {
                RawOpener::prepare(file, page_cache).await.map(AnyOpener::Raw)
            }
        }
    }

    /// Grows the storage to `bytes` bytes. Open handles see the new size immediately.
    pub fn resize(&self, bytes: u64) -> Result<(), PrepareError> {
        match self {
            // These backends have no size-dependent state.
            AnyOpener::Null(_) | AnyOpener::Memory(_) => Ok(()),
            AnyOpener::Raw(opener) => opener.resize(bytes),
        }
    }
}

impl OpenBackend for AnyOpener {
    type Backend = AnyBackend;

    fn info(&self) -> BackendInfo {
        match self {
            AnyOpener::Null(opener) => opener.info(),
            AnyOpener::Memory(opener) => opener.info(),
            AnyOpener::Raw(opener) => opener.info(),
        }
    }

    async fn open(&self, core: CoreId) -> Result<AnyBackend, BackendError> {
        match self {
            AnyOpener::Null(opener) => opener.open(core).await.map(AnyBackend::Null),
            AnyOpener::Memory(opener) => opener.open(core).await.map(AnyBackend::Memory),
            AnyOpener::Raw(opener) => opener.open(core).await.map(AnyBackend::Raw),
        }
    }
}

/// One core's handle on any of the backends.
#[derive(Debug)]
pub enum AnyBackend {
    /// See [`null`].
    Null(Null),
    /// See [`memory`].
    Memory(Memory),
    /// See [`raw`].
    Raw(Raw),
}

impl Backend for AnyBackend {
    async fn read(&self, range: ByteRange, cancel: &CancelToken) -> Result<ReadData, BackendError> {
        match self {
            AnyBackend::Null(backend) => backend.read(range, cancel).await,
            AnyBackend::Memory(backend) => backend.read(range, cancel).await,
            AnyBackend::Raw(backend) => backend.read(range, cancel).await,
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
            AnyBackend::Null(backend) => backend.write(range, data, durability, cancel).await,
            AnyBackend::Memory(backend) => backend.write(range, data, durability, cancel).await,
            AnyBackend::Raw(backend) => backend.write(range, data, durability, cancel).await,
        }
    }

    async fn flush(&self) -> Result<(), BackendError> {
        match self {
            AnyBackend::Null(backend) => backend.flush().await,
            AnyBackend::Memory(backend) => backend.flush().await,
            AnyBackend::Raw(backend) => backend.flush().await,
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
            AnyBackend::Null(backend) => backend.clear(range, mode, durability, cancel).await,
            AnyBackend::Memory(backend) => backend.clear(range, mode, durability, cancel).await,
            AnyBackend::Raw(backend) => backend.clear(range, mode, durability, cancel).await,
        }
    }
}
