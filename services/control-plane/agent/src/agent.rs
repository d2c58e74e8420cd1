//! Wires the parts together, starts their tasks, and passes each request to the part that serves it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_cipher::Keyring;
use ashlar_control::ids::{DeviceId, Layer, VolumeId};
use ashlar_control::report::TargetCheck;
use ashlar_control::volumes::Primary;
use ashlar_io::PrimaryEpoch;
use ashlar_nvme::Status;
use ashlar_nvme::reservation::{Change, Issuer, Reservations};
use ashlar_volume::status::VolumeStatus;
use ashlar_volume::{DataRange, Engine, OnOtherPool, OpenedReplicas, Platform};
use tokio::sync::watch;
use uuid::Uuid;

use crate::agent_request::{AgentRequest, Mark};
use crate::calls::agent_calls::AgentCalls;
use crate::calls::history_store::HistoryStore;
use crate::devices::device_drain::DeviceAdmin;
use crate::devices::import_plan::ImportOptions;
use crate::devices::pool_import::PoolImporter;
use crate::devices::registration::{NodeInfo, Registration};
use crate::devices::shard_moves::reconcile_moves;
use crate::devices::shared_space::SharedSpaceLimiter;
use crate::dispatcher::Dispatcher;
use crate::encryption::keyring::MasterKeys;
use crate::encryption::unlock::Unlocker;
use crate::environment::{Environment, OpenScope};
use crate::error::AgentError;
use crate::history::listings::{ChangeQuery, ChangedRanges, ViewSpace, changed_ranges, view_usage};
use crate::history::transfers::{DataRequest, transfer};
use crate::holders::Holders;
use crate::integrity::RemovalVerifier;
use crate::monitors::blocked_links::BlockedLinks;
use crate::monitors::corruption_log::CorruptionMonitor;
use crate::monitors::damage_notices::send_damage_notices;
use crate::monitors::gray_monitor::GrayMonitor;
use crate::monitors::host_paths::HostPaths;
use crate::monitors::isolation::IsolationMonitor;
use crate::monitors::refused_boots::forward_refused_boots;
use crate::monitors::symptoms::SymptomMonitor;
use crate::monitors::writers::WriterMonitor;
use crate::node::failures::{FailureLog, Task};
use crate::node::local_node::LocalNode;
use crate::node::report::{DeviceCounters, Reporter};
use crate::node::roster::{StoredCluster, stored_clusters};
use crate::node::volume_records::{back_up_record, save_revision};
use crate::primary::takeover::Takeover;
use crate::replicas::garbage_collection::GarbageCollector;
use crate::replicas::local::LocalReplicas;
use crate::replicas::locator::ReplicaLocator;
use crate::reservations::ReservationExecutor;
use crate::rollback::detector::RollbackDetector;
use crate::session::Session;
use crate::shutdown::Shutdown;
use crate::state::dispatched::DispatchedState;
use crate::state::volume_table::VolumeTable;
use crate::volume_reconciler::ReconcilerParts;
use crate::volume_statuses::{VolumeSelection, volume_statuses};

/// Interval of garbage collection, device reconciliation and failure reports.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);

/// See the [crate documentation](crate).
pub struct Agent<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    volumes: Rc<VolumeTable>,
    reporter: Rc<Reporter<E>>,
    failures: Rc<FailureLog>,
    replicas: Rc<LocalReplicas<E>>,
    registration: Rc<Registration<E>>,
    keys: Rc<MasterKeys<E>>,
    host_paths: Rc<HostPaths<E>>,
    blocked_links: Rc<BlockedLinks<E>>,
    calls: Rc<AgentCalls<E>>,
    reservations: Rc<ReservationExecutor<E>>,
    devices: Rc<DeviceAdmin<E>>,
    corruption: Rc<CorruptionMonitor<E>>,
    importer: PoolImporter<E>,
    shutdown: Shutdown<E>,
}

impl<E: Environment> Agent<E> {
    /// Starts reconciling. The node becomes a primary only after [`Agent::start_registration`].
    pub fn start(engine: Rc<Engine<E::Platform>>, env: E) -> Rc<Self> {
        let node = Rc::new(LocalNode::new(engine, env));
        let reporter = Rc::new(Reporter::new(&node));
        let failures = Rc::new(FailureLog::default());
        let dispatched = Rc::new(DispatchedState::default());
        let volumes = Rc::new(VolumeTable::default());
        let rollback = Rc::new(RollbackDetector::new(&node));
        let replicas = Rc::new(LocalReplicas::new(&node, &volumes, &rollback));
        let locator = Rc::new(ReplicaLocator::new(&node, &replicas, &rollback));
        let registration = Rc::new(Registration::new(&node));
        let host_paths = Rc::new(HostPaths::new(&node, &dispatched, &volumes));
        let isolation = Rc::new(IsolationMonitor::new(&node, &volumes));
        let blocked_links = Rc::new(BlockedLinks::new(&node, &dispatched));
        let histories = Rc::new(HistoryStore::new(&node, &volumes));
        let holders = Rc::new(Holders::new(&node, &dispatched, &volumes, &reporter));
        let calls = Rc::new(AgentCalls::new(&node, &dispatched, &volumes, &histories, &holders, &rollback));
        let keys = Rc::new(MasterKeys::new(&node, &dispatched, &volumes, &reporter));
        let reservations = Rc::new(ReservationExecutor::new(&node, &volumes));
        let reconcilers = Rc::new(ReconcilerParts {
            node: Rc::clone(&node),
            dispatched: Rc::clone(&dispatched),
            volumes: Rc::clone(&volumes),
            reporter: Rc::clone(&reporter),
            failures: Rc::clone(&failures),
            isolation: Rc::clone(&isolation),
            histories,
            calls: Rc::clone(&calls),
            reservations: Rc::clone(&reservations),
            removals: RemovalVerifier::new(&locator),
            takeover: Takeover::new(&node, &locator, &calls, &reservations, &host_paths, &blocked_links),
            unlocker: Unlocker::new(&node, &keys, &reporter, &calls),
        });
        let dispatcher =
            Dispatcher::new(&node, &dispatched, &volumes, &replicas, &registration, &keys, &reconcilers);

        node.spawn(dispatcher.run(Rc::clone(&failures)));
        node.spawn(SymptomMonitor::new(&node, &dispatched, &volumes, &reporter, &isolation).run());
        node.spawn(Rc::clone(&host_paths).run(Rc::clone(&failures)));
        node.spawn(WriterMonitor::new(&node, &dispatched, &volumes, &calls).run(Rc::clone(&host_paths)));
        node.spawn(Rc::clone(&rollback).run(Rc::clone(&failures)));
        node.spawn(holders.run());
        node.spawn(forward_refused_boots(Rc::clone(&node), Rc::clone(&dispatched), Rc::clone(&calls)));
        node.spawn(isolation.run());
        node.spawn(Rc::clone(&reporter).submit_updates());
        node.spawn(Rc::clone(&reporter).poll());

        let agent = Rc::new(Self {
            devices: Rc::new(DeviceAdmin::new(&node, &registration)),
            corruption: Rc::new(CorruptionMonitor::new(&node, &dispatched)),
            importer: PoolImporter::new(&node, &registration, &locator, &rollback),
            shutdown: Shutdown::new(&node, &dispatched, &volumes, &locator),
            node,
            dispatched,
            volumes,
            reporter,
            failures,
            replicas,
            registration,
            keys,
            host_paths,
            blocked_links,
            calls,
            reservations,
        });
        agent.start_maintenance();
        agent
    }

    fn start_maintenance(self: &Rc<Self>) {
        let mut collector = GarbageCollector::new(&self.node, &self.volumes, &self.replicas);
        self.repeat(Task::Devices, async |agent| agent.devices.reconcile().await);
        self.repeat(Task::ShardMoves, async |agent| reconcile_moves(&agent.node).await);
        let agent = Rc::clone(self);
        self.node.spawn(async move {
            let mut limiter = SharedSpaceLimiter::default();
            loop {
                limiter.wait_until_due(&agent.node, MAINTENANCE_INTERVAL).await;
                let result = limiter.apply(&agent.node, &agent.reporter).await;
                if let Some(backoff) = agent.failures.record(Task::SharedSpace, result) {
                    agent.node.platform().sleep(backoff).await;
                }
            }
        });
        self.repeat(Task::GarbageCollection, async move |_| collector.collect().await);
        let agent = Rc::clone(self);
        self.node.spawn(async move {
            let Self { node, failures, keys, .. } = &*agent;
            loop {
                node.platform().tick(MAINTENANCE_INTERVAL).await;
                save_revision(node).await;
                let backup_fits = node.engine().backups().check_backup_size();
                failures.record(Task::StateBackup, backup_fits.map_err(AgentError::from));
                let growth = node.engine().devices().check_growth();
                failures.record(Task::DeviceGrowth, growth.map_err(AgentError::from));
                failures.record(Task::Keys, keys.reconcile().await);
                failures.report(node).await;
            }
        });
        self.node.spawn(Rc::clone(&self.corruption).run());
        self.node.spawn(send_damage_notices(
            Rc::clone(&self.node),
            Rc::clone(&self.dispatched),
            Rc::clone(&self.reporter),
            Rc::clone(&self.calls),
        ));
    }

    /// Spawns a task that calls `reconcile` periodically, and backs off after failures.
    fn repeat(
        self: &Rc<Self>,
        task: Task,
        mut reconcile: impl AsyncFnMut(&Self) -> Result<(), AgentError> + 'static,
    ) {
        let agent = Rc::clone(self);
        self.node.spawn(async move {
            let mut backoff = Duration::ZERO;
            loop {
                agent.node.platform().tick(MAINTENANCE_INTERVAL.max(backoff)).await;
                backoff = agent.failures.record(task, reconcile(&agent).await).unwrap_or(Duration::ZERO);
            }
        });
    }

    /// Starts registering and measuring the node. Call this once hosts can connect.
    pub fn start_registration(&self, info: NodeInfo) {
        let gray_monitor =
            GrayMonitor::new(&self.node, &self.dispatched, &self.reporter, &self.blocked_links);
        self.node.spawn(gray_monitor.run(info.latency_limits.slow));
        self.dispatched.set_latency_limits(info.latency_limits);
        self.node.spawn(Rc::clone(&self.registration).run(info, Rc::clone(&self.failures)));
    }

    /// Registers other portal addresses than those passed to [`Self::start_registration`].
    pub fn set_portals(&self, addresses: Vec<String>) {
        let registration = Rc::clone(&self.registration);
        // The registration may be waiting for a quorum, which may need the new addresses. The tasks keep their order.
        self.node.spawn(async move { registration.set_portals(addresses).await });
    }

    /// Waits until the cluster state is known and all its relevant volumes are exported. A host that connected earlier
    /// would be rejected with an unknown subsystem and would not retry (NVME N12).
    pub async fn wait_until_exported(&self) {
        while self.dispatched.get().is_none() || !self.volumes.are_all_exported() {
            self.volumes.changed().await;
        }
    }

    /// Switches this node's volumes over to other primaries where possible, then cancels all tasks of the agent and the
    /// engine.
    pub async fn stop(&self) {
        self.shutdown.run(&self.corruption).await;
    }

    /// Ends all I/O after [`Self::stop`], and flushes the devices. The next process can then prove that the node has
    /// lost no write.
    pub async fn flush_devices(&self) {
        self.shutdown.flush_devices().await;
    }

    /// Returns the node's storage engine.
    pub fn engine(&self) -> &Rc<Engine<E::Platform>> {
        self.node.engine()
    }

    /// Returns the node and instance IDs of this process.
    pub fn local(&self) -> Primary {
        self.node.as_primary()
    }

    /// Returns a volume's primary epoch, if it is open on this node.
    pub fn open_epoch(&self, volume: VolumeId) -> Option<PrimaryEpoch> {
        self.volumes.open_epoch(volume)
    }

    /// Returns the status of every selected volume that is assigned to this process as primary.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn volume_statuses(&self, selection: VolumeSelection) -> Result<Vec<VolumeStatus>, AgentError> {
        volume_statuses(&self.node, &self.dispatched, selection).await
    }

    /// Opens this node's replicas of a volume and returns the core that runs the lane of each available shard.
    ///
    /// # Errors
    /// Fails if the volume does not exist or the storage engine fails.
    pub async fn open_replicas(&self, id: VolumeId, scope: OpenScope) -> Result<OpenedReplicas, AgentError> {
        self.replicas.open(id, scope).await
    }

    /// Executes a request that another agent has passed to [`Environment::call_agent`]. Only the exchange of marks has
    /// a result.
    ///
    /// # Errors
    /// Fails if the request is for another node, or if the operation fails or times out.
    pub async fn serve_agent(&self, request: AgentRequest) -> Result<Option<Mark>, AgentError> {
        self.calls.serve(request).await
    }

    /// Returns the space of each snapshot and of the head, by layer. Performs no device I/O. The result is empty for
    /// a volume that is not a clone and never had a snapshot.
    ///
    /// # Errors
    /// Fails if the volume is not open on this node, is being measured already, or no in-sync replica responds.
    pub async fn view_usage(&self, volume: VolumeId) -> Result<BTreeMap<Layer, ViewSpace>, AgentError> {
        view_usage(&Session::find(&self.node, &self.volumes, volume)?).await
    }

    /// Lists the changes between two ready snapshots of one volume record.
    ///
    /// # Errors
    /// Fails if the volume is not open on this node, a snapshot does not exist, or no in-sync replica responds.
    pub async fn changed_ranges(
        &self,
        volume: VolumeId,
        query: ChangeQuery,
    ) -> Result<ChangedRanges, AgentError> {
        changed_ranges(&Session::find(&self.node, &self.volumes, volume)?, query).await
    }

    /// Executes a request. A read returns its ranges in order, possibly in smaller pieces.
    ///
    /// # Errors
    /// Fails if the volume is not open on this node in the request's epoch, or is not being populated, if the ranges
    /// are invalid, or if the I/O fails.
    pub async fn transfer(
        &self,
        volume: VolumeId,
        request: DataRequest,
    ) -> Result<Vec<DataRange>, AgentError> {
        let session = Session::find(&self.node, &self.volumes, volume)?;
        transfer(&session, &self.volumes, &self.reporter, request).await
    }

    /// Returns the reservations that are in effect on a volume that is open on this node. Needs no quorum.
    ///
    /// # Errors
    /// Internal Path Error if this node is not the primary, and Namespace Not Ready if it cannot tell in time.
    pub async fn reservations(&self, id: VolumeId) -> Result<Arc<Reservations>, Status> {
        self.reservations.get(id).await
    }

    /// Changes the reservations of a volume that is open on this node, on behalf of `host`.
    ///
    /// # Errors
    /// Returns the status of [`Reservations::apply`], Internal Path Error if this node is not the primary, or Namespace
    /// Not Ready if there is no quorum. After the last two, the change may or may not take effect.
    pub async fn change_reservations(
        &self,
        id: VolumeId,
        host: Issuer,
        change: Change,
    ) -> Result<(), Status> {
        self.reservations.change(id, host, change).await
    }

    /// Commits the paths of the hosts that are connected now, without waiting for the next check.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster, or there is no quorum.
    pub async fn report_host_paths(&self) -> Result<(), AgentError> {
        self.host_paths.report_now().await
    }

    /// Stores a volume's latest record and waits for its backup to the devices, so that a recovery from them includes
    /// every change committed before the call. A device that fails the write is logged and not waited for.
    ///
    /// # Errors
    /// Fails without a quorum, or if the node state cannot be written.
    pub async fn back_up_record(&self, id: VolumeId) -> Result<(), AgentError> {
        back_up_record(&self.node, id).await
    }

    /// Waits until the nodes that are up have stored, on their devices too, what was committed before the call. No
    /// recovery undoes a deletion after that (CONTROL C13). A node that does not answer in time is not waited for.
    ///
    /// # Errors
    /// Fails without a quorum.
    pub async fn store_committed(&self) -> Result<(), AgentError> {
        self.calls.store_committed().await
    }

    /// Returns the clusters of which this node has a roster or replicas, by ID.
    ///
    /// # Errors
    /// Fails if the node is shutting down.
    pub fn stored_clusters(&self) -> Result<BTreeMap<Uuid, StoredCluster>, AgentError> {
        stored_clusters(&self.node)
    }

    /// Adds a formatted device to a pool, creating the pool if needed, or cancels the device's drain. In a cluster, the
    /// device is registered on return.
    ///
    /// # Errors
    /// Fails if the device is unusable, or without a quorum.
    pub async fn add_device(
        &self,
        path: &Path,
        pool: &str,
        on_other_pool: OnOtherPool,
    ) -> Result<DeviceId, AgentError> {
        self.devices.add_device(path, pool, on_other_pool).await
    }

    /// Removes a device from its pool. If its replicas must move first, starts the drain and returns without waiting.
    ///
    /// # Errors
    /// Fails if the device is unknown or holds a last in-sync replica, if capacity is insufficient, or without a
    /// quorum.
    pub async fn remove_device(&self, device: DeviceId) -> Result<(), AgentError> {
        self.devices.remove_device(device).await
    }

    /// Imports the pools of the devices at `paths` from other nodes, and returns the device IDs. Idempotent.
    ///
    /// # Errors
    /// Fails for the reasons in [`crate::ImportError`], if a device fails, or without a quorum.
    pub async fn import_devices(
        &self,
        paths: &[PathBuf],
        options: ImportOptions,
    ) -> Result<Vec<DeviceId>, AgentError> {
        self.importer.import_devices(paths, options).await
    }

    /// Returns the master keys that this node can use.
    pub fn keyring(&self) -> Keyring {
        self.keys.keyring()
    }

    pub(crate) fn watch_keyring(&self) -> watch::Receiver<Keyring> {
        self.keys.subscribe()
    }

    pub(crate) fn watch_device_counters(&self) -> watch::Receiver<Option<DeviceCounters>> {
        self.reporter.watch_device_counters()
    }

    /// Reports whether this node can read each backup target.
    pub fn report_backup_targets(&self, checks: BTreeMap<String, TargetCheck>) {
        self.reporter.update(|report| report.summary.backup_targets = checks);
    }

    /// Applies the contents of the keyring file, or the reason that it is unusable. Call it periodically: keys that
    /// have vanished are kept only while they are in use.
    pub fn set_keyring(&self, file: Result<Keyring, String>) {
        self.keys.set_keyring(file);
    }
}
