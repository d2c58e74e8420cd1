//! Applies committed histories to the data cores, after the replicas' nodes have persisted them (SNAPSHOTS A1).

use std::rc::Rc;

use ashlar_control::volumes::Volume;

use crate::calls::agent_calls::{AgentCalls, in_sync_nodes};
use crate::conversions::{ancestry, committed_history, views};
use crate::environment::Environment;
use crate::error::AgentError;
use crate::session::{Activity, Session};

/// Follows the committed record of a volume.
pub(super) struct Revisions<'a, E: Environment> {
    session: &'a Session<'a, E>,
    calls: &'a AgentCalls<E>,
}

impl<'a, E: Environment> Revisions<'a, E> {
    pub(super) fn new(session: &'a Session<'a, E>, calls: &'a AgentCalls<E>) -> Self {
        Self { session, calls }
    }
}

impl<E: Environment> Activity for Revisions<'_, E> {
    type Work = Rc<Volume>;

    async fn due(&self) -> Rc<Volume> {
        self.session
            .history()
            .wait_for(|history| {
                let committed = history.committed();
                let is_applied = history.applied().is_some_and(|applied| Rc::ptr_eq(&applied, &committed));
                if is_applied { None } else { Some(committed) }
            })
            .await
    }

    async fn perform(&self, volume: Rc<Volume>) -> Result<(), AgentError> {
        let previous = self.session.history().applied();
        // A restore can undo the request for a first snapshot.
        if !volume.is_plain()
            && previous
                .as_ref()
                .is_none_or(|previous| committed_history(previous) != committed_history(&volume))
        {
            let current = self.session.node().env().read_local().await?;
            let nodes = in_sync_nodes(&current.state, &volume);
            let mut errors = self.calls.distribute_history(&current, self.session.id(), &volume, nodes).await;
            if let Some((_, error)) = errors.pop_first() {
                return Err(error);
            }
            let views = views(&volume, volume.history.head);
            let is_flattened = ancestry(&volume).is_empty()
                && previous.is_some_and(|previous| !ancestry(&previous).is_empty());
            self.session
                .on_cores(async move |shards| {
                    shards.set_history(&views);
                    if is_flattened { shards.drop_ancestors().await } else { Ok(()) }
                })
                .await?;
        }
        self.session.history().set_applied(volume);
        Ok(())
    }
}
