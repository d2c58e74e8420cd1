//! Access to the agent from other threads.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use ashlar_cipher::Keyring;
use ashlar_control::ids::{DeviceId, Layer, ReplicaId, VolumeId};
use ashlar_control::report::TargetCheck;
use ashlar_control::volumes::Primary;
use ashlar_io::PrimaryEpoch;
use ashlar_volume::data_core::CoreTimings;
use ashlar_volume::status::{DeviceStatus, VolumeStatus};
use ashlar_volume::{DataRange, OnOtherPool, OpenedReplicas};
use futures_util::{StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot, watch};
use uuid::Uuid;

use crate::agent::Agent;
use crate::agent_request::{AgentRequest, Mark};
use crate::devices::import_plan::ImportOptions;
use crate::environment::{Environment, OpenScope};
use crate::error::AgentError;
use crate::history::listings::{ChangeQuery, ChangedRanges, ViewSpace};
use crate::history::transfers::DataRequest;
use crate::node::report::DeviceCounters;
use crate::node::roster::StoredCluster;
use crate::volume_statuses::VolumeSelection;

/// Maximum number of requests in progress for each queue whose requests mostly wait for devices or other nodes.
const REQUESTS_MAX: usize = 1024;

/// The same for each queue whose requests read all volumes on the agent's thread, which a takeover then waits for.
const SCANS_MAX: usize = 4;

type Reply<T> = oneshot::Sender<Result<T, AgentError>>;

#[derive(Debug)]
enum Request {
    OpenReplicas(VolumeId, OpenScope, Reply<OpenedReplicas>),
    ServeAgent(AgentRequest, Reply<Option<Mark>>),
    ViewUsage(VolumeId, Reply<BTreeMap<Layer, ViewSpace>>),
    ChangedRanges(VolumeId, ChangeQuery, Reply<ChangedRanges>),
    Transfer(VolumeId, DataRequest, Reply<Vec<DataRange>>),
    OpenEpoch(VolumeId, Reply<Option<PrimaryEpoch>>),
    BackUpRecord(VolumeId, Reply<()>),
    StoreCommitted(Reply<()>),
    ReportHostPaths(Reply<()>),
    ReportBackupTargets(BTreeMap<String, TargetCheck>, Reply<()>),
    VolumeStatuses(VolumeSelection, Reply<Vec<VolumeStatus>>),
    ReplicaUsage(Vec<VolumeId>, Reply<BTreeMap<ReplicaId, u64>>),
    Timings(VolumeId, Reply<Vec<CoreTimings>>),
    DeviceStatuses(Reply<Vec<DeviceStatus>>),
    StoredClusters(Reply<BTreeMap<Uuid, StoredCluster>>),
    AddDevice(PathBuf, String, OnOtherPool, Reply<DeviceId>),
    ImportDevices(Vec<PathBuf>, ImportOptions, Reply<Vec<DeviceId>>),
    RemoveDevice(DeviceId, Reply<()>),
}

/// Requests wait only for those of their own queue (CONTROL C78).
#[derive(Debug, Clone)]
struct Queues {
    /// From the agents of other nodes, which includes their takeovers.
    peers: mpsc::Sender<Request>,
    statuses: mpsc::Sender<Request>,
    /// Apart from the statuses, because these can wait for a quorum.
    path_reports: mpsc::Sender<Request>,
    others: mpsc::Sender<Request>,
}

impl Queues {
    fn select(&self, request: &Request) -> &mpsc::Sender<Request> {
        match request {
            Request::OpenReplicas(..) | Request::ServeAgent(..) => &self.peers,
            Request::VolumeStatuses(..)
            | Request::ReplicaUsage(..)
            | Request::DeviceStatuses(..)
            | Request::StoredClusters(..) => &self.statuses,
            Request::ReportHostPaths(..) => &self.path_reports,
            Request::ViewUsage(..)
            | Request::ChangedRanges(..)
            | Request::Transfer(..)
            | Request::OpenEpoch(..)
            | Request::BackUpRecord(..)
            | Request::StoreCommitted(..)
            | Request::Timings(..)
            | Request::ReportBackupTargets(..)
            | Request::AddDevice(..)
            | Request::ImportDevices(..)
            | Request::RemoveDevice(..) => &self.others,
        }
    }
}

/// Starts a task that serves `limit` requests at a time. As many can be queued, and further callers wait.
fn start_queue<E: Environment>(agent: &Rc<Agent<E>>, limit: usize) -> mpsc::Sender<Request> {
    let (sender, mut receiver) = mpsc::channel(limit);
    let server = Rc::clone(agent);
    agent.engine().spawn(async move {
        let requests = stream::poll_fn(|context| receiver.poll_recv(context));
        requests.for_each_concurrent(limit, |request| serve(&server, request)).await;
    });
    sender
}

/// Calls the [`Agent`] methods of the same names. A request runs to completion even if its caller is canceled. In
/// addition to the errors of those methods, each fails with [`AgentError::Stopped`] during shutdown.
#[derive(Debug, Clone)]
pub struct AgentHandle {
    local: Primary,
    keyring: watch::Receiver<Keyring>,
    device_counters: watch::Receiver<Option<DeviceCounters>>,
    queues: Queues,
}

impl AgentHandle {
    /// Starts serving requests on the agent's thread.
    pub fn new<E: Environment>(agent: &Rc<Agent<E>>) -> Self {
        let queues = Queues {
            peers: start_queue(agent, REQUESTS_MAX),
            statuses: start_queue(agent, SCANS_MAX),
            path_reports: start_queue(agent, SCANS_MAX),
            others: start_queue(agent, REQUESTS_MAX),
        };
        Self {
            local: agent.local(),
            keyring: agent.watch_keyring(),
            device_counters: agent.watch_device_counters(),
            queues,
        }
    }

    async fn call<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, AgentError> {
        let (reply, response) = oneshot::channel();
        let request = request(reply);
        self.queues.select(&request).send(request).await.map_err(|_| AgentError::Stopped)?;
        response.await.map_err(|_| AgentError::Stopped)?
    }

    /// See [`Agent::local`].
    pub fn local(&self) -> Primary {
        self.local
    }

    /// See [`Agent::keyring`].
    pub fn keyring(&self) -> Keyring {
        self.keyring.borrow().clone()
    }

    /// See [`Agent::open_replicas`].
    pub async fn open_replicas(
        &self,
        volume: VolumeId,
        scope: OpenScope,
    ) -> Result<OpenedReplicas, AgentError> {
        self.call(|reply| Request::OpenReplicas(volume, scope, reply)).await
    }

    /// See [`Agent::serve_agent`].
    pub async fn serve_agent(&self, request: AgentRequest) -> Result<Option<Mark>, AgentError> {
        self.call(|reply| Request::ServeAgent(request, reply)).await
    }

    /// See [`Agent::view_usage`].
    pub async fn view_usage(&self, volume: VolumeId) -> Result<BTreeMap<Layer, ViewSpace>, AgentError> {
        self.call(|reply| Request::ViewUsage(volume, reply)).await
    }

    /// See [`Agent::changed_ranges`].
    pub async fn changed_ranges(
        &self,
        volume: VolumeId,
        query: ChangeQuery,
    ) -> Result<ChangedRanges, AgentError> {
        self.call(|reply| Request::ChangedRanges(volume, query, reply)).await
    }

    /// See [`Agent::transfer`].
    pub async fn transfer(
        &self,
        volume: VolumeId,
        request: DataRequest,
    ) -> Result<Vec<DataRange>, AgentError> {
        self.call(|reply| Request::Transfer(volume, request, reply)).await
    }

    /// See [`Agent::open_epoch`].
    pub async fn open_epoch(&self, volume: VolumeId) -> Option<PrimaryEpoch> {
        self.call(|reply| Request::OpenEpoch(volume, reply)).await.ok()?
    }

    /// See [`Agent::store_committed`].
    pub async fn store_committed(&self) -> Result<(), AgentError> {
        self.call(Request::StoreCommitted).await
    }

    /// See [`Agent::back_up_record`].
    pub async fn back_up_record(&self, volume: VolumeId) -> Result<(), AgentError> {
        self.call(|reply| Request::BackUpRecord(volume, reply)).await
    }

    /// See [`Agent::report_host_paths`].
    pub async fn report_host_paths(&self) -> Result<(), AgentError> {
        self.call(Request::ReportHostPaths).await
    }

    /// See [`Agent::report_backup_targets`].
    pub async fn report_backup_targets(
        &self,
        checks: BTreeMap<String, TargetCheck>,
    ) -> Result<(), AgentError> {
        self.call(|reply| Request::ReportBackupTargets(checks, reply)).await
    }

    /// See [`Agent::volume_statuses`].
    pub async fn volume_statuses(&self, selection: VolumeSelection) -> Result<Vec<VolumeStatus>, AgentError> {
        self.call(|reply| Request::VolumeStatuses(selection, reply)).await
    }

    /// See [`ashlar_volume::status::StatusReporter::replica_usage`].
    pub async fn replica_usage(
        &self,
        volumes: Vec<VolumeId>,
    ) -> Result<BTreeMap<ReplicaId, u64>, AgentError> {
        self.call(|reply| Request::ReplicaUsage(volumes, reply)).await
    }

    /// Returns [`ashlar_volume::data_core::DataCore::timings`] of all cores, in their order.
    pub async fn timings(&self, volume: VolumeId) -> Result<Vec<CoreTimings>, AgentError> {
        self.call(|reply| Request::Timings(volume, reply)).await
    }

    /// Returns counters that are normally at most a second old, or `None` before the first poll. Does not wait.
    pub fn device_counters(&self) -> Option<DeviceCounters> {
        self.device_counters.borrow().clone()
    }

    /// See [`ashlar_volume::status::StatusReporter::device_statuses`].
    pub async fn device_statuses(&self) -> Result<Vec<DeviceStatus>, AgentError> {
        self.call(Request::DeviceStatuses).await
    }

    /// See [`Agent::stored_clusters`].
    pub async fn stored_clusters(&self) -> Result<BTreeMap<Uuid, StoredCluster>, AgentError> {
        self.call(Request::StoredClusters).await
    }

    /// See [`Agent::add_device`].
    pub async fn add_device(
        &self,
        path: PathBuf,
        pool: String,
        on_other_pool: OnOtherPool,
    ) -> Result<DeviceId, AgentError> {
        self.call(|reply| Request::AddDevice(path, pool, on_other_pool, reply)).await
    }

    /// See [`Agent::import_devices`].
    pub async fn import_devices(
        &self,
        paths: Vec<PathBuf>,
        options: ImportOptions,
    ) -> Result<Vec<DeviceId>, AgentError> {
        self.call(|reply| Request::ImportDevices(paths, options, reply)).await
    }

    /// See [`Agent::remove_device`].
    pub async fn remove_device(&self, device: DeviceId) -> Result<(), AgentError> {
        self.call(|reply| Request::RemoveDevice(device, reply)).await
    }
}

fn respond<T>(reply: Reply<T>, result: Result<T, AgentError>) {
    // The caller may have been canceled.
    let _ = reply.send(result);
}

async fn serve<E: Environment>(agent: &Agent<E>, request: Request) {
    match request {
        Request::OpenReplicas(volume, scope, reply) => {
            respond(reply, agent.open_replicas(volume, scope).await)
        }
        Request::ServeAgent(request, reply) => respond(reply, agent.serve_agent(request).await),
        Request::ViewUsage(volume, reply) => respond(reply, agent.view_usage(volume).await),
        Request::ChangedRanges(volume, query, reply) => {
            respond(reply, agent.changed_ranges(volume, query).await)
        }
        // Boxed, because all requests share the size of this future.
        Request::Transfer(volume, request, reply) => {
            respond(reply, Box::pin(agent.transfer(volume, request)).await)
        }
        Request::OpenEpoch(volume, reply) => respond(reply, Ok(agent.open_epoch(volume))),
        Request::StoreCommitted(reply) => respond(reply, agent.store_committed().await),
        Request::BackUpRecord(volume, reply) => respond(reply, agent.back_up_record(volume).await),
        Request::ReportHostPaths(reply) => respond(reply, agent.report_host_paths().await),
        Request::ReportBackupTargets(checks, reply) => {
            agent.report_backup_targets(checks);
            respond(reply, Ok(()));
        }
        Request::VolumeStatuses(selection, reply) => respond(reply, agent.volume_statuses(selection).await),
        Request::ReplicaUsage(volumes, reply) => {
            let usage = agent.engine().reporter().replica_usage(volumes).await;
            respond(reply, usage.map_err(AgentError::from));
        }
        Request::Timings(volume, reply) => {
            let timings = agent.engine().on_all_cores(move |core| async move { core.timings(volume).await });
            respond(reply, timings.await.map_err(AgentError::from));
        }
        Request::DeviceStatuses(reply) => {
            let statuses = agent.engine().reporter().device_statuses().await;
            respond(reply, statuses.map_err(AgentError::from));
        }
        Request::AddDevice(path, pool, on_other_pool, reply) => {
            respond(reply, agent.add_device(&path, &pool, on_other_pool).await)
        }
        Request::ImportDevices(paths, options, reply) => {
            respond(reply, agent.import_devices(&paths, options).await)
        }
        Request::StoredClusters(reply) => respond(reply, agent.stored_clusters()),
        Request::RemoveDevice(device, reply) => respond(reply, agent.remove_device(device).await),
    }
}
