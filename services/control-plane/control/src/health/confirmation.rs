//! Keeps the moments in which a volume opens or a node joins out of the cluster's health (CONTROL C16).
//!
//! A new volume is unavailable until its primary has opened it, and so is one that switches over. To tell that from a
//! fault takes time, so an answer waits briefly for conditions of a kind that the leader has not recorded. Nothing is
//! hidden: a condition is omitted only if its object had none at some point while the caller was waiting.

use std::collections::BTreeSet;

use super::condition::Condition;
use super::key::Object;
use super::observation::Observation;

/// Follows the conditions through the observations for one answer.
#[derive(Debug, Default)]
pub struct Confirmation {
    /// The objects that have had a condition in every observation, or `None` before the first.
    suspects: Option<BTreeSet<Object>>,
}

impl Confirmation {
    /// Removes the new conditions that the answer need not include from those of the next observation. Returns whether
    /// all that remain are confirmed; otherwise it is worth observing again.
    pub fn check(&mut self, observation: &Observation, conditions: &mut Vec<Condition>) -> bool {
        if !observation.has_leader {
            return true;
        }
        let recorded = BTreeSet::from_iter(observation.state.conditions.keys().map(|key| key.kind.as_str()));
        let is_confirmed = |condition: &Condition| recorded.contains(condition.kind.name());
        let mut suspects = BTreeSet::from_iter(conditions.iter().map(|condition| condition.object.clone()));
        if let Some(before) = &self.suspects {
            suspects.retain(|object| before.contains(object));
        }
        let is_done = conditions.iter().all(|found| is_confirmed(found) || !suspects.contains(&found.object));
        // Beside a condition that persists, a new one may be its cause.
        if is_done {
            conditions.retain(is_confirmed);
        }
        self.suspects = Some(suspects);
        is_done
    }
}
