//! Access to a volume in one primary epoch, for the activities in `history` and `integrity` and for requests.

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::command::Command;
use ashlar_control::ids::VolumeId;
use ashlar_control::integrity::IntegrityCommand;
use ashlar_control::snapshots::{Proposer, SnapshotCommand};
use ashlar_replication::SnapshotError;
use ashlar_volume::Platform;
use ashlar_volume::data_core::Shards;
use futures_util::FutureExt as _;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::failures::{FailureLog, Task};
use crate::node::local_node::LocalNode;
use crate::state::open_history::OpenHistory;
use crate::state::volume_table::VolumeTable;

/// How long a committed change may take to appear in the volume's record before the work is repeated.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);

type ShardsOf<E> = Shards<<<E as Environment>::Platform as Platform>::Core>;

/// Work that a primary repeats whenever it is due, until the volume is closed.
pub(crate) trait Activity {
    type Work;

    /// Waits until there is work. Cancel safe.
    async fn due(&self) -> Self::Work;

    async fn perform(&self, work: Self::Work) -> Result<(), AgentError>;
}

/// Access to a volume that is open on this node. Its operations fail once the volume has been closed.
pub(crate) struct Session<'a, E: Environment> {
    node: &'a LocalNode<E>,
    id: VolumeId,
    history: Rc<OpenHistory>,
}

impl<'a, E: Environment> Session<'a, E> {
    pub(crate) fn new(node: &'a LocalNode<E>, id: VolumeId, history: Rc<OpenHistory>) -> Self {
        Self { node, id, history }
    }

    /// Returns the session of the volume's current epoch. Fails if the volume is not open on this node.
    pub(crate) fn find(
        node: &'a LocalNode<E>,
        volumes: &VolumeTable,
        id: VolumeId,
    ) -> Result<Self, AgentError> {
        let history = volumes.get(id).and_then(|slot| slot.history()).ok_or(AgentError::NotPrimary)?;
        Ok(Self::new(node, id, history))
    }

    pub(crate) fn node(&self) -> &'a LocalNode<E> {
        self.node
    }

    pub(crate) fn id(&self) -> VolumeId {
        self.id
    }

    pub(crate) fn history(&self) -> &OpenHistory {
        &self.history
    }

    /// Performs an activity whenever it is due, and backs off after failures, until the volume is closed.
    pub(crate) async fn repeat(&self, failures: &FailureLog, task: Task, activity: &impl Activity) {
        let repetitions = async {
            loop {
                let work = match activity.due().now_or_never() {
                    Some(work) => work,
                    None => {
                        // Work that failed is no longer needed.
                        failures.clear(task);
                        activity.due().await
                    }
                };
                if let Some(backoff) = failures.record(task, activity.perform(work).await) {
                    self.node.platform().sleep(backoff).await;
                }
            }
        };
        self.history.until_closed::<()>(repetitions).await;
        failures.clear(task);
    }

    /// Runs an operation on the shards of every core. It continues there even if the returned future is dropped.
    pub(crate) async fn on_shards<T: Send + 'static>(
        &self,
        operation: impl AsyncFnOnce(&ShardsOf<E>) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, AgentError> {
        let id = self.id;
        let epoch = self.history.epoch();
        let results = self
            .node
            .engine()
            .on_all_cores(move |core| async move { core.volume(id)?.run_in_epoch(epoch, operation).await });
        results.await?.into_iter().map(|result| result.ok_or(AgentError::NotPrimary)).collect()
    }

    /// Like [`Self::on_shards`], for an operation on snapshots.
    pub(crate) async fn on_cores<T: Send + 'static>(
        &self,
        operation: impl AsyncFnOnce(&ShardsOf<E>) -> Result<T, SnapshotError> + Clone + Send + 'static,
    ) -> Result<Vec<T>, AgentError> {
        self.on_shards(operation).await?.into_iter().map(|result| Ok(result?)).collect()
    }

    pub(crate) fn proposer(&self) -> Proposer {
        Proposer { volume: self.id, primary: self.node.as_primary(), epoch: self.history.epoch() }
    }

    pub(crate) async fn commit_snapshots(&self, change: SnapshotCommand) -> Result<(), AgentError> {
        self.node.commit(Command::Snapshot(change)).await
    }

    pub(crate) async fn commit_integrity(&self, change: IntegrityCommand) -> Result<(), AgentError> {
        self.node.commit(Command::Integrity(change)).await
    }

    /// Waits until the record shows the effect of a commit. A restore of the control plane can undo that first.
    pub(crate) async fn wait_for_effect(&self, condition: impl Fn(&OpenHistory) -> bool) {
        self.node.timeout(EFFECT_TIMEOUT, self.history.wait_until(condition)).await;
    }
}
