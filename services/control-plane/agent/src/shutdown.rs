//! Withdraws the replicas of a node that is stopping, and switches its volumes over to other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::failover::{self, plan_shutdown};
use ashlar_control::ids::{NodeId, SegmentId, VolumeId};
use ashlar_control::nodes::NodeCommand;
use ashlar_control::volumes::Primary;
use ashlar_control::{ClusterView, Command};
use ashlar_io::Bug;
use ashlar_volume::{InterruptedReplica, Platform};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};

use crate::environment::{Environment, OpenScope};
use crate::error::AgentError;
use crate::monitors::corruption_log::CorruptionMonitor;
use crate::node::local_node::LocalNode;
use crate::primary::slow_replicas::awaits_removal;
use crate::replicas::locator::ReplicaLocator;
use crate::state::dispatched::DispatchedState;
use crate::state::volume_table::VolumeTable;

/// Timeout for collecting the block error counters at shutdown.
const FINAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for backing up the node state to the devices at shutdown.
const FINAL_BACKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long shutdown waits for other primaries to stop using this node's replicas.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long shutdown waits for volumes to switch over to other nodes.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of that time that the last flush of the volumes may take.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for the last flush of the devices, and for recording it.
const DEVICE_FLUSH_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of volumes that are flushed concurrently at shutdown.
const CONCURRENT_FLUSHES_MAX: usize = 256;

pub(crate) struct Shutdown<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    volumes: Rc<VolumeTable>,
    locator: Rc<ReplicaLocator<E>>,
}

impl<E: Environment> Shutdown<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        dispatched: &Rc<DispatchedState>,
        volumes: &Rc<VolumeTable>,
        locator: &Rc<ReplicaLocator<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            volumes: Rc::clone(volumes),
            locator: Rc::clone(locator),
        }
    }

    /// Implements [`crate::Agent::stop`].
    pub(crate) async fn run(&self, corruption: &CorruptionMonitor<E>) {
        // Errors just returned to hosts must also appear in the log.
        self.node.timeout(FINAL_CHECK_TIMEOUT, corruption.check()).await;
        // If this fails, the replicas are removed when their leases expire.
        self.node.timeout(WITHDRAWAL_TIMEOUT, self.withdraw_replicas()).await;
        match self.node.timeout(SWITCHOVER_TIMEOUT, self.switch_over()).await {
            Some(Ok(())) => {}
            Some(Err(error)) => tracing::warn!(%error, "switchover failed; remaining volumes will fail over"),
            None => tracing::warn!("switchover timed out; remaining volumes will fail over"),
        }
        self.node.timeout(FINAL_BACKUP_TIMEOUT, self.back_up_state()).await;
        self.node.engine().stop();
    }

    /// Waits until the devices record which replicas have just left their in-sync sets. A salvage would otherwise
    /// present their data as current.
    async fn back_up_state(&self) {
        if let Ok(versioned) = self.node.env().read_local().await {
            self.dispatched.wait_for(versioned.revision).await;
        }
        self.node.engine().backups().wait_for_backup().await;
    }

    /// Implements [`crate::Agent::flush_devices`].
    pub(crate) async fn flush_devices(&self) {
        let state = self.dispatched.get();
        let flush = async {
            let mut pools = self.node.pools()?;
            let local = self.node.engine().state()?;
            // A device that has failed earlier may have lost writes, of which the control plane does not know.
            for InterruptedReplica { replica, device, segment } in
                self.node.engine().devices().interrupted_replicas()
            {
                let segment = SegmentId { volume: segment.volume, index: segment.index.0 };
                let record = state.as_ref().and_then(|state| state.replica(segment, replica));
                if record.is_none_or(|record| record.in_sync.is_some())
                    && let Some(device) = local.devices.get(&device)
                {
                    pools.remove(&device.pool);
                }
            }
            Ok(self.node.engine().flush_pools(self.node.instance(), pools).await?)
        };
        let flushed = self.node.timeout(DEVICE_FLUSH_TIMEOUT, flush).await;
        if let Err(error) = flushed.unwrap_or(Err(AgentError::TimedOut(DEVICE_FLUSH_TIMEOUT))) {
            tracing::warn!(%error, "failed to flush devices; the next start is handled like one after a power failure");
        }
    }

    /// Announces the shutdown, and waits until other primaries no longer depend on this node. Without the
    /// announcement, the next start would count as a crash (CONTROL C54).
    async fn withdraw_replicas(&self) -> Result<(), AgentError> {
        let Primary { node, instance } = self.node.as_primary();
        if self.node.env().read_local().await?.state.nodes.len() < 2 {
            return Ok(());
        }
        self.node.commit(Command::Node(NodeCommand::AnnounceShutdown { node, instance })).await?;
        let mut versioned = self.node.env().read().await?;
        while awaits_removal(&versioned.state, node) {
            versioned = self.node.env().wait_for_change(Some(versioned.revision)).await;
        }
        Ok(())
    }

    async fn switch_over(&self) -> Result<(), AgentError> {
        let open: Vec<_> = self
            .volumes
            .ids()
            .into_iter()
            .filter_map(|id| Some((id, self.volumes.open_epoch(id)?)))
            .collect();
        if open.is_empty() {
            return Ok(());
        }
        // Probe the candidates directly, because the leader may not have noticed yet that they are stopping too.
        let state = self.node.env().read_local().await?.state;
        let mut candidates = BTreeMap::new();
        for &(id, epoch) in &open {
            let nodes = state
                .volumes
                .get(&id)
                .into_iter()
                .flat_map(|volume| failover::exporting_nodes(&state, id, volume));
            candidates.extend(nodes.filter(|node| *node != self.node.id()).map(|node| (node, id)));
            if self.node.bug(Bug::ReleaseBeforePromotion) {
                self.node
                    .engine()
                    .on_all_cores(move |core| async move { core.release_leases(id, epoch).await })
                    .await?;
            }
        }
        let probes = candidates.iter().map(async |(node, id)| {
            self.locator.open_remote(&state, *node, *id, OpenScope::Assigned).await.map(|_| *node)
        });
        let live_nodes: BTreeSet<NodeId> = join_all(probes).await.into_iter().flatten().collect();
        let durable = self.make_durable(open.iter().map(|(id, _)| *id).collect()).await?;
        let state = self.node.env().read().await?.state;
        let now_ms = self.node.platform().unix_time_s() * 1000;
        let reports = &self.node.env().reports().await;
        let view = ClusterView { state: &state, live_nodes: &live_nodes, reports, now_ms };
        for command in plan_shutdown(view, self.node.as_primary(), &durable) {
            // A rejected volume has a new primary already, or fails over later.
            let _ = self.node.env().propose(command).await?;
        }
        let state = self.node.env().read().await?.state;
        let has_moved =
            |id| state.volumes.get(id).is_none_or(|volume| volume.primary != Some(self.node.as_primary()));
        while open.iter().any(|(id, _)| has_moved(id) && self.volumes.open_epoch(*id).is_some()) {
            self.volumes.changed().await;
        }
        Ok(())
    }

    /// Switches volumes to write-through and flushes them (PROTOCOL R13). Returns those that were flushed in time. From
    /// now on, none of their acknowledged writes is only in the cache of an in-sync replica.
    async fn make_durable(&self, volumes: Arc<[VolumeId]>) -> Result<BTreeSet<VolumeId>, AgentError> {
        if !self.node.bug(Bug::ShutdownKeepsCaching) {
            let volumes = Arc::clone(&volumes);
            let enabled = self.node.engine().on_all_cores(move |core| async move {
                for gate in volumes.iter().filter_map(|id| core.gate(*id)) {
                    gate.enable_write_through();
                }
            });
            enabled.await?;
        }
        let flushed = stream::iter(volumes.iter().copied())
            .map(async |id| self.node.flush_volume(id).await.is_ok().then_some(id))
            .buffer_unordered(CONCURRENT_FLUSHES_MAX)
            .take_until(self.node.platform().sleep(FINAL_FLUSH_TIMEOUT));
        Ok(flushed.filter_map(std::future::ready).collect().await)
    }
}
