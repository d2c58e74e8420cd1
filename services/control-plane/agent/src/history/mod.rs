//! The primary's work on the snapshots and ancestors of a volume (SNAPSHOTS A1-A6, CONTROL C36).
//!
//! The control plane only records what should happen. For each primary epoch, six activities run concurrently, so that
//! a long one such as a flatten delays neither a snapshot nor the volume's reconciler:
//!
//! | module | activity |
//! |---|---|
//! | `revisions` | has each committed history persisted, and then applies it to the data cores |
//! | `cut` | cuts and seals the pending snapshot, together with the other primaries of its group |
//! | `reclamation` | frees the space of deleted snapshots, and reports what the volume holds |
//! | `ancestors` | flattens a clone; has corrupt inherited blocks repaired |
//! | `revert` | copies the blocks of a snapshot back into the head |
//!
//! None of them has state that outlives the epoch. `listings` has the queries of the API, and `transfers` its access to
//! data.

mod ancestors;
mod cut;
pub(crate) mod listings;
mod reclamation;
mod revert;
mod revisions;
pub(crate) mod transfers;

use futures_util::future::{join, join5};

use crate::calls::agent_calls::AgentCalls;
use crate::environment::Environment;
use crate::history::ancestors::{Flatten, repair_ancestors};
use crate::history::cut::Cuts;
use crate::history::reclamation::Reclamation;
use crate::history::revert::Revert;
use crate::history::revisions::Revisions;
use crate::node::failures::{FailureLog, Task};
use crate::session::Session;

/// Runs the activities until the volume is closed. A reserved volume needs none before its first snapshot or ancestor.
pub(crate) async fn run<E: Environment>(
    session: &Session<'_, E>,
    calls: &AgentCalls<E>,
    failures: &FailureLog,
) {
    let history = session.history();
    let has_history = history.wait_until(|history| history.committed().is_measured());
    if history.until_closed(has_history).await.is_none() {
        return;
    }
    let id = session.id();
    let activities = async {
        join5(
            session.repeat(failures, Task::History(id), &Revisions::new(session, calls)),
            session.repeat(failures, Task::Snapshot(id), &Cuts::new(session, calls)),
            session.repeat(failures, Task::Reclamation(id), &Reclamation::new(session)),
            join(
                session.repeat(failures, Task::Flatten(id), &Flatten::new(session)),
                session.repeat(failures, Task::Revert(id), &Revert::new(session)),
            ),
            history.until_closed(repair_ancestors(session, calls)),
        )
        .await;
    };
    // Boxed, so that plain volumes need no memory for the activities.
    Box::pin(activities).await;
}
