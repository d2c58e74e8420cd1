//! The primary's work on the snapshots and ancestors of a volume (SNAPSHOTS A1-A7).
//!
//! The control plane only records what should happen. For each primary epoch, a [`Session`] runs six activities
//! concurrently, so that a long one such as a flatten delays neither a snapshot nor the volume's reconciler:
//!
//! | module | activity |
//! |---|---|
//! | `revisions` | has each committed history persisted, and then applies it to the data cores |
//! | `cut` | cuts and seals the pending snapshot, together with the other primaries of its group |
//! | `reclamation` | frees the space of deleted snapshots, and reports what the others hold |
//! | `ancestors` | flattens a clone; has corrupt inherited blocks repaired |
//! | `revert` | copies the blocks of a snapshot back into the head |
//!
//! None of them has state that outlives the epoch. `requests` has the calls between agents, `listings` the queries of
//! the API, and `transfers` its access to data.

mod ancestors;
mod cut;
mod listings;
mod reclamation;
mod requests;
mod revert;
pub(crate) mod revisions;
mod transfers;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::command::{Command, Proposer, SnapshotChange};
use ashlar_control::ids::{Layer, VolumeId};
use ashlar_control::state::Volume;
use ashlar_io::sync::Notify;
use ashlar_replication::SnapshotError;
use ashlar_volume::Platform;
use ashlar_volume::data_core::Shards;
use ashlar_volume::task::CancelSignal;
use futures_util::FutureExt as _;
use futures_util::future::{join, join5};
use tokio::sync::Semaphore;

use crate::agent::{Agent, VolumeTask};
use crate::environment::Environment;
use crate::error::AgentError;
use crate::failures::Task;
use crate::open_history::OpenHistory;

pub use listings::{ChangeQuery, ChangedRanges, ViewSpace};
pub(crate) use revisions::initial_history;
pub use transfers::{DataRequest, TRANSFER_BYTES_MAX, TRANSFER_RANGES_MAX, TRANSFER_SPAN_MAX};

/// How long a committed change may take to appear in the volume's record before the work is repeated.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(10);

type ShardsOf<E> = Shards<<<E as Environment>::Platform as Platform>::Core>;

fn store_layer(Layer(layer): Layer) -> ashlar_store::Layer {
    ashlar_store::Layer(layer)
}

/// Access to a volume that is open on this node. Its operations fail once the volume has been closed.
pub(crate) struct Session<'a, E: Environment> {
    pub(crate) agent: &'a Agent<E>,
    pub(crate) id: VolumeId,
    pub(crate) history: Rc<OpenHistory>,
}

/// Starts the activities for a volume that has just been opened with the record `volume`.
pub(crate) fn start<E: Environment>(
    agent: &Rc<Agent<E>>,
    id: VolumeId,
    volume: &Rc<Volume>,
    task: &VolumeTask,
) {
    // The takeover has persisted and applied the history, except for a pending snapshot.
    let is_applied = !volume.history.is_plain() && volume.history.cut.is_none();
    let history = Rc::new(OpenHistory {
        epoch: volume.primary_epoch,
        committed: RefCell::new(Rc::clone(volume)),
        applied: RefCell::new(is_applied.then(|| Rc::clone(volume))),
        switched: Cell::default(),
        has_lost_blocks: Cell::default(),
        changed: Notify::new(),
        measurements: Semaphore::new(listings::MEASUREMENTS_MAX),
        writes: Semaphore::new(transfers::WRITES_MAX as usize),
        closed: CancelSignal::default(),
    });
    task.desired.borrow().iter().for_each(|newest| history.update(newest));
    task.history.replace(Some(Rc::clone(&history)));
    agent.spawn(async move |agent| {
        let session = Session { agent, id, history };
        let snapshots = async {
            let has_history = session.history.wait_until(|history| !history.committed().history.is_plain());
            if session.history.closed.run(has_history).await.is_some() {
                // Boxed, so that plain volumes need no memory for the activities.
                Box::pin(session.run()).await;
            }
        };
        join(snapshots, session.maintain_integrity()).await;
    });
}

impl<'a, E: Environment> Session<'a, E> {
    fn find(agent: &'a Agent<E>, id: VolumeId) -> Result<Self, AgentError> {
        let history = agent.volumes.borrow().get(&id).and_then(|task| task.history.borrow().clone());
        Ok(Self { agent, id, history: history.ok_or(AgentError::NotPrimary)? })
    }

    async fn run(&self) {
        let id = self.id;
        let last_run = RefCell::default();
        join5(
            self.repeat(Task::History(id), Self::history_due, Self::apply_history),
            self.repeat(Task::Snapshot(id), Self::cut_due, Self::take_snapshot),
            self.repeat(
                Task::Reclamation(id),
                async |session| session.reclamation_due(&last_run).await,
                async |session, volume| session.reclaim(volume, &last_run).await,
            ),
            join(
                self.repeat(Task::Flatten(id), Self::flatten_due, Self::flatten),
                self.repeat(Task::Revert(id), Self::revert_due, Self::revert),
            ),
            self.history.closed.run(self.repair_ancestors()),
        )
        .await;
    }

    /// Calls `act` with each result of `due`, and backs off after failures, until the volume is closed.
    pub(crate) async fn repeat<T>(
        &self,
        task: Task,
        due: impl AsyncFn(&Self) -> T,
        act: impl AsyncFn(&Self, T) -> Result<(), AgentError>,
    ) {
        let activity = async {
            loop {
                let work = match due(self).now_or_never() {
                    Some(work) => work,
                    None => {
                        // Work that failed is no longer needed.
                        self.agent.record(task, Ok(()));
                        due(self).await
                    }
                };
                if let Some(backoff) = self.agent.record(task, act(self, work).await) {
                    self.agent.platform().sleep(backoff).await;
                }
            }
        };
        self.history.closed.run::<()>(activity).await;
        self.agent.record(task, Ok(()));
    }

    /// Runs an operation on the shards of every core. It continues there even if the returned future is dropped.
    pub(crate) async fn on_shards<T: Send + 'static>(
        &self,
        operation: impl AsyncFnOnce(&ShardsOf<E>) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, AgentError> {
        let id = self.id.0;
        let epoch = self.history.epoch;
        let results = self
            .agent
            .engine
            .on_all_cores(move |core| async move { core.volume(id)?.run_in_epoch(epoch, operation).await });
        results.await?.into_iter().map(|result| result.ok_or(AgentError::NotPrimary)).collect()
    }

    /// Like [`Self::on_shards`], for an operation on snapshots.
    async fn on_cores<T: Send + 'static>(
        &self,
        operation: impl AsyncFnOnce(&ShardsOf<E>) -> Result<T, SnapshotError> + Clone + Send + 'static,
    ) -> Result<Vec<T>, AgentError> {
        self.on_shards(operation).await?.into_iter().map(|result| Ok(result?)).collect()
    }

    pub(crate) fn proposer(&self) -> Proposer {
        Proposer { volume: self.id, primary: self.agent.local, epoch: self.history.epoch }
    }

    async fn commit(&self, change: SnapshotChange) -> Result<(), AgentError> {
        self.agent.commit(Command::ChangeSnapshots { change }).await
    }

    /// Waits until the record shows the effect of a commit. A restore of the control plane can undo that first.
    pub(crate) async fn wait_for_effect(&self, condition: impl Fn(&OpenHistory) -> bool) {
        self.agent.timeout(EFFECT_TIMEOUT, self.history.wait_until(condition)).await;
    }
}
