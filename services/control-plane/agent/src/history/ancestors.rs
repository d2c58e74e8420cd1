//! Flattens a clone, and has the corrupt blocks of its ancestors repaired (SNAPSHOTS A5, H9).

use std::time::Duration;

use ashlar_control::command::SnapshotChange;
use ashlar_control::ids::VolumeId;
use ashlar_control::state::CopyStage;
use ashlar_io::Bug;
use ashlar_replication::history::CorruptAncestor;
use ashlar_volume::Platform as _;

use super::Session;
use crate::agent_request::Operation;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::open_history::OpenHistory;

/// Interval for collecting the inherited extents in which reads have found corruption.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);

fn flatten_stage(history: &OpenHistory) -> Option<CopyStage> {
    history.applied()?.history.flatten
}

impl<E: Environment> Session<'_, E> {
    pub(super) async fn flatten_due(&self) -> CopyStage {
        self.history.wait_for(flatten_stage).await
    }

    /// Completes one stage of a flatten.
    pub(super) async fn flatten(&self, stage: CopyStage) -> Result<(), AgentError> {
        let proposer = self.proposer();
        match stage {
            CopyStage::Copying => {
                if !self.agent.bug(Bug::AgentSkipsFlattenCopy) {
                    self.on_cores(async |shards| Ok(shards.flatten().await?)).await?;
                }
                self.commit(SnapshotChange::ReportCopied { proposer }).await?;
            }
            // Applying this stage has ended all reads from the ancestors.
            CopyStage::Copied => self.commit(SnapshotChange::DropAncestors { proposer }).await?,
        }
        self.wait_for_effect(|history| flatten_stage(history) != Some(stage)).await;
        Ok(())
    }

    /// Runs for as long as the volume has ancestors. A failed repair is left to the next read or the ancestor's scrub.
    pub(super) async fn repair_ancestors(&self) {
        while self.history.committed().segments.iter().any(|segment| segment.parent().is_some()) {
            self.agent.platform().sleep(REPAIR_INTERVAL).await;
            let cores = self.on_cores(async |shards| Ok(shards.take_corrupt_ancestors())).await;
            for extent in cores.into_iter().flatten().flatten() {
                if let Err(error) = self.request_repair(extent).await {
                    tracing::warn!(volume = %extent.volume, %error, "failed to repair blocks that a clone inherits");
                }
            }
        }
    }

    async fn request_repair(
        &self,
        CorruptAncestor { volume, segment, extent }: CorruptAncestor,
    ) -> Result<(), AgentError> {
        if self.agent.bug(Bug::AgentSkipsAncestorRepair) {
            return Ok(());
        }
        let state = self.agent.env.read_local().await?.state;
        let volume = VolumeId(volume);
        let Some(primary) = state.volumes.get(&volume).and_then(|volume| volume.primary) else {
            return Ok(());
        };
        self.agent.call(&state, primary.node, Operation::Verify { volume, segment, extent }).await
    }

    /// Verifies and repairs an extent of this volume. Ignores one that does not exist.
    pub(super) async fn verify(&self, segment: u32, extent: u32) -> Result<(), AgentError> {
        let verified = self.on_cores(async move |shards| {
            let layout = shards.layout();
            match shards.shard(segment, extent % layout.shards()) {
                Some(shard) if extent < layout.extents(segment) => Ok(shard.verify(extent).await?),
                _ => Ok(()),
            }
        });
        verified.await.map(drop)
    }
}
