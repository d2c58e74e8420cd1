//! Raft members: their driver, which all scenarios use, and a scenario that tests them without any storage engine.

mod corruption;
mod driver;
mod invariants;
mod scenario;

pub(crate) use driver::{RaftDriver, SimMember, revision};
pub(crate) use scenario::RaftScenario;
