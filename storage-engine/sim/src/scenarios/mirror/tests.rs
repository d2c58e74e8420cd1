//! Runs the mirror scenario with fixed seeds.

use super::*;
use crate::bugs::Bugs;
use crate::runner::{Plan, run_seeds};
use crate::scenario::run;

#[test]
fn acknowledged_writes_survive_and_replicas_match() {
    if let Some(failure) = run_seeds(&Mirror, &Plan::new(1, 8)).failures.first() {
        panic!("{}seed {}: {:?}", failure.trace, failure.seed, failure.failure);
    }
}

#[test]
fn runs_are_deterministic() {
    let (first, second) = (run(&Mirror, 8, Bugs::NONE, 0), run(&Mirror, 8, Bugs::NONE, 0));
    assert_eq!((first.trace_hash, first.steps), (second.trace_hash, second.steps));
}
