//! Null backend, for benchmarking the target without storage.

use ashlar_reactor::CoreId;

use crate::backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Deallocated, Durability, OpenBackend,
    ReadData, WriteData,
};

/// Opens [`Null`].
#[derive(Debug, Clone, Copy)]
pub struct NullOpener {
    bytes: u64,
}

impl NullOpener {
    /// Creates an opener for a namespace of `bytes` bytes.
    pub const fn new(bytes: u64) -> Self {
        Self { bytes }
    }
}

impl OpenBackend for NullOpener {
    type Backend = Null;

    fn info(&self) -> BackendInfo {
        BackendInfo {
            bytes: self.bytes,
            access_bytes: 512,
            volatile_cache: false,
            deallocated: Deallocated::Zeroes,
        }
    }

    async fn open(&self, _: CoreId) -> Result<Null, BackendError> {
        Ok(Null)
    }
}

/// A backend that discards writes and reads zeroes.
#[derive(Debug, Clone, Copy)]
pub struct Null;

impl Backend for Null {
    async fn read(&self, _: ByteRange, _: &CancelToken) -> Result<ReadData, BackendError> {
        Ok(ReadData::Zeroes)
    }

    async fn write(
        &self,
        _: ByteRange,
        _: WriteData,
        _: Durability,
        _: &CancelToken,
    ) -> Result<(), BackendError> {
        Ok(())
    }

    async fn flush(&self) -> Result<(), BackendError> {
        Ok(())
    }

    async fn clear(
        &self,
        _: ByteRange,
        _: Clear,
        _: Durability,
        _: &CancelToken,
    ) -> Result<(), BackendError> {
        Ok(())
    }
}
