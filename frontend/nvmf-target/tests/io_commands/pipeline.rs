//! Commands of several slices, on a backend that completes them out of order.

use std::cell::Cell;
use std::ops::Deref;
use std::sync::Arc;

use ashlar_backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Durability, ReadData, WriteData,
};
use ashlar_nvme::Status;
use ashlar_nvme::opcode::NvmOpcode;
use ashlar_reactor::{CoreId, IoBuf, core_local, yield_now};
use ashlar_target::WriteCache;
use ashlar_target::backend::{OpenBackend, ReservationStore};
use ashlar_target::inventory::LbaSize;
use ashlar_target::io::SharedNamespace;
use ashlar_target::limits::{CONCURRENT_SLICES, MAX_TRANSFER_BYTES, SLICE_BYTES};
use ashlar_test_backends::Memory;

use crate::io_commands::fixture::{Fixture, perform, ranged};

/// Number of backend operations that have started and that have finished their delay.
#[derive(Default)]
struct Progress(Cell<(usize, usize)>);

/// Delays earlier slices longer. Reads return the slice's index, and writes fail.
#[derive(Clone)]
struct Reversed(BackendInfo);

async fn delay(range: ByteRange) -> u8 {
    let index = (range.offset / u64::from(SLICE_BYTES)) as u8;
    let progress = core_local::<Progress>();
    progress.0.update(|(started, finished)| (started + 1, finished));
    for _ in 0..(8 - index) * 20 {
        yield_now().await;
    }
    progress.0.update(|(started, finished)| (started, finished + 1));
    index
}

impl OpenBackend for Reversed {
    type Backend = Self;

    fn info(&self) -> BackendInfo {
        self.0
    }

    async fn open(&self, _: CoreId) -> Result<Self, BackendError> {
        Ok(self.clone())
    }
}

impl Backend for Reversed {
    async fn read(&self, range: ByteRange, _: &CancelToken) -> Result<ReadData, BackendError> {
        let index = delay(range).await;
        let mut buffer = IoBuf::allocate(range.len as usize);
        buffer.fill(index);
        Ok(ReadData::Buffer(buffer))
    }

    async fn write(
        &self,
        range: ByteRange,
        _: WriteData<impl Deref<Target = [u8]>>,
        _: Durability,
        _: &CancelToken,
    ) -> Result<(), BackendError> {
        delay(range).await;
        Err(BackendError::CapacityExceeded)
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

impl ReservationStore for Reversed {}

/// Runs the largest command with one free pool buffer. Returns its status, its data and the final [`Progress`].
fn run(opcode: NvmOpcode, data: Vec<u8>) -> ((Status, Vec<u8>), (usize, usize)) {
    let fixture = Fixture::start(1, Memory::new(4 << 20), LbaSize::B4096);
    let shared = SharedNamespace::new(Reversed(fixture.info), 1);
    let description = Arc::new(fixture.describe(1024));
    fixture.run(0, move |_| async move {
        let namespace = shared.open(CoreId(0), description).await.expect("open backend");
        let mut taken: Vec<_> = std::iter::from_fn(|| IoBuf::take(SLICE_BYTES as usize)).collect();
        taken.pop();
        let command = ranged(opcode, 0, MAX_TRANSFER_BYTES / 4096, MAX_TRANSFER_BYTES);
        (perform(&namespace, &command, data, WriteCache::Enabled).await, core_local::<Progress>().0.get())
    })
}

#[test]
fn read_is_delivered_in_order_although_a_later_slice_takes_the_last_buffer() {
    let ((status, data), _) = run(NvmOpcode::Read, Vec::new());
    assert_eq!(status, Status::SUCCESS);
    assert!(data.into_iter().eq((0..MAX_TRANSFER_BYTES).map(|byte| (byte / SLICE_BYTES) as u8)));
}

#[test]
fn failed_write_waits_for_its_concurrent_slices_and_starts_no_more() {
    let ((status, _), progress) = run(NvmOpcode::Write, vec![0; MAX_TRANSFER_BYTES as usize]);
    assert_eq!(status, Status::CAPACITY_EXCEEDED);
    assert_eq!(progress, (CONCURRENT_SLICES, CONCURRENT_SLICES));
}
