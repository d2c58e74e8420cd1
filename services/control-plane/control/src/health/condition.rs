//! A health condition.

use std::collections::BTreeSet;

use super::{ConditionKey, Kind, Object};

/// The texts for a [`Condition`] whose kind and object are chosen elsewhere.
pub(crate) struct Diagnosis {
    pub(crate) cause: String,
    pub(crate) remedy: String,
}

/// One problem of one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// The type of problem, which determines the severity.
    pub kind: Kind,
    /// The affected object.
    pub object: Object,
    /// What is wrong and why. It is shown after the object's name, so it does not repeat that.
    pub cause: String,
    /// What the operator should do, in the imperative.
    pub remedy: String,
    /// The other objects that `cause` holds responsible.
    pub caused_by: BTreeSet<Object>,
}

impl Condition {
    /// Adds the objects that are responsible.
    pub fn caused_by(mut self, objects: impl IntoIterator<Item = Object>) -> Self {
        self.caused_by.extend(objects);
        self
    }

    /// Returns the key under which the condition is recorded in the state.
    pub fn key(&self) -> ConditionKey {
        ConditionKey { kind: self.kind.name().to_owned(), object: self.object.clone() }
    }
}

impl Kind {
    /// Creates a condition of this kind.
    pub fn on(self, object: Object, cause: impl Into<String>, remedy: impl Into<String>) -> Condition {
        Condition {
            kind: self,
            object,
            cause: cause.into(),
            remedy: remedy.into(),
            caused_by: BTreeSet::new(),
        }
    }
}
