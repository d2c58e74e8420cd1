//! What the leader's reconcilers share. They move the cluster toward its desired state (CONTROL C8).
//!
//! Every reconciler has the same shape. It observes a [`crate::ClusterView`], plans commands without side effects, and
//! leaves it to a `Runner` to propose them, back off and report failures. Commands are compare-and-set, so a plan made
//! from a stale view is rejected and replaced in the next pass. Apart from timers, all progress is in the replicated
//! state, and a new leader resumes the work.
//!
//! Timers count Raft ticks, so time in which the leader was stalled does not count (CONTROL C1).

mod failure_key;
mod failures;
mod record;
mod runner;

pub use failure_key::{FailureKey, VOLUME_TASK};
pub(crate) use record::set_failure;
pub(crate) use runner::{Plan, Reconciler, Runner, Timers, backoff};
