//! Records, ahead of any loss of writes, which hosts would have to be told of it (PROTOCOL R37).
//!
//! The primary records the hosts in the control plane, and makes the writes of any other durable. A host that is not an
//! attachment may seem to have rebooted later. So a node that is not the primary also has to know which of its own
//! controllers have existed while the volume was served, and asks the primary.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::FeatureLevel;
use ashlar_control::hosts::is_attachment;
use ashlar_control::ids::VolumeId;
use ashlar_control::replicas::{LOSS_HOSTS_MAX, UnflushedChange};
use ashlar_control::snapshots::Proposer;
use ashlar_control::state::State;
use ashlar_control::volumes::{Volume, WriteCache};
use ashlar_io::{HostIdentity, PrimaryEpoch};
use ashlar_volume::data_core::HostController;
use futures_util::{StreamExt as _, stream};

use crate::agent_request::Operation;
use crate::calls::agent_calls::AgentCalls;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::monitors::host_paths::HostPaths;
use crate::node::local_node::LocalNode;
use crate::primary::write_loss;
use crate::state::dispatched::DispatchedState;
use crate::state::volume_table::{VolumeSlot, VolumeTable};

/// Maximum number of volumes with a call or a proposal in flight.
const CONCURRENT_VOLUMES_MAX: usize = 32;

/// Delay after a failure, which is normal while a volume has no primary or the cluster has no quorum.
const RETRY_DELAY: Duration = Duration::from_secs(1);

type Controllers = BTreeMap<HostController, String>;

/// A primary of 0.6 would keep trying to remove a host that is not an attachment from the record.
fn can_record(state: &State, nqn: &str) -> bool {
    is_attachment(nqn) || state.feature_level >= FeatureLevel::V0_7
}

/// Returns the boots to record for a volume. A host that is not connected may still have unflushed writes.
fn current_boots(
    state: &State,
    volume: &Volume,
    controllers: &Controllers,
) -> BTreeMap<String, HostIdentity> {
    // Newest first, because the controller of an earlier boot lasts until its keep-alive timeout.
    let connected = controllers.iter().rev().map(|(controller, nqn)| (nqn, &controller.host));
    let mut boots = BTreeMap::new();
    for (nqn, host) in connected.chain(&volume.unflushed.boots) {
        if can_record(state, nqn) && volume.grants.allows(nqn) && boots.len() < LOSS_HOSTS_MAX {
            boots.entry(nqn.clone()).or_insert(*host);
        }
    }
    boots
}

pub(crate) struct WriterMonitor<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    volumes: Rc<VolumeTable>,
    calls: Rc<AgentCalls<E>>,
}

impl<E: Environment> WriterMonitor<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        dispatched: &Rc<DispatchedState>,
        volumes: &Rc<VolumeTable>,
        calls: &Rc<AgentCalls<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            volumes: Rc::clone(volumes),
            calls: Rc::clone(calls),
        }
    }

    pub(crate) async fn run(self, host_paths: Rc<HostPaths<E>>) {
        loop {
            host_paths.checked().await;
            while !self.record_all().await {
                self.node.timeout(RETRY_DELAY, host_paths.checked()).await;
            }
        }
    }

    /// Returns whether the records of all volumes are current.
    async fn record_all(&self) -> bool {
        let Some(state) = self.dispatched.get() else { return true };
        let connected = self.node.env().connected_controllers().await;
        let records =
            stream::iter(connected.iter()).map(|(id, controllers)| self.record(&state, *id, controllers));
        records
            .buffer_unordered(CONCURRENT_VOLUMES_MAX)
            .fold(true, async |all, result| all && result.is_ok())
            .await
    }

    async fn record(&self, state: &State, id: VolumeId, controllers: &Controllers) -> Result<(), AgentError> {
        let Some(volume) = state.volumes.get(&id) else { return Ok(()) };
        let Some(primary) = volume.primary else { return Ok(()) };
        if volume.spec.write_cache == WriteCache::WriteThrough || state.is_down(primary.node) {
            return Ok(());
        }
        let Some(slot) = self.volumes.get(id) else { return Ok(()) };
        if let Some(epoch) = self.volumes.open_epoch(id) {
            let boots = current_boots(state, volume, controllers);
            let unrecordable = controllers.iter().filter(|(_, nqn)| !can_record(state, nqn));
            let hosts =
                boots.values().copied().chain(unrecordable.map(|(controller, _)| controller.host)).collect();
            if boots != volume.unflushed.boots {
                self.flush_displaced(id, &slot, volume, &hosts).await?;
                self.commit_boots(id, epoch, boots).await?;
            }
            if slot.has_recorded_hosts(&hosts) {
                return Ok(());
            }
            return write_loss::post_recorded_hosts(&self.node, id, &slot, hosts).await;
        }
        let Some((newest, _)) = controllers.iter().rfind(|(_, nqn)| !is_attachment(nqn)) else {
            return Ok(());
        };
        if newest.serial > slot.survivors().newest() {
            let loss = volume.unflushed.loss_epoch();
            self.calls.call(state, primary.node, Operation::ConfirmServing { volume: id, loss }).await?;
            slot.record_survivors(loss, newest.serial);
        }
        Ok(())
    }

    async fn commit_boots(
        &self,
        id: VolumeId,
        epoch: PrimaryEpoch,
        boots: BTreeMap<String, HostIdentity>,
    ) -> Result<(), AgentError> {
        let proposer = Proposer { volume: id, primary: self.node.as_primary(), epoch };
        write_loss::commit(&self.node, UnflushedChange::SetBoots { proposer, boots }).await
    }

    /// Makes the writes of the hosts durable that still have access, but are about to leave the record for `next`.
    async fn flush_displaced(
        &self,
        id: VolumeId,
        slot: &VolumeSlot,
        volume: &Volume,
        next: &BTreeSet<HostIdentity>,
    ) -> Result<(), AgentError> {
        let recorded = &volume.unflushed.boots;
        if recorded.iter().all(|(nqn, host)| next.contains(host) || !volume.grants.allows(nqn)) {
            return Ok(());
        }
        let remaining = recorded.values().copied().filter(|host| next.contains(host)).collect();
        write_loss::post_recorded_hosts(&self.node, id, slot, remaining).await?;
        let flushed =
            self.node.engine().on_all_cores(move |core| async move { core.gate(id)?.flush().await.ok() });
        flushed.await?.into_iter().collect::<Option<()>>().ok_or(AgentError::NotPrimary)
    }
}
