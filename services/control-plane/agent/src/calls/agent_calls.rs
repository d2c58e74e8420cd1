//! Sends requests to the agents of other nodes, and serves theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_control::cluster::FeatureLevel;
use ashlar_control::ids::{NodeId, SnapshotId, VolumeId};
use ashlar_control::revision::HistoryRevision;
use ashlar_control::state::State;
use ashlar_control::volumes::Volume;
use ashlar_io::SegmentIndex;
use ashlar_store::ExtentIndex;
use ashlar_volume::task::until;
use futures_util::future::join_all;

use crate::agent_request::{AgentRequest, CallError, CutStep, Mark, Operation};
use crate::calls::history_store::HistoryStore;
use crate::calls::peer_timeout::peer_timeout;
use crate::conversions::store_layer;
use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::holders::Holders;
use crate::node::local_node::LocalNode;
use crate::node::volume_records::{enter_cluster, require_complete_backup, save_records};
use crate::rollback::detector::RollbackDetector;
use crate::session::Session;
use crate::state::dispatched::DispatchedState;
use crate::state::volume_table::VolumeTable;

pub(crate) struct AgentCalls<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    volumes: Rc<VolumeTable>,
    histories: Rc<HistoryStore<E>>,
    holders: Rc<Holders<E>>,
    rollback: Rc<RollbackDetector<E>>,
}

impl<E: Environment> AgentCalls<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        dispatched: &Rc<DispatchedState>,
        volumes: &Rc<VolumeTable>,
        histories: &Rc<HistoryStore<E>>,
        holders: &Rc<Holders<E>>,
        rollback: &Rc<RollbackDetector<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            volumes: Rc::clone(volumes),
            histories: Rc::clone(histories),
            holders: Rc::clone(holders),
            rollback: Rc::clone(rollback),
        }
    }

    /// Implements [`crate::Agent::serve_agent`].
    pub(crate) async fn serve(
        &self,
        AgentRequest { node, operation }: AgentRequest,
    ) -> Result<Option<Mark>, AgentError> {
        if node != self.node.id() {
            return Err(AgentError::WrongRecipient(node));
        }
        let limit = operation.timeout();
        let history = async |volume, incarnation, revision| {
            let current =
                self.node.timeout(limit, self.wait_for_history(volume, incarnation, revision)).await;
            current.ok_or(AgentError::TimedOut(limit))?
        };
        let done = match operation {
            Operation::PersistHistory { volume, incarnation, revision } => {
                self.histories.persist(&history(volume, incarnation, revision).await?, volume).await
            }
            Operation::StoreKey { volume, incarnation } => {
                self.store_key(&history(volume, incarnation, HistoryRevision::ZERO).await?, volume).await
            }
            Operation::StoreRevision { revision } => {
                let stored = async {
                    self.dispatched.wait_until_stored(revision).await;
                    self.node.engine().backups().wait_for_backup().await;
                };
                self.node.timeout(limit, stored).await.ok_or(AgentError::TimedOut(limit))
            }
            Operation::Cut { snapshot, volumes, step } => {
                let done = self.node.timeout(limit, self.perform_cut_step(snapshot, &volumes, step)).await;
                done.ok_or(AgentError::TimedOut(limit))?
            }
            Operation::Verify { volume, segment, extent } => {
                verify_extent(&Session::find(&self.node, &self.volumes, volume)?, segment, extent).await
            }
            Operation::FindDamage { volume } => {
                let session = Session::find(&self.node, &self.volumes, volume)?;
                session.on_shards(async |shards| shards.find_damage().await).await.map(drop)
            }
            Operation::ConfirmServing { volume, loss } => {
                let is_serving = self.volumes.open_epoch(volume).is_some()
                    && self.volumes.get(volume).is_some_and(|slot| slot.survivors().loss() == loss);
                if is_serving { Ok(()) } else { Err(AgentError::NotPrimary) }
            }
            Operation::ConsiderBoot { volume, host, boot } => self.holders.consider(volume, host, boot).await,
            Operation::ExcludeCopy { volume, host, copy, original } => {
                self.holders.exclude_copy(volume, host, copy, original).await
            }
            Operation::SwapMark { node, old, new } => return self.rollback.swap(node, old, new).await,
            Operation::CompareMark { witness, mark } => self.rollback.confirm(witness, mark).await,
            Operation::Ping => Ok(()),
        };
        done.map(|()| None)
    }

    /// Waits until the local cluster state has a revision of a volume's history.
    async fn wait_for_history(
        &self,
        id: VolumeId,
        incarnation: u64,
        revision: HistoryRevision,
    ) -> Result<VersionedState, AgentError> {
        let mut current = self.node.env().read_local().await?;
        while current.revision.incarnation != incarnation
            || current.state.volumes.get(&id).is_none_or(|volume| volume.history.revision < revision)
        {
            current = self.node.env().wait_for_change(Some(current.revision)).await;
        }
        Ok(current)
    }

    /// Persists the record of a volume in the state directory and on the devices.
    async fn store_key(&self, current: &VersionedState, id: VolumeId) -> Result<(), AgentError> {
        enter_cluster(&self.node, current.state.cluster).await?;
        save_records(&self.node, current, [id]).await?;
        require_complete_backup(&self.node).await
    }

    async fn perform_cut_step(
        &self,
        snapshot: SnapshotId,
        volumes: &[VolumeId],
        step: CutStep,
    ) -> Result<(), AgentError> {
        let steps = volumes.iter().map(async |id| {
            while step == CutStep::Prepare && self.volumes.open_epoch(*id).is_none() {
                self.volumes.changed().await;
            }
            let session = Session::find(&self.node, &self.volumes, *id)?;
            let result = session.history().until_closed(step_volume(&session, snapshot, step)).await;
            result.ok_or(AgentError::NotPrimary)?
        });
        join_all(steps).await.into_iter().collect()
    }

    /// Performs an operation on any node, including this one.
    pub(crate) async fn call(
        &self,
        state: &State,
        node: NodeId,
        operation: Operation,
    ) -> Result<(), AgentError> {
        let limit = operation.timeout();
        let needs_state_disk = operation.needs_state_disk();
        let request = AgentRequest { node, operation };
        if node == self.node.id() {
            return self.serve(request).await.map(drop);
        }
        let failed = |cause| AgentError::Remote { node: state.node_name(node), cause };
        let address =
            state.address(node).ok_or_else(|| failed(CallError::unreachable("it has no address")))?;
        let call = self.node.env().call_agent(&address, request);
        let response = if needs_state_disk {
            until(peer_timeout(&self.node, node, &address, limit), call).await
        } else {
            self.node.timeout(limit, call).await
        };
        let response = response.unwrap_or_else(|| Err(CallError::unreachable(AgentError::TimedOut(limit))));
        response.map(drop).map_err(failed)
    }

    /// Implements [`crate::Agent::store_committed`].
    pub(crate) async fn store_committed(&self) -> Result<(), AgentError> {
        let VersionedState { revision, state } = self.node.env().read().await?;
        if state.feature_level < FeatureLevel::V0_7 {
            return Ok(());
        }
        let nodes =
            state.nodes.iter().filter(|(_, node)| !node.is_down && state.members.contains_key(&node.member));
        let calls = nodes.map(|(id, _)| self.call(&state, *id, Operation::StoreRevision { revision }));
        // The ledgers of the others cover a node that has just failed.
        for error in join_all(calls).await.into_iter().filter_map(Result::err) {
            tracing::debug!(%error, "failed to have a node store the latest changes");
        }
        Ok(())
    }

    /// Has this node and `nodes` persist the history of `volume`. Returns the errors of those that failed.
    pub(crate) async fn distribute_history(
        &self,
        current: &VersionedState,
        id: VolumeId,
        volume: &Volume,
        mut nodes: BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, AgentError> {
        let incarnation = current.revision.incarnation;
        let revision = volume.history.revision;
        let operation = Operation::PersistHistory { volume: id, incarnation, revision };
        nodes.insert(self.node.id());
        let calls = nodes.into_iter().map(async |node| {
            let result = self.call(&current.state, node, operation.clone()).await;
            result.err().map(|error| (node, error))
        });
        join_all(calls).await.into_iter().flatten().collect()
    }
}

pub(crate) fn in_sync_nodes(state: &State, volume: &Volume) -> BTreeSet<NodeId> {
    let replicas = volume.segments.iter().flat_map(|segment| segment.replicas.values());
    replicas
        .filter(|replica| replica.in_sync.is_some())
        .filter_map(|replica| state.node_of(replica.pool))
        .collect()
}

/// Performs a step of a cut on all cores of one volume.
async fn step_volume<E: Environment>(
    session: &Session<'_, E>,
    snapshot: SnapshotId,
    step: CutStep,
) -> Result<(), AgentError> {
    let layer = session
        .history()
        .wait_for(|history| {
            let volume = history.applied()?;
            let (layer, _) = volume.history.find(snapshot)?;
            Some(layer)
        })
        .await;
    session
        .on_cores(async move |shards| {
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
        session.history().set_switched(layer);
    }
    Ok(())
}

/// Verifies and repairs an extent of an open volume. Ignores one that does not exist.
async fn verify_extent<E: Environment>(
    session: &Session<'_, E>,
    segment: SegmentIndex,
    extent: ExtentIndex,
) -> Result<(), AgentError> {
    let verified = session.on_cores(async move |shards| {
        let layout = shards.layout();
        match shards.shard(segment, extent.shard(layout.shards())) {
            Some(shard) if extent.0 < layout.extents(segment) => Ok(shard.verify(extent).await?),
            _ => Ok(()),
        }
    });
    verified.await.map(drop)
}
