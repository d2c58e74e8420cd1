//! Carries out an in-place revert (SNAPSHOTS A7).

use ashlar_control::command::SnapshotChange;
use ashlar_control::state::CopyStage;

use super::Session;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::open_history::OpenHistory;

fn revert_stage(history: &OpenHistory) -> Option<CopyStage> {
    Some(history.applied()?.history.reverting?.stage)
}

impl<E: Environment> Session<'_, E> {
    pub(super) async fn revert_due(&self) -> CopyStage {
        self.history.wait_for(revert_stage).await
    }

    /// Completes one stage. The second needs no work: the nodes have persisted it before it was applied, so no restore
    /// of the control plane can repeat the copy after hosts have written again.
    pub(super) async fn revert(&self, stage: CopyStage) -> Result<(), AgentError> {
        if stage == CopyStage::Copying {
            self.on_cores(async |shards| Ok(shards.revert().await?)).await?;
        }
        self.commit(SnapshotChange::AdvanceRevert { proposer: self.proposer(), completed: stage }).await?;
        self.wait_for_effect(|history| revert_stage(history) != Some(stage)).await;
        Ok(())
    }
}
