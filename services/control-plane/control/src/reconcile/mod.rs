//! The leader's reconcilers, which move the cluster toward its desired state (CONTROL C8).
//!
//! Every reconciler has the same shape. It observes a [`crate::ClusterView`], plans commands without side effects, and
//! leaves it to a `Runner` to propose them, back off and report failures. Commands are compare-and-set, so a plan made
//! from a stale view is rejected and replaced in the next pass. Apart from timers, all progress is in the replicated
//! state, and a new leader resumes the work.
//!
//! Timers count Raft ticks, so time in which the leader was stalled does not count (CONTROL C1).
//!
//! | module | contents |
//! |---|---|
//! | [`failover`] | node liveness, failover and switchover |
//! | `rebuild` | adding and removing replicas |
//! | `mass_failure` | the limit on rebuilds while several nodes are down |
//! | `spare_capacity` | whether the loss of a node could be repaired |
//! | [`rebalance`] | evening out pool utilization and the number of primaries |
//! | [`drain`] | capacity checks and progress of node and device drains |
//! | [`copy_estimate`] | the data that a drain or a rebalance has yet to copy |
//! | `snapshots` | the timeouts of pending and temporary snapshots |
//! | `policies` | the runs and the retention of policies |
//! | `trash` | the retention of deleted volumes, and their purge from pools that are nearly full |
//! | `flatten`, `snapshot_copies` | which clones are flattened, and which snapshots are copied for their clones |
//! | `diagnosis`, `impairments` | gray failures of nodes and devices |
//! | `candidates`, `link_quality` | the ranking of possible primaries, and their links to the data |
//! | `flapping` | the holds of nodes that keep dropping out |
//! | `classifier` | which replicas stay, must move or are lost |
//! | `dependents`, `family` | the order in which clones and their ancestors move |
//! | `runner` | scheduling, backoff and failure reports |

pub mod copy_estimate;
pub mod drain;
pub mod failover;
pub mod rebalance;

mod candidates;
pub(crate) mod classifier;
mod dependents;
mod diagnosis;
mod family;
pub(crate) mod flapping;
mod flatten;
pub(crate) mod impairments;
mod link_quality;
mod mass_failure;
pub(crate) mod policies;
pub(crate) mod rebuild;
pub(crate) mod runner;
mod snapshot_copies;
pub(crate) mod snapshots;
pub(crate) mod spare_capacity;
pub(crate) mod trash;

pub use classifier::PlacementError;
