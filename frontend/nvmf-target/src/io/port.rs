//! The interface through which a command exchanges data with the host, whatever the transport.

use std::future::Future;
use std::ops::Deref;

use ashlar_backend::{CancelToken, ReadData, Sender, WriteData};
use ashlar_nvme::Status;
use ashlar_nvme::reservation::Issuer;

use super::fence::Ticket;

/// The transport's data channel for one command.
///
/// Offsets are in bytes from the start of the transfer. They ascend without gaps in slices of
/// [`crate::limits::SLICE_BYTES`] (the last may be shorter), so the transport can prefetch. Only one call is in
/// progress at a time, and no call follows a failed one.
pub trait DataPort {
    /// Host data that is still in the transport's own memory.
    type Lent: Deref<Target = [u8]> + 'static;

    /// Returns the token that is canceled when the command's queue closes or its controller ends.
    fn cancel_token(&self) -> &CancelToken;

    /// Returns the host that issued the command.
    fn issuer(&self) -> &Issuer;

    /// Returns the host and the controller, as the backend identifies them.
    fn sender(&self) -> Sender;

    /// Returns the ticket with which the reservations admitted the command.
    fn ticket(&self) -> Ticket;

    /// Receives `len` bytes of host data at `offset`.
    fn fetch(&self, offset: u32, len: u32) -> impl Future<Output = Result<WriteData<Self::Lent>, Status>>;

    /// Awaits `future`, failing early if the host aborts the command.
    fn wait<T>(&self, future: impl Future<Output = T>) -> impl Future<Output = Result<T, Status>> {
        async { Ok(future.await) }
    }

    /// Returns a permit to process one more slice concurrently, if the queue's budget allows it now (NVME N14).
    fn try_reserve_slice(&self) -> Option<impl Sized> {
        Some(())
    }

    /// Called when the command starts waiting for the backend, for latency tracing.
    fn backend_started(&self) {}

    /// Called when the command stops waiting for the backend.
    fn backend_finished(&self) {}

    /// Queues `len` bytes at `offset` for sending. Completes when the next slice may be queued, which can be before
    /// this one is sent.
    fn deliver(&self, offset: u32, len: u32, data: ReadData) -> impl Future<Output = Result<(), Status>>;
}
