//! Integration tests of the command line.

mod context;
mod device;
mod fixture;
mod io;
mod nvme;
mod perf;
mod shell;
mod support;
mod wait;
