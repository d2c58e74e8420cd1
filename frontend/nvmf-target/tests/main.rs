//! Integration tests of the NVMe/TCP target.

mod fixture;
mod io_commands;
mod reservations;
mod transport_abort;
mod transport_allocations;
mod transport_authentication;
mod transport_cancel;
mod transport_exhaustion;
mod transport_holders;
mod transport_io;
mod transport_lifecycle;
mod transport_limits;
mod transport_r2t;
mod transport_violations;
mod transport_write_loss;
