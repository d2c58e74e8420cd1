//! The health model: a pure function from the state and the node reports to a list of conditions (CONTROL C16).

mod condition;
mod impairments;
mod kind;
mod storage;

pub use condition::{Condition, Object, Severity};
pub use kind::Kind;

use crate::ClusterView;

/// Appends the conditions that hold in a view.
type Rule = fn(ClusterView<'_>, &mut Vec<Condition>);

const RULES: &[Rule] = &[impairments::check, storage::check];

/// Returns the conditions that hold in a view.
pub fn evaluate(view: ClusterView<'_>) -> Vec<Condition> {
    let mut found = Vec::new();
    RULES.iter().for_each(|rule| rule(view, &mut found));
    found
}
