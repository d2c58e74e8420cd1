//! Integration tests of the whole-cluster simulator.

#[path = "../../../services/control-plane/control-store/tests/contract/contract.rs"]
mod contract;
mod raft;
mod seeds;
