//! Cuts and seals a pending snapshot (SNAPSHOTS A2, A3).
//!
//! The primary of the group's first volume is the *coordinator*. It takes all primaries through the steps of
//! [`CutStep`], and starts each only after the previous one has succeeded everywhere. Writes therefore pause for one
//! round trip, without any device I/O. Each primary then seals its own volume, has the nodes persist that, and reports
//! it.
//!
//! The coordinator keeps no durable state. If it fails, the holds time out, and its volume's next primary epoch aborts
//! the group.

use std::collections::BTreeMap;

use ashlar_control::ids::{Layer, NodeId, SnapshotId, VolumeId};
use ashlar_control::snapshots::{Cut, SealStage, SnapshotCommand, SnapshotUsage};
use ashlar_io::Bug;
use ashlar_volume::Platform;
use ashlar_volume::task::until;
use futures_util::future::{join_all, try_join_all};

use crate::agent_request::{CutStep, Operation};
use crate::calls::agent_calls::AgentCalls;
use crate::conversions::store_layer;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::history::reclamation::measure;
use crate::session::{Activity, Session};
use crate::state::open_history::OpenHistory;

pub(super) struct PendingSnapshot {
    snapshot: SnapshotId,
    cut: Cut,
}

/// Returns the pending snapshot, unless this volume's seal has been recorded.
fn unsealed(history: &OpenHistory) -> Option<PendingSnapshot> {
    let volume = history.committed();
    let cut = volume.history.cut.as_ref().filter(|cut| !cut.is_sealed)?;
    Some(PendingSnapshot { snapshot: volume.history.snapshots.get(&cut.layer)?.id, cut: cut.clone() })
}

/// Takes the snapshots of a volume, one at a time.
pub(super) struct Cuts<'a, E: Environment> {
    session: &'a Session<'a, E>,
    calls: &'a AgentCalls<E>,
}

impl<'a, E: Environment> Cuts<'a, E> {
    pub(super) fn new(session: &'a Session<'a, E>, calls: &'a AgentCalls<E>) -> Self {
        Self { session, calls }
    }

    /// Records a seal and waits until the nodes of all in-sync replicas have persisted it, or the snapshot has been
    /// aborted. A restore of the control plane then keeps the snapshot (CONTROL C37).
    async fn persist_seal(
        &self,
        layer: Layer,
        segments: &BTreeMap<u32, SnapshotUsage>,
    ) -> Result<(), AgentError> {
        if self.session.node().bug(Bug::ReadyBeforeSealIsPersisted) {
            return Ok(());
        }
        let change = SnapshotCommand::Seal {
            proposer: self.session.proposer(),
            layer,
            segments: segments.clone(),
            stage: SealStage::Recorded,
        };
        self.session.commit_snapshots(change).await?;
        let is_settled = |history: &OpenHistory| {
            let is_persisted = history.applied().is_some_and(|volume| {
                volume.history.cut.as_ref().is_some_and(|cut| cut.layer == layer && cut.is_recorded)
            });
            let is_pending = history.committed().history.cut.as_ref().is_some_and(|cut| cut.layer == layer);
            is_persisted || !is_pending
        };
        self.session.history().wait_until(is_settled).await;
        Ok(())
    }

    async fn coordinate(
        &self,
        snapshot: SnapshotId,
        group: impl IntoIterator<Item = VolumeId>,
    ) -> Result<(), AgentError> {
        let state = self.session.node().env().read_local().await?.state;
        let mut by_node = BTreeMap::<NodeId, Vec<VolumeId>>::new();
        for id in group {
            let primary = state.volumes.get(&id).and_then(|volume| volume.primary);
            by_node.entry(primary.ok_or(AgentError::Superseded)?.node).or_default().push(id);
        }
        let state = &state;
        let by_node = &by_node;
        let calls = |step| {
            by_node.iter().map(move |(node, volumes)| {
                self.calls.call(state, *node, Operation::Cut { snapshot, volumes: volumes.clone(), step })
            })
        };
        try_join_all(calls(CutStep::Prepare)).await?;
        let start = self.session.node().platform().now();
        if let Err(error) = try_join_all(calls(CutStep::Hold)).await {
            join_all(calls(CutStep::Release)).await;
            return Err(error);
        }
        join_all(calls(CutStep::Switch)).await.into_iter().collect::<Result<(), _>>()?;
        let write_pause_us = self.session.node().platform().now().since(start).as_micros();
        tracing::info!(volume = %self.session.history().committed().name, %snapshot, write_pause_us, "cut snapshot");
        Ok(())
    }

    async fn seal(&self, layer: Layer) -> Result<BTreeMap<u32, SnapshotUsage>, AgentError> {
        if !self.session.node().bug(Bug::AgentSkipsSeal) {
            self.session.on_cores(async move |shards| shards.seal(store_layer(layer)).await).await?;
        }
        measure(self.session).await
    }
}

impl<E: Environment> Activity for Cuts<'_, E> {
    type Work = PendingSnapshot;

    async fn due(&self) -> PendingSnapshot {
        self.session.history().wait_for(unsealed).await
    }

    /// Commits this volume's seal, or the abort of the group. Every step is idempotent, so this can be repeated.
    async fn perform(&self, PendingSnapshot { snapshot, cut }: PendingSnapshot) -> Result<(), AgentError> {
        let is_over =
            |history: &OpenHistory| unsealed(history).is_none_or(|other| other.snapshot != snapshot);
        let attempt = async {
            if self.session.node().bug(Bug::AgentSwitchesWithoutGroup) {
                self.coordinate(snapshot, [self.session.id()]).await?;
            } else if cut.group.first() == Some(&self.session.id()) {
                self.coordinate(snapshot, cut.group.iter().copied()).await?;
            }
            self.session.history().wait_until(|history| history.switched() == Some(cut.layer)).await;
            self.seal(cut.layer).await
        };
        let Some(result) = until(self.session.history().wait_until(is_over), attempt).await else {
            return Ok(());
        };
        let proposer = self.session.proposer();
        let layer = cut.layer;
        let change = match result {
            Ok(segments) => {
                self.persist_seal(layer, &segments).await?;
                SnapshotCommand::Seal { proposer, layer, segments, stage: SealStage::Persisted }
            }
            Err(error) => {
                let volume = self.session.history().committed();
                tracing::warn!(volume = %volume.name, %error, "failed to take snapshot; aborting it");
                SnapshotCommand::Abort { volume: self.session.id(), layer, cause: error.abort_cause() }
            }
        };
        if !is_over(self.session.history()) {
            self.session.commit_snapshots(change).await?;
            self.session.wait_for_effect(is_over).await;
        }
        Ok(())
    }
}
