//! Integration tests of the simulator.

mod takeover;
mod world;
