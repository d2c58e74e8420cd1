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
//! | `fence` | the reservation check |
//! | `reservation` | the reservation commands |
//! | `port` | the interface to the transport |
//! | `slices`, `status` | splitting of ranges; the statuses of backend errors |

mod check;
mod clear;
mod compare;
mod execute;
mod fence;
mod fused;
mod gate;
mod namespace;
mod pipeline;
mod port;
mod reservation;
mod slices;
mod status;

pub use check::{NamespaceScope, Request, Transfer, absent_namespace, check, namespace_scope};
pub use execute::execute;
pub(crate) use execute::flush;
pub(crate) use fence::Fence;
pub use fence::Ticket;
pub use fused::{ATOMIC_BYTES, Arrival, FusedRequest, FusedStatus, Pairing, check_fused, execute_fused};
pub use namespace::{NamespaceCore, SharedNamespace};
pub use port::DataPort;
pub(crate) use status::error_status;
