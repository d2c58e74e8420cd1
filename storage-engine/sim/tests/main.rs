//! Integration tests of the simulator.

mod network;
mod takeover;
mod world;
