//! Integration tests of the NVMe/TCP initiator.

mod multipath;
mod proxy;
mod scripted;
mod target;
