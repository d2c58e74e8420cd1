//! Integration tests of the whole-cluster simulator.

mod seeds;
