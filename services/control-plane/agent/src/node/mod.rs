//! The node on which the agent runs: its storage engine, its durable records and what it tells the control plane.
//!
//! | module | contents |
//! |---|---|
//! | `local_node` | `LocalNode`: access to the engine and the environment, without mutable state |
//! | `volume_records`, `roster` | local records for control plane recovery |
//! | `report` | `Reporter`: volatile observations for the other members |
//! | `failures` | `FailureLog`: backoff, logging and reporting of failed reconciliations |

pub(crate) mod failures;
pub(crate) mod local_node;
pub(crate) mod report;
pub(crate) mod roster;
pub(crate) mod volume_records;
