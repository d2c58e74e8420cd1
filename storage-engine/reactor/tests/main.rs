//! Integration tests of the reactor.

mod calls;
mod cores;
mod disks;
mod files;
mod links;
mod moves;
mod panic;
