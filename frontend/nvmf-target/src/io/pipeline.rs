//! Reads and writes of several slices, which the backend processes concurrently (NVME N14).
//!
//! Up to [`CONCURRENT_SLICES`] workers each take the next slice and process it. Data moves to and from the host in
//! order, so a worker waits for its turn on the [`DataPort`]. The first worker always runs; the others only if the
//! queue's budget has room. After an error no slice starts, but the command completes only when all workers have
//! finished, so it modifies no data afterwards. The backend checks for cancellation in every slice (PROTOCOL R9).

use std::cell::Cell;

use ashlar_backend::{Backend, BackendError, ByteRange, Durability};
use ashlar_nvme::Status;
use ashlar_reactor::Notify;
use futures_util::future::join4;

use super::namespace::NamespaceCore;
use super::port::DataPort;
use super::status::error_status;
use crate::limits::{CONCURRENT_SLICES, SLICE_BYTES};

struct Pipeline<'a, P> {
    port: &'a P,
    range: ByteRange,
    /// Transfer offset of the next slice to start.
    next: Cell<u32>,
    /// Transfer offset of the slice that may use the port.
    turn: Cell<u32>,
    /// Number of slices in the backend.
    in_backend: Cell<u32>,
    outcome: Cell<Result<(), Status>>,
    changed: Notify,
}

impl<'a, P: DataPort> Pipeline<'a, P> {
    fn new(port: &'a P, range: ByteRange) -> Self {
        Self {
            port,
            range,
            next: Cell::new(0),
            turn: Cell::new(0),
            in_backend: Cell::new(0),
            outcome: Cell::new(Ok(())),
            changed: Notify::new(),
        }
    }

    /// Calls `process` with each slice and its offset in the transfer. Returns the first error.
    async fn run(&self, process: impl AsyncFn(u32, ByteRange) -> Result<(), Status>) -> Result<(), Status> {
        let worker = async |index: usize| {
            let _permit = if index == 0 {
                None
            } else {
                let Some(permit) = self.port.try_reserve_slice() else { return };
                Some(permit)
            };
            while let Some((offset, slice)) = self.next_slice() {
                if let Err(status) = process(offset, slice).await {
                    if self.outcome.get().is_ok() {
                        self.outcome.set(Err(status));
                    }
                    self.changed.notify_all();
                }
            }
        };
        const { assert!(CONCURRENT_SLICES == 4) };
        join4(worker(0), worker(1), worker(2), worker(3)).await;
        self.outcome.get()
    }

    fn next_slice(&self) -> Option<(u32, ByteRange)> {
        let offset = self.next.get();
        let len = (self.range.len - u64::from(offset)).min(u64::from(SLICE_BYTES));
        self.next.set(offset + len as u32);
        let slice = ByteRange { offset: self.range.offset + u64::from(offset), len };
        (len > 0 && self.outcome.get().is_ok()).then_some((offset, slice))
    }

    /// Waits until all slices before `offset` have used the port, or the command has failed.
    async fn wait_for_turn(&self, offset: u32) -> Result<(), Status> {
        while self.turn.get() != offset && self.outcome.get().is_ok() {
            self.changed.notified().await;
        }
        self.outcome.get()
    }

    fn end_turn(&self) {
        self.turn.update(|offset| offset + SLICE_BYTES);
        self.changed.notify_all();
    }

    async fn call_backend<T>(
        &self,
        call: impl AsyncFnOnce() -> Result<T, BackendError>,
    ) -> Result<T, Status> {
        if self.in_backend.get() == 0 {
            self.port.backend_started();
        }
        self.in_backend.update(|slices| slices + 1);
        let result = call().await;
        self.in_backend.update(|slices| slices - 1);
        if self.in_backend.get() == 0 {
            self.port.backend_finished();
        }
        result.map_err(error_status)
    }
}

pub(super) async fn read<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    range: ByteRange,
    port: &P,
) -> Result<(), Status> {
    let pipeline = Pipeline::new(port, range);
    let read_slice = async |offset, slice: ByteRange| {
        let data = pipeline
            .call_backend(async || namespace.backend().read(slice, port.cancel_token()).await)
            .await?;
        pipeline.wait_for_turn(offset).await?;
        port.deliver(offset, slice.len as u32, data).await?;
        pipeline.end_turn();
        Ok(())
    };
    pipeline.run(read_slice).await
}

pub(super) async fn write<B: Backend, P: DataPort>(
    namespace: &NamespaceCore<B>,
    range: ByteRange,
    port: &P,
    durability: Durability,
) -> Result<(), Status> {
    let pipeline = Pipeline::new(port, range);
    let write_slice = async |offset, slice: ByteRange| {
        pipeline.wait_for_turn(offset).await?;
        let data = port.fetch(offset, slice.len as u32).await?;
        let _running = namespace.start_write(slice, port).await?;
        pipeline.outcome.get()?;
        pipeline.end_turn();
        let write = async || namespace.backend().write(slice, data, durability, port.cancel_token()).await;
        pipeline.call_backend(write).await
    };
    pipeline.run(write_slice).await
}
