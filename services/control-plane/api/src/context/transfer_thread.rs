//! The thread that runs imports, exports, backups and notifications.
//!
//! Most copy and compress bulk data, which must not delay API calls. The thread and the blocking pool that it starts
//! have a lower priority. Calls to other members are made on the API's runtime, because a connection stays on the
//! runtime that first used it, and the handlers share it.

use std::collections::BTreeSet;
use std::future::pending;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{ChangeQuery, ChangedRanges, DataRequest};
use ashlar_backup::{BackupError, Location};
use ashlar_cipher::{Entropy, Keyring};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::report::Reports;
use ashlar_control::revision::StateRevision;
use ashlar_control::state::State;
use ashlar_control::{Command, Outcome, Rejection};
use ashlar_control_server::runtimes::run_on;
use ashlar_io::Instant;
use ashlar_proto::reason::Reason;
use ashlar_transfer::{ProcessBucket, Supervisor};
use ashlar_volume::DataRange;
use ashlar_workflows as workflows;
use ashlar_workflows::scope::Scope;
use ashlar_workflows::transfer::transfer_status;
use ashlar_workflows::{Client, DataClient};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt as _, stream};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot};
use tonic::Status;
use tracing::{Instrument as _, Span};
use uuid::Uuid;

use super::Api;
use super::call_slots::{CallSlots, SLOTS};
use crate::features::backups::target_checks;
use crate::features::notifications::delivery;
use crate::features::snapshots::layers::transfer_remotely;
use crate::scoping::project_slots::ProjectSlots;

/// Number of requests that can be queued.
const REQUESTS_MAX: usize = 64;

/// Number of threads that compress, encrypt and resolve names.
const BLOCKING_THREADS_MAX: usize = 32;

/// The nice value of all these threads, and of the transfer processes.
const NICE: i32 = 5;

/// Keeps the calls of a project from occupying all general slots.
static CALLS: ProjectSlots = ProjectSlots::new(SLOTS);

type Task = Box<dyn FnOnce(TransferClient) -> LocalBoxFuture<'static, ()> + Send>;

fn stopped() -> Status {
    Reason::NotReady.status("the node is shutting down")
}

/// Sends requests to the thread.
#[derive(Clone)]
pub(crate) struct TransferThread(mpsc::Sender<Task>);

impl TransferThread {
    /// Starts the thread, with the handlers that `api` builds around it. It ends with the current runtime.
    pub(crate) fn start(supervisor: Supervisor, api: impl FnOnce(Self) -> Api) -> io::Result<Api> {
        let (tasks, mut queued) = mpsc::channel::<Task>(REQUESTS_MAX);
        let api = api(Self(tasks));
        let thread_api = api.clone();
        let api_runtime = Handle::current();
        let (running, ended) = oneshot::channel::<()>();
        let runtime = Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_name("transfer-pool")
            .build()?;
        std::thread::Builder::new().name("transfer".to_owned()).spawn(move || {
            // Fails only if the process already has a lower priority.
            let _ = rustix::process::setpriority_process(None, NICE);
            let client = TransferClient {
                api: thread_api,
                api_runtime,
                call_slots: Rc::new(CallSlots::new()),
                supervisor: Rc::new(supervisor),
            };
            runtime.block_on(async {
                let tasks = stream::poll_fn(|context| queued.poll_recv(context));
                let admitted = tasks.then(|task| client.call_slots.admit(task(client.clone())));
                tokio::select! {
                    () = admitted.for_each_concurrent(None, |call| call) => {}
                    () = workflows::backups::run_backup_jobs(&client, client.api.agent.local().node) => {}
                    () = target_checks::run(&client, &client.api) => {}
                    () = delivery::run(&client, &client.api, &client.supervisor) => {}
                    _ = ended => {}
                }
            });
            runtime.shutdown_background();
        })?;
        tokio::spawn(async move {
            let _running = running;
            pending::<()>().await;
        });
        Ok(api)
    }
}

impl Api {
    /// Runs `work` on the transfer thread, in the caller's scope. It continues if the caller is canceled.
    pub(crate) async fn run_transfer<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&TransferClient) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let share = CALLS.wait_for_share(&self.scope, 1).await;
        let (reply, response) = oneshot::channel();
        let span = Span::current();
        let api = self.clone();
        let task: Task = Box::new(move |shared| {
            let client = TransferClient { api, ..shared };
            let run = async move {
                let result = work(&client).await;
                drop(share);
                // The caller may have been canceled.
                let _ = reply.send(result);
            };
            Box::pin(run.instrument(span))
        });
        self.transfers.0.send(task).await.map_err(|_| stopped())?;
        response.await.map_err(|_| stopped())?
    }

    /// Like [`Self::run_transfer`], but `work` ends with the caller, so it must be safe to interrupt. A listing of a
    /// huge target would otherwise keep its memory and its slot, and each retry would add another.
    pub(crate) async fn query_target<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&TransferClient) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let (_waiting, canceled) = oneshot::channel::<()>();
        self.run_transfer(async move |client| {
            tokio::select! {
                result = work(client) => result,
                _ = canceled => Err(Status::cancelled("the caller has left")),
            }
        })
        .await
    }
}

/// The access of the workflows on the thread to the cluster.
#[derive(Clone)]
pub(crate) struct TransferClient {
    api: Api,
    api_runtime: Handle,
    call_slots: Rc<CallSlots>,
    supervisor: Rc<Supervisor>,
}

impl TransferClient {
    pub(crate) fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    /// Runs `call` on the API's runtime, for as long as the result is awaited.
    async fn on_api_runtime<T: Send + 'static, F>(&self, call: impl FnOnce(Api) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        run_on(&self.api_runtime, call(self.api.clone())).await.ok_or_else(stopped)?
    }
}

impl Client for TransferClient {
    fn scope(&self) -> &Scope {
        &self.api.scope
    }

    async fn read(&self) -> Result<State, Status> {
        self.api.read().await
    }

    async fn wait_for_change(&self, revision: StateRevision) {
        self.api.wait_for_change(revision).await;
    }

    async fn propose(&self, command: Command) -> Result<Result<Outcome, Rejection>, Status> {
        self.on_api_runtime(|api| async move { api.propose(command).await }).await
    }

    async fn live_nodes(&self) -> Result<BTreeSet<NodeId>, Status> {
        self.on_api_runtime(|api| async move { api.plane.live_nodes().await }).await
    }

    async fn reports(&self) -> Reports {
        self.api.reports().await
    }

    async fn layer_changes(
        &self,
        state: &State,
        volume: VolumeId,
        query: ChangeQuery,
    ) -> Result<ChangedRanges, Status> {
        let state = state.clone();
        self.on_api_runtime(|api| async move { api.layer_changes(&state, volume, query).await }).await
    }

    fn now_ms(&self) -> u64 {
        self.api.now_ms()
    }

    fn now(&self) -> Instant {
        self.api.now()
    }

    async fn sleep(&self, duration: Duration) {
        self.api.sleep(duration).await;
    }

    fn new_id(&self) -> Uuid {
        self.api.new_id()
    }

    fn entropy(&self) -> &dyn Entropy {
        self.api.entropy()
    }

    fn keyring(&self) -> Keyring {
        self.api.keyring()
    }
}

impl DataClient for TransferClient {
    type Bucket = ProcessBucket;

    async fn read_local(&self) -> Result<State, Status> {
        self.api.plane.read_local(State::clone).await
    }

    async fn transfer(
        &self,
        state: &State,
        volume: VolumeId,
        request: DataRequest,
    ) -> Result<Vec<DataRange>, Status> {
        let agent = &self.api.agent;
        let primary = state.known_volume(volume).and_then(|volume| volume.primary);
        if primary.is_some_and(|primary| primary.node == agent.local().node) {
            return agent.transfer(volume, request).await.map_err(|error| transfer_status(&error));
        }
        let state = state.clone();
        self.on_api_runtime(|api| async move { transfer_remotely(&api, &state, volume, request).await }).await
    }

    async fn open_bucket(&self, location: Location) -> Result<ProcessBucket, BackupError> {
        self.call_slots.enter_target(&location).await?;
        self.supervisor.open(location).await
    }
}
