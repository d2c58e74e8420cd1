//! Null backend, for benchmarking the target without storage.

use std::ops::Deref;

use ashlar_backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Durability, ReadData, WriteData,
};
use ashlar_reactor::CoreId;
use ashlar_target::backend::{OpenBackend, ReservationStore};

/// A backend that discards writes and reads zeroes.
#[derive(Debug, Clone, Copy)]
pub struct Null {
    bytes: u64,
}

impl Null {
    /// Creates a namespace of `bytes` bytes.
    pub const fn new(bytes: u64) -> Self {
        Self { bytes }
    }
}

impl OpenBackend for Null {
    type Backend = Self;

    fn info(&self) -> BackendInfo {
        BackendInfo { bytes: self.bytes, access_bytes: 512, volatile_cache: false }
    }

    async fn open(&self, _: CoreId) -> Result<Self, BackendError> {
        Ok(*self)
    }
}

impl Backend for Null {
    async fn read(&self, _: ByteRange, _: &CancelToken) -> Result<ReadData, BackendError> {
        Ok(ReadData::Zeroes)
    }

    async fn write(
        &self,
        _: ByteRange,
        _: WriteData<impl Deref<Target = [u8]>>,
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

impl ReservationStore for Null {}
