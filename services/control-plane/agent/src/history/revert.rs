//! Carries out a revert (CONTROL C36).

use ashlar_control::snapshots::{CopyStage, SnapshotCommand};

use crate::environment::Environment;
use crate::error::AgentError;
use crate::session::{Activity, Session};
use crate::state::open_history::OpenHistory;

fn revert_stage(history: &OpenHistory) -> Option<CopyStage> {
    Some(history.applied()?.contents.revert()?.stage)
}

/// Copies the blocks of a snapshot back into the head.
pub(super) struct Revert<'a, E: Environment> {
    session: &'a Session<'a, E>,
}

impl<'a, E: Environment> Revert<'a, E> {
    pub(super) fn new(session: &'a Session<'a, E>) -> Self {
        Self { session }
    }
}

impl<E: Environment> Activity for Revert<'_, E> {
    type Work = CopyStage;

    async fn due(&self) -> CopyStage {
        self.session.history().wait_for(revert_stage).await
    }

    /// Completes one stage. The second needs no work: the nodes have persisted it before it was applied, so no restore
    /// of the control plane can repeat the copy after hosts have written again.
    async fn perform(&self, stage: CopyStage) -> Result<(), AgentError> {
        if stage == CopyStage::Copying {
            self.session.on_cores(async |shards| Ok(shards.revert().await?)).await?;
        }
        let change = SnapshotCommand::AdvanceRevert { proposer: self.session.proposer(), completed: stage };
        self.session.commit_snapshots(change).await?;
        self.session.wait_for_effect(|history| revert_stage(history) != Some(stage)).await;
        Ok(())
    }
}
