//! The access of workflows to the cluster, the clock and random numbers.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_agent::{ChangeQuery, ChangedRanges, DataRequest};
use ashlar_backup::{BackupError, Bucket, Location};
use ashlar_cipher::{Entropy, Keyring};
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::report::Reports;
use ashlar_control::revision::StateRevision;
use ashlar_control::{ClusterView, Command, Outcome, Rejection, State};
use ashlar_io::Instant;
use ashlar_volume::DataRange;
use tonic::Status;
use uuid::Uuid;

use crate::backups::BackupLimits;
use crate::scope::Scope;

/// A node's view of the cluster. A request fails if the node is not in a cluster or finds no quorum.
pub trait Client {
    /// Returns the projects in which the caller acts.
    fn scope(&self) -> &Scope;

    /// Returns a state that includes every command committed before the call.
    fn read(&self) -> impl Future<Output = Result<State, Status>>;

    /// Waits until the local state's revision exceeds `revision`. May return earlier.
    fn wait_for_change(&self, revision: StateRevision) -> impl Future<Output = ()>;

    /// Proposes a command and returns the state machine's verdict. After an error, it may still be committed.
    fn propose(&self, command: Command) -> impl Future<Output = Result<Result<Outcome, Rejection>, Status>>;

    /// Returns the nodes that the leader can reach.
    fn live_nodes(&self) -> impl Future<Output = Result<BTreeSet<NodeId>, Status>>;

    /// Returns the latest report of each node.
    fn reports(&self) -> impl Future<Output = Reports>;

    /// Runs a query on the primary of `volume`. All failures are `NotReady`.
    fn layer_changes(
        &self,
        state: &State,
        volume: VolumeId,
        query: ChangeQuery,
    ) -> impl Future<Output = Result<ChangedRanges, Status>>;

    /// Returns the cluster time in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;

    /// Returns the monotonic time.
    fn now(&self) -> Instant;

    /// Sleeps for at least `duration`.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()>;

    /// Returns a random ID.
    fn new_id(&self) -> Uuid;

    /// Returns the source of keys and nonces.
    fn entropy(&self) -> &dyn Entropy;

    /// Returns this node's master keys.
    fn keyring(&self) -> Keyring;
}

/// A client that can also move the data of volumes, and reach backup targets.
pub trait DataClient: Client {
    /// A backup target.
    type Bucket: Bucket;

    /// Returns this node's copy of the state, which may be stale. Needs no quorum.
    fn read_local(&self) -> impl Future<Output = Result<State, Status>>;

    /// Runs a request on the primary of `volume`, with the errors of [`crate::transfer::transfer_status`]. If that is
    /// this node, requests must reach it in the order of the calls.
    fn transfer(
        &self,
        state: &State,
        volume: VolumeId,
        request: DataRequest,
    ) -> impl Future<Output = Result<Vec<DataRange>, Status>>;

    /// Prepares the access to a target.
    fn open_bucket(&self, location: Location) -> impl Future<Output = Result<Self::Bucket, BackupError>>;

    /// Returns the sizes and times that shape backups.
    fn backup_limits(&self) -> BackupLimits {
        BackupLimits::default()
    }
}

/// The parts of a [`ClusterView`] that are not replicated, as read at one moment.
pub(crate) struct Observation {
    live_nodes: BTreeSet<NodeId>,
    reports: Reports,
    now_ms: u64,
}

impl Observation {
    pub(crate) fn view<'a>(&'a self, state: &'a State) -> ClusterView<'a> {
        ClusterView { state, live_nodes: &self.live_nodes, reports: &self.reports, now_ms: self.now_ms }
    }
}

/// Reads the reports and the time. `live_nodes` is empty for a decision that does not depend on liveness.
pub(crate) async fn observe(client: &impl Client, live_nodes: BTreeSet<NodeId>) -> Observation {
    let reports = client.reports().await;
    Observation { live_nodes, reports, now_ms: client.now_ms() }
}
