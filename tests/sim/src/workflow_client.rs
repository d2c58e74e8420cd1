//! Lets the operator run the workflows of the API, on whichever node is the leader.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{ChangeQuery, ChangedRanges, Environment};
use ashlar_cipher::{Entropy, Keyring};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::report::Reports;
use ashlar_control::revision::StateRevision;
use ashlar_control::{Command, Outcome, Rejection, State};
use ashlar_io::{Instant, World};
use ashlar_proto::reason::Reason;
use ashlar_workflows::Client;
use ashlar_workflows::scope::Scope;
use tonic::Status;
use uuid::Uuid;

use crate::operator::Operator;
use crate::rpc::{new_id, now_ms, run_in};

impl Client for Operator {
    fn scope(&self) -> &Scope {
        &Scope::Cluster
    }

    async fn read(&self) -> Result<State, Status> {
        Ok(self.view(|view| view.state.clone()).await)
    }

    async fn wait_for_change(&self, revision: StateRevision) {
        if self.cluster.state().revision <= revision {
            self.wait_for_volume_change().await;
        }
    }

    async fn propose(&self, command: Command) -> Result<Result<Outcome, Rejection>, Status> {
        let no_leader = || Reason::NoLeader.status("no leader");
        let leader = self.cluster.leader().ok_or_else(no_leader)?;
        let environment = leader.environment.clone();
        let result = run_in(&leader.world, async move { environment.propose(command).await }).await;
        self.note(format!("proposal: {result:?}"));
        result.and_then(Result::ok).ok_or_else(no_leader)
    }

    async fn live_nodes(&self) -> Result<BTreeSet<NodeId>, Status> {
        Ok(self.view(|view| view.live_nodes.clone()).await)
    }

    async fn reports(&self) -> Reports {
        let Some(leader) = self.cluster.leader() else { return Reports::default() };
        leader.environment.reports().await
    }

    async fn layer_changes(
        &self,
        _: &State,
        volume: VolumeId,
        query: ChangeQuery,
    ) -> Result<ChangedRanges, Status> {
        let call = async {
            let (world, agent) = self.cluster.processes().into_iter().find_map(|process| {
                let agent = process.agent.get().filter(|agent| agent.open_epoch(volume).is_some())?;
                Some((process.world.clone(), Rc::clone(agent)))
            })?;
            run_in(&world, async move { agent.changed_ranges(volume, query).await }).await
        };
        let changes = call.await.ok_or_else(|| Reason::NotReady.status("no primary"))?;
        changes.map_err(|error| Reason::NotReady.status(error.to_string()))
    }

    fn now_ms(&self) -> u64 {
        now_ms(&self.cluster.world)
    }

    fn now(&self) -> Instant {
        self.cluster.world.now()
    }

    async fn sleep(&self, duration: Duration) {
        self.cluster.world.sleep(duration).await;
    }

    fn new_id(&self) -> Uuid {
        new_id(&self.cluster.world)
    }

    fn entropy(&self) -> &dyn Entropy {
        &self.cluster.keys.entropy
    }

    fn keyring(&self) -> Keyring {
        self.cluster.keys.keyring()
    }
}
