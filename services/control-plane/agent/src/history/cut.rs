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
use std::rc::Rc;

use ashlar_control::FeatureLevel;
use ashlar_control::command::SnapshotChange;
use ashlar_control::ids::{Layer, NodeId, SnapshotId, VolumeId};
use ashlar_control::state::{AbortCause, Cut, SnapshotUsage, Volume};
use ashlar_io::Bug;
use ashlar_volume::Platform as _;
use ashlar_volume::task::until;
use futures_util::future::{join_all, try_join_all};

use super::{Session, store_layer};
use crate::agent::Agent;
use crate::agent_request::{CutStep, Operation};
use crate::environment::Environment;
use crate::error::AgentError;
use crate::open_history::OpenHistory;

/// Returns the pending snapshot, unless this volume's seal has been recorded.
fn unsealed(history: &OpenHistory) -> Option<(SnapshotId, Cut)> {
    let volume = history.committed();
    let cut = volume.history.cut.as_ref().filter(|cut| !cut.is_sealed)?;
    Some((volume.history.snapshots.get(&cut.layer)?.id, cut.clone()))
}

impl<E: Environment> Agent<E> {
    pub(super) async fn perform_cut_step(
        &self,
        snapshot: SnapshotId,
        volumes: &[VolumeId],
        step: CutStep,
    ) -> Result<(), AgentError> {
        let steps = volumes.iter().map(async |id| {
            while step == CutStep::Prepare && self.open_epoch(*id).is_none() {
                self.progress.notified().await;
            }
            let session = Session::find(self, *id)?;
            session.history.closed.run(session.perform(snapshot, step)).await.ok_or(AgentError::NotPrimary)?
        });
        join_all(steps).await.into_iter().collect()
    }
}

impl<E: Environment> Session<'_, E> {
    async fn perform(&self, snapshot: SnapshotId, step: CutStep) -> Result<(), AgentError> {
        let layer = self.history.wait_for(|history| Some(history.applied()?.history.find(snapshot)?.0)).await;
        self.on_cores(async move |shards| {
            match step {
                CutStep::Prepare => {}
                CutStep::Hold => shards.hold(store_layer(layer))?,
                CutStep::Switch => shards.switch(store_layer(layer))?,
                CutStep::Release => shards.release(store_layer(layer)),
            }
            Ok(())
        })
        .await?;
        if step == CutStep::Switch {
            self.history.switched.set(self.history.switched.get().max(Some(layer)));
            self.history.changed.notify_all();
        }
        Ok(())
    }

    pub(super) async fn cut_due(&self) -> (SnapshotId, Cut) {
        self.history.wait_for(unsealed).await
    }

    /// Commits this volume's seal, or the abort of the group. Every step is idempotent, so this can be repeated.
    pub(super) async fn take_snapshot(&self, (snapshot, cut): (SnapshotId, Cut)) -> Result<(), AgentError> {
        let is_over = |history: &OpenHistory| unsealed(history).is_none_or(|(other, _)| other != snapshot);
        let attempt = async {
            if self.agent.bug(Bug::AgentSwitchesWithoutGroup) {
                self.coordinate(snapshot, [self.id]).await?;
            } else if cut.group.first() == Some(&self.id) {
                self.coordinate(snapshot, cut.group.iter().copied()).await?;
            }
            self.history.wait_until(|history| history.switched.get() == Some(cut.layer)).await;
            self.seal(cut.layer).await
        };
        let Some(result) = until(self.history.wait_until(is_over), attempt).await else { return Ok(()) };
        let proposer = self.proposer();
        let layer = cut.layer;
        let change = match result {
            Ok(segments) => {
                self.persist_seal(layer, &segments).await?;
                SnapshotChange::Seal { proposer, layer, segments }
            }
            Err(error) => {
                tracing::warn!(volume = %self.history.committed().name, %error, "failed to take snapshot; aborting it");
                let level = self.agent.env.read_local().await?.state.feature_level;
                let cause = Some(error.abort_cause()).filter(|cause| cause.required_level() <= level);
                SnapshotChange::Abort { volume: self.id, layer, cause: cause.unwrap_or(AbortCause::Failed) }
            }
        };
        if !is_over(&self.history) {
            self.commit(change).await?;
            self.wait_for_effect(is_over).await;
        }
        Ok(())
    }

    /// Records a seal and waits until the nodes of all in-sync replicas have persisted it, or the snapshot has been
    /// aborted. A restore of the control plane then keeps the snapshot (CONTROL C39).
    async fn persist_seal(
        &self,
        layer: Layer,
        segments: &BTreeMap<u32, SnapshotUsage>,
    ) -> Result<(), AgentError> {
        let level = self.agent.env.read_local().await?.state.feature_level;
        if level < FeatureLevel::INTEGRITY || self.agent.bug(Bug::ReadyBeforeSealIsPersisted) {
            return Ok(());
        }
        self.commit(SnapshotChange::RecordSeal {
            proposer: self.proposer(),
            layer,
            segments: segments.clone(),
        })
        .await?;
        let is_recorded = |volume: Rc<Volume>| {
            volume.history.cut.as_ref().filter(|cut| cut.layer == layer).map(|cut| cut.is_recorded)
        };
        self.history
            .wait_until(|history| {
                history.applied().and_then(is_recorded) == Some(true)
                    || is_recorded(history.committed()).is_none()
            })
            .await;
        Ok(())
    }

    async fn coordinate(
        &self,
        snapshot: SnapshotId,
        group: impl IntoIterator<Item = VolumeId>,
    ) -> Result<(), AgentError> {
        let state = self.agent.env.read_local().await?.state;
        let mut by_node = BTreeMap::<NodeId, Vec<VolumeId>>::new();
        for id in group {
            let primary = state.volumes.get(&id).and_then(|volume| volume.primary);
            by_node.entry(primary.ok_or(AgentError::Superseded)?.node).or_default().push(id);
        }
        let agent = self.agent;
        let state = &state;
        let by_node = &by_node;
        let calls = |step| {
            by_node.iter().map(move |(node, volumes)| {
                agent.call(state, *node, Operation::Cut { snapshot, volumes: volumes.clone(), step })
            })
        };
        try_join_all(calls(CutStep::Prepare)).await?;
        let start = agent.platform().now();
        if let Err(error) = try_join_all(calls(CutStep::Hold)).await {
            join_all(calls(CutStep::Release)).await;
            return Err(error);
        }
        join_all(calls(CutStep::Switch)).await.into_iter().collect::<Result<(), _>>()?;
        let write_pause_us = agent.platform().now().since(start).as_micros();
        tracing::info!(volume = %self.history.committed().name, %snapshot, write_pause_us, "cut snapshot");
        Ok(())
    }

    async fn seal(&self, layer: Layer) -> Result<BTreeMap<u32, SnapshotUsage>, AgentError> {
        if !self.agent.bug(Bug::AgentSkipsSeal) {
            self.on_cores(async move |shards| shards.seal(store_layer(layer)).await).await?;
        }
        self.measure().await
    }
}
