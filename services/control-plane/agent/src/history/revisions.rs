//! Applies committed histories to the data cores, after the replicas' nodes have persisted them (SNAPSHOTS A1).

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_control::command::{Command, SnapshotChange};
use ashlar_control::ids::{Layer, NodeId, VolumeId};
use ashlar_control::state::{AbortCause, CopyStage, State, Volume};
use ashlar_control::takeover::ReachedReplicas;
use ashlar_io::Bug;
use ashlar_replication::{Ancestor, Ancestry, History};
use ashlar_store::lane::Head;
use ashlar_volume::{BackupCoverage, EngineError};
use futures_util::future::join_all;

use super::{Session, store_layer};
use crate::agent::Agent;
use crate::agent_request::Operation;
use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::open_history::CommittedHistory;

/// Returns the views of a volume whose newest layer is `head`.
pub(crate) fn views(volume: &Volume, head: Layer) -> History {
    let revert = volume.history.reverting.filter(|revert| revert.stage == CopyStage::Copying);
    History {
        snapshots: volume.history.snapshots.range(..head).map(|(layer, _)| store_layer(*layer)).collect(),
        head: if volume.is_hidden() { Head::Deleted } else { Head::Live(store_layer(head)) },
        reverting_to: revert.map(|revert| store_layer(revert.layer)),
    }
}

/// Returns the ancestors that the primary must read from.
pub(crate) fn ancestry(volume: &Volume) -> Ancestry {
    let is_copied = volume.history.flatten == Some(CopyStage::Copied);
    let inheriting =
        (0..).zip(&volume.segments).filter(|(_, segment)| segment.parent().is_some() && !is_copied);
    inheriting
        .map(|(index, segment)| {
            let all = segment.history.ancestors.iter();
            (
                index,
                all.map(|item| Ancestor { volume: item.volume.0, layer: store_layer(item.layer) }).collect(),
            )
        })
        .collect()
}

/// Returns what a takeover opens the volume with. A pending snapshot was requested in the new epoch, so no primary has
/// written above its layer, and it is cut like any other.
pub(crate) fn initial_history(volume: &Volume) -> (History, Ancestry) {
    let head = volume.history.cut.as_ref().map_or(volume.history.head, |cut| cut.layer);
    (views(volume, head), ancestry(volume))
}

fn committed_history(volume: &Volume) -> CommittedHistory {
    CommittedHistory {
        views: views(volume, volume.history.head),
        ancestry: ancestry(volume),
        is_unsealed: volume.history.cut.as_ref().is_some_and(|cut| !cut.is_recorded),
    }
}

pub(crate) fn in_sync_nodes(state: &State, volume: &Volume) -> BTreeSet<NodeId> {
    let replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
    replicas
        .filter(|replica| replica.in_sync.is_some())
        .filter_map(|replica| state.node_of(replica.pool))
        .collect()
}

impl<E: Environment> Agent<E> {
    /// Waits until the local cluster state has a revision of a volume's history.
    pub(super) async fn wait_for_history(
        &self,
        id: VolumeId,
        incarnation: u64,
        revision: u64,
    ) -> Result<VersionedState, AgentError> {
        let mut current = self.env.read_local().await?;
        while current.revision.incarnation != incarnation
            || current.state.volumes.get(&id).is_none_or(|volume| volume.history.revision < revision)
        {
            current = self.env.wait_for_change(Some(current.revision)).await;
        }
        Ok(current)
    }

    /// Allows layers on this node, and persists a volume's record in the state directory and on the devices.
    /// Aborts a pending snapshot if the backup does not fit (SNAPSHOTS F8).
    pub(super) async fn persist_history(
        &self,
        current: &VersionedState,
        id: VolumeId,
    ) -> Result<(), AgentError> {
        self.enter_cluster(current.state.cluster).await?;
        self.engine.enable_layers().await?;
        if self.bug(Bug::AgentSkipsHistoryRecord) {
            return Ok(());
        }
        self.save_records(current, [id]).await?;
        let Some(volume) = current.state.volumes.get(&id) else { return Ok(()) };
        // A failover must not wait for a backup unless the history has changed.
        let task = self.volumes.borrow().get(&id).cloned().unwrap_or_default();
        let history = committed_history(volume);
        let revision = match task.persisted.take() {
            Some((persisted, revision)) if persisted == history => revision,
            _ => self.engine.state()?.revision,
        };
        task.persisted.replace(Some((history, revision)));
        if self.engine.require_backup(revision).await? == BackupCoverage::MarkOnly
            && let Some(cut) = &volume.history.cut
        {
            let change =
                SnapshotChange::Abort { volume: id, layer: cut.layer, cause: AbortCause::BackupTooLarge };
            self.commit(Command::ChangeSnapshots { change }).await?;
        }
        Ok(())
    }

    /// Has this node and `nodes` persist the history of `volume`. Returns the errors of those that failed.
    async fn distribute_history(
        &self,
        current: &VersionedState,
        (id, volume): (VolumeId, &Volume),
        mut nodes: BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, AgentError> {
        let incarnation = current.revision.incarnation;
        let revision = volume.history.revision;
        let operation = Operation::PersistHistory { volume: id, incarnation, revision };
        nodes.insert(self.local.node);
        let calls = nodes
            .into_iter()
            .map(async |node| Some((node, self.call(&current.state, node, operation.clone()).await.err()?)));
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Has the history with which a takeover opens `volume` persisted. The replicas of a node that fails to do so no
    /// longer count as reached.
    pub(crate) async fn distribute_initial_history(
        &self,
        current: &VersionedState,
        (id, volume): (VolumeId, &Volume),
        reached: &mut ReachedReplicas,
    ) -> Result<(), AgentError> {
        if volume.history.is_plain() {
            return Ok(());
        }
        let node_of = |(index, replica): &(u32, _)| {
            current.state.node_of(volume.segments.get(*index as usize)?.replicas.get(replica)?.pool)
        };
        let nodes = reached.keys().filter_map(node_of).collect();
        for (node, error) in self.distribute_history(current, (id, volume), nodes).await {
            // A primary needs its state directory, but none of its devices.
            if node == self.local.node && !matches!(error, AgentError::Engine(EngineError::BackupFailed)) {
                return Err(error);
            }
            tracing::warn!(volume = %volume.name, %error, "failed to persist snapshot list during takeover");
            reached.retain(|replica, _| node_of(replica) != Some(node));
        }
        Ok(())
    }
}

impl<E: Environment> Session<'_, E> {
    pub(super) async fn history_due(&self) -> Rc<Volume> {
        self.history
            .wait_for(|history| {
                let committed = history.committed();
                history.applied().is_none_or(|applied| !Rc::ptr_eq(&applied, &committed)).then_some(committed)
            })
            .await
    }

    pub(super) async fn apply_history(&self, volume: Rc<Volume>) -> Result<(), AgentError> {
        let previous = self.history.applied();
        // A restore can undo the request for a first snapshot.
        if !volume.history.is_plain()
            && previous
                .as_ref()
                .is_none_or(|previous| committed_history(previous) != committed_history(&volume))
        {
            let current = self.agent.env.read_local().await?;
            let nodes = in_sync_nodes(&current.state, &volume);
            let mut errors = self.agent.distribute_history(&current, (self.id, &volume), nodes).await;
            errors.pop_first().map_or(Ok(()), |(_, error)| Err(error))?;
            let views = views(&volume, volume.history.head);
            let is_flattened = ancestry(&volume).is_empty()
                && previous.is_some_and(|previous| !ancestry(&previous).is_empty());
            self.on_cores(async move |shards| {
                shards.set_history(&views);
                if is_flattened { shards.drop_ancestors().await } else { Ok(()) }
            })
            .await?;
        }
        self.history.applied.replace(Some(volume));
        self.history.changed.notify_all();
        Ok(())
    }
}
