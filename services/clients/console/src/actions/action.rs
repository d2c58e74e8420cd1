//! What each action provides.

use std::sync::Arc;
use std::time::SystemTime;

use super::downloads::Download;
use super::form::{Field, Form, Variant};
use super::problem::Problem;
use super::values::Values;
use crate::cluster::{Mode, Query, Reading};
use crate::context::Context;
use crate::view::Section;

pub(super) trait Action: Sized + Send + Sync + 'static {
    const SECTION: Section;

    /// Reads the objects that the URL names. A submission reads them again.
    fn load(source: &mut Source<'_>, values: &Values) -> impl Future<Output = Result<Self, Problem>> + Send;

    fn variants(&self) -> Vec<Variant> {
        Vec::new()
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        Vec::new()
    }

    /// Describes the action for `values`, which may be incomplete or invalid.
    fn form(&self, cx: &Context, values: &Values) -> Form;

    /// Makes the calls of the form's command. Required fields are set, choices are valid, and the user has confirmed.
    fn run(&self, cx: &Context, values: &Values) -> impl Future<Output = Result<Done, Problem>> + Send;
}

/// Where the user goes after a successful action, and what that page confirms.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Done {
    pub(super) url: String,
    pub(super) message: String,
    /// A file that the user gets before going to `url`.
    pub(super) download: Option<Download>,
}

impl Done {
    pub(super) fn new(url: String, message: String) -> Self {
        Self { url, message, download: None }
    }
}

/// Reads what a form depends on, and remembers whether any of it is out of date.
pub(super) struct Source<'a> {
    cx: &'a Context,
    stale_reason: Option<String>,
}

impl<'a> Source<'a> {
    pub(super) fn new(cx: &'a Context) -> Self {
        Self { cx, stale_reason: None }
    }

    pub(super) fn mode(&self) -> Mode {
        self.cx.cluster.mode()
    }

    /// Refuses a user who is limited to a project, before they enter secrets for a call that the API would refuse.
    pub(super) fn require_whole_cluster(&self, task: &str) -> Result<(), Problem> {
        if self.cx.sees_cluster() {
            return Ok(());
        }
        Err(Problem::Forbidden(format!("Only an administrator of the whole cluster can {task}")))
    }

    pub(super) async fn require<Q: Query>(&mut self, query: Q) -> Result<Arc<Q::Output>, Problem> {
        match self.cx.read(query).await {
            Reading::Fresh(value) => Ok(value),
            Reading::Stale { value, reason, .. } => {
                self.stale_reason = Some(reason);
                Ok(value)
            }
            Reading::Unknown { reason } => Err(Problem::Unavailable(reason)),
            Reading::NotFound { reason } => Err(Problem::NotFound(reason)),
            Reading::Forbidden { reason } => Err(Problem::Forbidden(reason)),
        }
    }

    /// Reads something without which the form still works.
    pub(super) async fn optional<Q: Query>(&self, query: Q) -> Reading<Q::Output> {
        self.cx.read(query).await
    }

    pub(super) fn into_stale_reason(self) -> Option<String> {
        self.stale_reason
    }
}
