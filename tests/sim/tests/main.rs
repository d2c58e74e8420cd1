//! Integration tests of the whole-cluster simulator.

mod bugs;
mod seeds;
