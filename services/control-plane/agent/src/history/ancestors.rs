//! Flattens a clone, and has the corrupt blocks of its ancestors repaired (SNAPSHOTS A5, H9).

use std::time::Duration;

use ashlar_control::snapshots::{CopyStage, SnapshotCommand};
use ashlar_io::Bug;
use ashlar_replication::history::CorruptAncestor;
use ashlar_volume::Platform;

use crate::agent_request::Operation;
use crate::calls::agent_calls::AgentCalls;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::session::{Activity, Session};
use crate::state::open_history::OpenHistory;

/// Interval for collecting the inherited extents in which reads have found corruption.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

fn flatten_stage(history: &OpenHistory) -> Option<CopyStage> {
    history.applied()?.flatten_stage()
}

/// Copies what a clone inherits, and then drops its ancestors.
pub(super) struct Flatten<'a, E: Environment> {
    session: &'a Session<'a, E>,
}

impl<'a, E: Environment> Flatten<'a, E> {
    pub(super) fn new(session: &'a Session<'a, E>) -> Self {
        Self { session }
    }
}

impl<E: Environment> Activity for Flatten<'_, E> {
    type Work = CopyStage;

    async fn due(&self) -> CopyStage {
        self.session.history().wait_for(flatten_stage).await
    }

    /// Completes one stage of a flatten.
    async fn perform(&self, stage: CopyStage) -> Result<(), AgentError> {
        let proposer = self.session.proposer();
        // The second stage needs no work: applying it has ended all reads from the ancestors.
        if stage == CopyStage::Copying && !self.session.node().bug(Bug::AgentSkipsFlattenCopy) {
            self.session.on_cores(async |shards| Ok(shards.flatten().await?)).await?;
        }
        self.session.commit_snapshots(SnapshotCommand::AdvanceFlatten { proposer, completed: stage }).await?;
        self.session.wait_for_effect(|history| flatten_stage(history) != Some(stage)).await;
        Ok(())
    }
}

/// Runs for as long as the volume has ancestors. A failed repair is left to the next read or the ancestor's scrub.
pub(super) async fn repair_ancestors<E: Environment>(session: &Session<'_, E>, calls: &AgentCalls<E>) {
    while session.history().committed().segments.iter().any(|segment| segment.parent().is_some()) {
        session.node().platform().sleep(REPAIR_INTERVAL).await;
        let cores = session.on_cores(async |shards| Ok(shards.take_corrupt_ancestors())).await;
        let Ok(cores) = cores else { continue };
        for extent in cores.into_iter().flatten() {
            if let Err(error) = request_repair(session, calls, extent).await {
                tracing::warn!(volume = %extent.volume, %error, "failed to repair blocks that a clone inherits");
            }
        }
    }
}

async fn request_repair<E: Environment>(
    session: &Session<'_, E>,
    calls: &AgentCalls<E>,
    CorruptAncestor { volume, segment, extent }: CorruptAncestor,
) -> Result<(), AgentError> {
    if session.node().bug(Bug::AgentSkipsAncestorRepair) {
        return Ok(());
    }
    let state = session.node().env().read_local().await?.state;
    let Some(primary) = state.volumes.get(&volume).and_then(|volume| volume.primary) else {
        return Ok(());
    };
    calls.call(&state, primary.node, Operation::Verify { volume, segment, extent }).await
}
