//! Validation and execution of I/O commands on one core.
//!
//! The transport processes a command in three steps. [`namespace_scope`] determines its namespace. [`check`] validates
//! it before any data moves and returns a [`Request`]; [`Request::transfer`] gives the size and direction of its data.
//! [`execute`] runs it, transferring data through a [`DataPort`]. Fused pairs use [`Pairing`], [`check_fused`] and
//! [`execute_fused`] instead.
//!
//! | module | contents |
//! |---|---|
//! | `check` | validation of a submission entry against its namespace |
//! | `namespace` | shared and per-core namespace state |
//! | `execute` | Read, Write, Flush, and dispatch of the other commands |
//! | `pipeline` | concurrent slices of a large Read or Write |
//! | `compare` | Compare and Verify |
//! | `clear` | Write Zeroes and Dataset Management |
//! | `fused` | pairing and execution of Compare-and-Write |
//! | `gate` | cross-core exclusion of writes during a fused pair |
//! | `reservation` | the reservation check, and the reservation commands |

use std::future::Future;
use std::ops::Deref;

use ashlar_backend::{CancelToken, ReadData, WriteData};
use ashlar_nvme::Status;
use ashlar_nvme::reservation::Issuer;

mod check;
mod clear;
mod compare;
mod execute;
mod fused;
mod gate;
mod namespace;
mod pipeline;
mod reservation;

pub use check::{NamespaceScope, Request, Transfer, absent_namespace, check, namespace_scope};
pub use execute::execute;
pub use fused::{ATOMIC_BYTES, Arrival, FusedRequest, Pairing, check_fused, execute_fused};
pub use namespace::{NamespaceCore, SharedNamespace};
pub(crate) use reservation::Fence;
pub use reservation::Ticket;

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

    /// Returns the host that issued the command, and the ticket with which the reservations admitted it.
    fn issuer(&self) -> (&Issuer, Ticket);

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
