//! Lets a process run backup jobs and the requests of the API, with the partitions that affect it.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{Agent, AgentError, ChangeQuery, ChangedRanges, ControlError, DataRequest, Environment};
use ashlar_backup::{BackupError, Location};
use ashlar_cipher::{Entropy, Keyring};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::report::Reports;
use ashlar_control::revision::StateRevision;
use ashlar_control::volumes::{InitialContents, VolumeCommand, VolumeSource};
use ashlar_control::{Command, Outcome, Rejection, State};
use ashlar_io::{Instant, World};
use ashlar_proto::reason::Reason;
use ashlar_volume::DataRange;
use ashlar_workflows as workflows;
use ashlar_workflows::backups::BackupLimits;
use ashlar_workflows::scope::Scope;
use ashlar_workflows::transfer::transfer_status;
use ashlar_workflows::{Client, DataClient};
use tonic::Status;
use uuid::Uuid;

use super::bucket::SimBucket;
use crate::cluster::{Cluster, Process, SimEnvironment};
use crate::rpc::{new_id, now_ms, run_in};

pub(super) struct NodeClient {
    pub(super) cluster: Rc<Cluster>,
    pub(super) process: Rc<Process>,
}

/// Starts the jobs of a process, if the run has backups.
pub(crate) fn run_jobs(cluster: &Rc<Cluster>, process: &Rc<Process>, node: NodeId) {
    if cluster.backups.limits.get().is_some() {
        let client = NodeClient { cluster: Rc::clone(cluster), process: Rc::clone(process) };
        process.world.spawn(async move { workflows::backups::run_backup_jobs(&client, node).await });
    }
}

fn no_leader(error: ControlError) -> Status {
    Reason::NoLeader.status(error.to_string())
}

impl NodeClient {
    async fn on_primary<T: 'static>(
        &self,
        state: &State,
        volume: VolumeId,
        call: impl AsyncFnOnce(Rc<Agent<SimEnvironment>>) -> Result<T, AgentError> + 'static,
    ) -> Result<T, Status> {
        let result = async {
            let node = state.known_volume(volume)?.primary?.node;
            let to =
                self.cluster.machines().into_iter().find(|machine| machine.node(state) == Some(node))?.index;
            let handler = async |process: Rc<Process>| Some(call(Rc::clone(process.agent.get()?)).await);
            match self.process.environment.machine {
                from if from == to => run_in(&self.process.world, handler(Rc::clone(&self.process))).await?,
                from => self.cluster.call(from, to, handler).await,
            }
        };
        let result = result.await.ok_or_else(|| Reason::NotReady.status("the primary is unreachable"))?;
        result.map_err(|error| transfer_status(&error))
    }
}

impl Client for NodeClient {
    fn scope(&self) -> &Scope {
        &Scope::Cluster
    }

    async fn read(&self) -> Result<State, Status> {
        Ok(self.process.environment.read().await.map_err(no_leader)?.state)
    }

    async fn wait_for_change(&self, revision: StateRevision) {
        let environment = &self.process.environment;
        let seen = environment.raft.versioned_state().filter(|seen| seen.state.revision <= revision);
        environment.wait_for_change(seen.map(|seen| seen.revision)).await;
    }

    async fn propose(&self, mut command: Command) -> Result<Result<Outcome, Rejection>, Status> {
        // Simulated lanes are too small for the default number of shards.
        let first = match &mut command {
            Command::Batch { commands } => commands.first_mut(),
            only => Some(only),
        };
        if let Some(Command::Volume(VolumeCommand::Create(create))) = first
            && let VolumeSource::Independent(source) = &mut create.source
            && source.contents != InitialContents::Empty
        {
            source.shards = 2;
        }
        self.process.environment.propose(command).await.map_err(no_leader)
    }

    async fn live_nodes(&self) -> Result<BTreeSet<NodeId>, Status> {
        self.process.environment.live_nodes().await.map_err(no_leader)
    }

    async fn reports(&self) -> Reports {
        self.process.environment.reports().await
    }

    async fn layer_changes(
        &self,
        state: &State,
        volume: VolumeId,
        query: ChangeQuery,
    ) -> Result<ChangedRanges, Status> {
        let changes =
            self.on_primary(state, volume, async move |agent| agent.changed_ranges(volume, query).await);
        changes.await.map_err(|status| Reason::NotReady.status(status.message()))
    }

    fn now_ms(&self) -> u64 {
        now_ms(&self.process.world)
    }

    fn now(&self) -> Instant {
        self.process.world.now()
    }

    async fn sleep(&self, duration: Duration) {
        self.process.world.sleep(duration).await;
    }

    fn new_id(&self) -> Uuid {
        new_id(&self.process.world)
    }

    fn entropy(&self) -> &dyn Entropy {
        &self.cluster.keys.entropy
    }

    fn keyring(&self) -> Keyring {
        self.process.agent.get().map(|agent| agent.keyring()).unwrap_or_default()
    }
}

impl DataClient for NodeClient {
    type Bucket = SimBucket;

    async fn read_local(&self) -> Result<State, Status> {
        Ok(self.process.environment.read_local().await.map_err(no_leader)?.state)
    }

    async fn transfer(
        &self,
        state: &State,
        volume: VolumeId,
        request: DataRequest,
    ) -> Result<Vec<DataRange>, Status> {
        self.on_primary(state, volume, async move |agent| agent.transfer(volume, request).await).await
    }

    async fn open_bucket(&self, _: Location) -> Result<SimBucket, BackupError> {
        Ok(SimBucket { cluster: Rc::clone(&self.cluster), reads: None })
    }

    fn backup_limits(&self) -> BackupLimits {
        self.cluster.backups.limits.get().unwrap_or_default()
    }
}
