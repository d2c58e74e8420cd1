//! Starts the agent's tasks, and switches volumes over to other nodes at shutdown.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::ids::{Instance, NodeId, VolumeId};
use ashlar_control::reconcile::failover::plan_shutdown;
use ashlar_control::state::Primary;
use ashlar_control::{ClusterView, Command};
use ashlar_io::Bug;
use ashlar_replication::status::Counts;
use ashlar_volume::{Engine, Platform};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tokio::sync::Semaphore;

use crate::agent::{Agent, Phase};
use crate::environment::{Environment, OpenScope};
use crate::error::AgentError;
use crate::failures::Task;
use crate::slow_replicas::awaits_removal;
use crate::{dispatcher, host_paths, isolation, report};

/// Maximum number of volumes without connected hosts that are opened concurrently during failover.
const CONCURRENT_OPENS_MAX: usize = 32;

/// Interval of garbage collection, device reconciliation and failure reports.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);

/// Interval for collecting block error counters.
const CORRUPTION_CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// Timeout for collecting those counters at shutdown.
const FINAL_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for backing up the node state to the devices at shutdown.
const FINAL_BACKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long shutdown waits for other primaries to stop using this node's replicas.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long shutdown waits for volumes to switch over to other nodes.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of that time that the last flush of the volumes may take.
const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of volumes that are flushed concurrently at shutdown.
const CONCURRENT_FLUSHES_MAX: usize = 256;

impl<E: Environment> Agent<E> {
    /// Starts reconciling. The node becomes a primary only after [`Agent::start_registration`].
    pub fn start(engine: Rc<Engine<E::Platform>>, env: E) -> Rc<Self> {
        let agent = Rc::new(Self {
            local: Primary { node: NodeId(engine.node()), instance: Instance(engine.platform().new_id()) },
            engine,
            env,
            info: Default::default(),
            registration_due: Default::default(),
            pool_waits: Default::default(),
            dispatched: Default::default(),
            slow_pools: Default::default(),
            volumes: Default::default(),
            used_epochs: Default::default(),
            exported: Default::default(),
            progress: Default::default(),
            blocked_changed: Default::default(),
            connected: Default::default(),
            open_permits: Semaphore::new(CONCURRENT_OPENS_MAX),
            unreachable: Default::default(),
            open_barrier: Default::default(),
            device_changes: Default::default(),
            report: Default::default(),
            report_due: Default::default(),
            polled_at: Default::default(),
            without_garbage: Default::default(),
            keyring: Default::default(),
            saved_rewrap: Default::default(),
            failures: Default::default(),
            corruption_log: Default::default(),
        });
        agent.spawn(dispatcher::watch_cluster);
        agent.spawn(dispatcher::watch_cores);
        agent.spawn(host_paths::report);
        agent.spawn(isolation::watch);
        agent.spawn(report::submit_updates);
        agent.spawn(report::poll);
        agent.spawn(async |agent| agent.repeat(Task::Devices, Self::reconcile_devices).await);
        agent.spawn(async |agent| agent.repeat(Task::ShardMoves, Self::reconcile_moves).await);
        agent.spawn(async |agent| agent.repeat(Task::SharedSpace, Self::limit_shared_space).await);
        agent.spawn(async |agent| agent.repeat(Task::GarbageCollection, Self::collect_garbage).await);
        agent.spawn(async |agent| {
            loop {
                agent.platform().tick(MAINTENANCE_INTERVAL).await;
                agent.save_revision().await;
                agent.record(Task::StateBackup, agent.engine.check_backup_size().map_err(AgentError::from));
                agent.record(Task::Keys, agent.reconcile_keys().await);
                agent.report_failures().await;
            }
        });
        agent.spawn(async |agent| {
            loop {
                agent.platform().tick(CORRUPTION_CHECK_INTERVAL).await;
                agent.log_corruption().await;
            }
        });
        agent
    }

    async fn repeat(&self, task: Task, reconcile: impl AsyncFn(&Self) -> Result<(), AgentError>) {
        let mut backoff = None;
        loop {
            self.platform().tick(MAINTENANCE_INTERVAL.max(backoff.unwrap_or_default())).await;
            backoff = self.record(task, reconcile(self).await);
        }
    }

    async fn report_failures(&self) {
        let state = self.env.read_local().await.map(|versioned| versioned.state);
        let Some(state) = state.ok().filter(|state| state.nodes.contains_key(&self.local.node)) else {
            return;
        };
        let reports = self.failures.borrow().plan_reports(&state, self.local.node);
        for report in reports {
            // The failures are already in the log, and the next round repeats the report.
            if self.env.propose(report).await.is_err() {
                break;
            }
        }
    }

    async fn log_corruption(&self) {
        let cores = self.engine.on_all_cores(|core| async move {
            core.map_volumes(|volume| (volume.counts(), volume.first_lost_byte())).await
        });
        let mut totals = BTreeMap::<_, (Counts, Option<u64>)>::new();
        for (id, (counts, offset)) in cores.await.into_iter().flatten().flatten() {
            let total = totals.entry(VolumeId(id)).or_default();
            *total = (total.0 + counts, total.1.or(offset));
        }
        let mut log = self.corruption_log.borrow_mut();
        log.retain(|id| totals.contains_key(id));
        for (id, (counts, offset)) in totals {
            if let Some(volume) = self.dispatched.borrow().as_ref().and_then(|state| state.volumes.get(&id)) {
                log.record(id, (&volume.name, offset), counts, self.platform().now());
            }
        }
    }

    /// Waits until the cluster state is known and all its relevant volumes are exported. A host that connected earlier
    /// would be rejected with an unknown subsystem and would not retry (NVME N12).
    pub async fn wait_until_exported(&self) {
        while self.dispatched.borrow().is_none()
            || self.volumes.borrow().values().any(|task| task.phase.get() == Phase::Unexported)
        {
            self.progress.notified().await;
        }
    }

    /// Switches this node's volumes over to other primaries where possible, then cancels all tasks of the agent and the
    /// engine.
    pub async fn stop(&self) {
        // Errors just returned to hosts must also appear in the log.
        self.timeout(FINAL_CHECK_TIMEOUT, self.log_corruption()).await;
        // If this fails, the replicas are removed when their leases expire.
        self.timeout(WITHDRAWAL_TIMEOUT, self.withdraw_replicas()).await;
        match self.timeout(SWITCHOVER_TIMEOUT, self.switch_over()).await {
            Some(Ok(())) => {}
            Some(Err(error)) => tracing::warn!(%error, "switchover failed; remaining volumes will fail over"),
            None => tracing::warn!("switchover timed out; remaining volumes will fail over"),
        }
        self.timeout(FINAL_BACKUP_TIMEOUT, self.engine.wait_for_backup()).await;
        self.engine.stop();
    }

    /// Announces the shutdown, and waits until other primaries no longer depend on this node.
    async fn withdraw_replicas(&self) -> Result<(), AgentError> {
        let Primary { node, instance } = self.local;
        if self.volumes.borrow().is_empty() || self.env.read_local().await?.state.nodes.len() < 2 {
            return Ok(());
        }
        self.commit(Command::AnnounceShutdown { node, instance }).await?;
        let mut versioned = self.env.read().await?;
        while awaits_removal(&versioned.state, node) {
            versioned = self.env.wait_for_change(Some(versioned.revision)).await;
        }
        Ok(())
    }

    async fn switch_over(&self) -> Result<(), AgentError> {
        let open: Vec<_> =
            self.volumes.borrow().keys().filter_map(|id| Some((*id, self.open_epoch(*id)?))).collect();
        if open.is_empty() {
            return Ok(());
        }
        // Probe the candidates directly, because the leader may not have noticed yet that they are stopping too.
        let state = self.env.read_local().await?.state;
        let mut candidates = BTreeMap::new();
        for &(id, epoch) in &open {
            let nodes =
                state.volumes.get(&id).into_iter().flat_map(|volume| state.exporting_nodes(id, volume));
            candidates.extend(nodes.filter(|node| *node != self.local.node).map(|node| (node, id)));
            if self.bug(Bug::ReleaseBeforePromotion) {
                self.engine
                    .on_all_cores(move |core| async move { core.release_leases(id.0, epoch).await })
                    .await?;
            }
        }
        let probes = candidates.iter().map(async |(node, id)| {
            self.open_remote(&state, *node, *id, OpenScope::Assigned).await.map(|_| *node)
        });
        let live_nodes: BTreeSet<NodeId> = join_all(probes).await.into_iter().flatten().collect();
        let durable = self.make_durable(open.iter().map(|(id, _)| *id).collect()).await?;
        let state = self.env.read().await?.state;
        let now_ms = self.platform().unix_time_s() * 1000;
        let reports = &self.env.reports().await;
        let view = ClusterView { state: &state, live_nodes: &live_nodes, reports, now_ms };
        for command in plan_shutdown(view, self.local, &durable) {
            // A rejected volume has a new primary already, or fails over later.
            let _ = self.env.propose(command).await?;
        }
        let state = self.env.read().await?.state;
        let has_moved = |id| state.volumes.get(id).is_none_or(|volume| volume.primary != Some(self.local));
        while open.iter().any(|(id, _)| has_moved(id) && self.open_epoch(*id).is_some()) {
            self.progress.notified().await;
        }
        Ok(())
    }

    /// Switches volumes to write-through and flushes them (PROTOCOL R16). Returns those that were flushed in time. From
    /// now on, none of their acknowledged writes is only in the cache of an in-sync replica.
    async fn make_durable(&self, volumes: Arc<[VolumeId]>) -> Result<BTreeSet<VolumeId>, AgentError> {
        if !self.bug(Bug::ShutdownKeepsCaching) {
            let volumes = Arc::clone(&volumes);
            let enabled = self.engine.on_all_cores(move |core| async move {
                volumes.iter().filter_map(|id| core.gate(id.0)).for_each(|gate| gate.enable_write_through());
            });
            enabled.await?;
        }
        let flushed = stream::iter(volumes.iter().copied())
            .map(async |id| self.flush_volume(id).await.is_ok().then_some(id))
            .buffer_unordered(CONCURRENT_FLUSHES_MAX)
            .take_until(self.platform().sleep(FINAL_FLUSH_TIMEOUT));
        Ok(flushed.filter_map(std::future::ready).collect().await)
    }
}
