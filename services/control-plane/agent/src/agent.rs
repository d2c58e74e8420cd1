//! State and basic operations shared by the agent's tasks.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Weak;
use std::time::Duration;

use ashlar_cipher::Keyring;
use ashlar_control::Command;
use ashlar_control::apply::{Outcome, Rejection};
use ashlar_control::command::PrimaryChange;
use ashlar_control::ids::{NodeId, PoolId, VolumeId};
use ashlar_control::report::NodeReport;
use ashlar_control::state::{BLOCK_BYTES, Primary, PrimaryChangeCause, Revision, State, Volume};
use ashlar_io::sync::Notify;
use ashlar_io::{Bug, Instant};
use ashlar_replication::{Layout, LayoutError};
use ashlar_volume::data_core::IoError;
use ashlar_volume::state::State as NodeState;
use ashlar_volume::status::{ReplicaSpec, VolumeSpec, VolumeStatus};
use ashlar_volume::task::until;
use ashlar_volume::{Engine, Platform};
use tokio::sync::{Mutex, RwLock, Semaphore, watch};

use crate::corruption_log::CorruptionLog;
use crate::environment::{ConnectedHosts, ControlError, Environment};
use crate::error::AgentError;
use crate::failures::{Failures, Task};
use crate::open_history::{CommittedHistory, OpenHistory};
use crate::pool_wait::PoolWait;
use crate::reservation_state::VolumeReservations;
use crate::slow_pools::SlowPools;

/// How long a status request waits for the local member before it uses the last dispatched state.
const STATE_TIMEOUT: Duration = Duration::from_millis(500);

/// Registration fields that are constant for the life of the process.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    pub name: String,
    /// Advertised portal addresses.
    pub addresses: Vec<String>,
    /// Topology labels.
    pub topology: BTreeMap<String, String>,
    /// The latency below which the node, its devices and its links never count as slow.
    pub slow_threshold: Duration,
}

/// How far this node is involved with a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Phase {
    #[default]
    Unexported,
    /// Exported as an inaccessible path.
    Standby,
    /// Being taken over in this primary epoch.
    Opening(u32),
    /// Open in this primary epoch.
    Open(u32),
}

/// The interface between a volume's task and the rest of the agent.
#[derive(Debug, Default)]
pub(crate) struct VolumeTask {
    /// The volume as the control plane describes it, or `None` to tear it down.
    pub(crate) desired: RefCell<Option<Rc<Volume>>>,
    pub(crate) wake: Notify,
    pub(crate) phase: Cell<Phase>,
    /// The epoch in which the volume is open, while its I/O waits for another node.
    pub(crate) blocked_epoch: Cell<Option<u32>>,
    /// That epoch, while the control plane is unreachable too.
    pub(crate) isolated_epoch: Cell<Option<u32>>,
    pub(crate) reservations: VolumeReservations,
    /// The history that was last persisted, and a revision of the node state that has it.
    pub(crate) persisted: RefCell<Option<(CommittedHistory, u64)>>,
    /// Set while the volume is open.
    pub(crate) history: RefCell<Option<Rc<OpenHistory>>>,
}

/// See the [crate documentation](crate).
pub struct Agent<E: Environment> {
    pub(crate) engine: Rc<Engine<E::Platform>>,
    pub(crate) env: E,
    /// This node and process.
    pub(crate) local: Primary,
    /// The lock serializes registrations.
    pub(crate) info: Mutex<Option<NodeInfo>>,
    pub(crate) registration_due: Notify,
    pub(crate) pool_waits: RefCell<BTreeMap<PoolId, PoolWait>>,
    /// The state that was last dispatched to the volume tasks.
    pub(crate) dispatched: RefCell<Option<Rc<State>>>,
    /// The slow pools in `dispatched`.
    pub(crate) slow_pools: RefCell<Rc<SlowPools>>,
    /// Volumes with a running task. They must not be garbage collected.
    pub(crate) volumes: RefCell<BTreeMap<VolumeId, Rc<VolumeTask>>>,
    /// The highest primary epoch in which this process has tried to open each volume. An entry outlives its volume,
    /// because a control plane restore can undo the deletion (PROTOCOL R1).
    pub(crate) used_epochs: RefCell<BTreeMap<VolumeId, u32>>,
    /// The record that is exported under each volume identity.
    pub(crate) exported: RefCell<BTreeMap<VolumeId, VolumeId>>,
    /// Notified when `dispatched`, `volumes`, `exported` or a volume's phase changes.
    pub(crate) progress: Notify,
    /// Notified when a volume's `blocked_epoch` changes.
    pub(crate) blocked_changed: Notify,
    /// The connected hosts at the last check.
    pub(crate) connected: RefCell<ConnectedHosts>,
    /// Limits concurrent takeovers of volumes without connected hosts.
    pub(crate) open_permits: Semaphore,
    /// Nodes that are marked down and also failed to respond to this node.
    pub(crate) unreachable: RefCell<BTreeSet<NodeId>>,
    /// Read-locked while replicas are being opened. Taking the write lock waits for those opens.
    pub(crate) open_barrier: RwLock<()>,
    /// Serializes adding and retiring devices, so that a pool's last device is recognized as such.
    pub(crate) device_changes: Mutex<()>,
    pub(crate) report: RefCell<NodeReport>,
    pub(crate) report_due: Notify,
    /// When the polled part of the report was last refreshed.
    pub(crate) polled_at: Cell<Option<Instant>>,
    /// The cluster state and the node state in which the last search found no garbage.
    pub(crate) without_garbage: RefCell<Option<(Revision, Weak<NodeState>)>>,
    /// The master keys, which other threads also read.
    pub(crate) keyring: watch::Sender<Keyring>,
    /// The revision of the last rewrap whose volume records are in the node state.
    pub(crate) saved_rewrap: Cell<Option<u64>>,
    pub(crate) failures: RefCell<Failures>,
    pub(crate) corruption_log: RefCell<CorruptionLog>,
}

pub(crate) fn layout(volume: &Volume) -> Result<Layout, LayoutError> {
    Layout::new(volume.bytes, volume.segment_bytes, volume.shards)
}

impl<E: Environment> Agent<E> {
    /// Returns the node's storage engine.
    pub fn engine(&self) -> &Rc<Engine<E::Platform>> {
        &self.engine
    }

    /// Returns the node and instance IDs of this process.
    pub fn local(&self) -> Primary {
        self.local
    }

    /// Returns a volume's primary epoch, if it is open on this node.
    pub fn open_epoch(&self, volume: VolumeId) -> Option<u32> {
        if let Phase::Open(epoch) = self.phase(volume)? { Some(epoch) } else { None }
    }

    /// Returns the status of every volume that is assigned to this process as primary.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster.
    pub async fn volume_statuses(&self) -> Result<Vec<VolumeStatus>, AgentError> {
        let state = match self.timeout(STATE_TIMEOUT, self.env.read_local()).await {
            Some(Ok(versioned)) => Rc::new(versioned.state),
            // Volumes stay open while the member is down or waiting for its disk (design D6).
            _ => self.dispatched.borrow().clone().ok_or(ControlError::NotInCluster)?,
        };
        let state = &*state;
        let spec = |(id, volume): (&VolumeId, &Volume)| {
            let replicas = (0..).zip(&volume.segments).flat_map(|(index, segment)| {
                segment.replicas.iter().map(move |(id, replica)| ReplicaSpec {
                    segment: index,
                    id: id.0,
                    pool: state.pool_name(replica.pool),
                    in_sync: replica.in_sync.is_some(),
                })
            });
            VolumeSpec {
                id: id.0,
                name: volume.name.clone(),
                bytes: volume.bytes,
                layout: layout(volume).ok(),
                primary_epoch: volume.primary_epoch,
                replica_count: volume.replica_count.into(),
                lost_bytes: volume.integrity.lost_blocks().saturating_mul(BLOCK_BYTES),
                replicas: replicas.collect(),
            }
        };
        let local = state.volumes.iter().filter(|(_, volume)| volume.primary == Some(self.local));
        Ok(self.engine.volume_statuses(&local.map(spec).collect::<Vec<_>>()).await?)
    }

    pub(crate) fn phase(&self, volume: VolumeId) -> Option<Phase> {
        Some(self.volumes.borrow().get(&volume)?.phase.get())
    }

    pub(crate) fn platform(&self) -> &E::Platform {
        self.engine.platform()
    }

    pub(crate) fn bug(&self, bug: Bug) -> bool {
        self.platform().bug(bug)
    }

    pub(crate) fn pools(&self) -> Result<BTreeSet<PoolId>, AgentError> {
        Ok(self.engine.pools()?.into_values().map(PoolId).collect())
    }

    pub(crate) async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        until(self.platform().sleep(limit), future).await
    }

    /// Flushes a volume that is open on this node, as a host's Flush command does.
    pub(crate) async fn flush_volume(&self, VolumeId(id): VolumeId) -> Result<(), IoError> {
        let flushed = self
            .platform()
            .run_on(0, move |core| async move { core.gate(id).ok_or(IoError::NotPrimary)?.flush().await });
        flushed.await.unwrap_or(Err(IoError::NotPrimary))
    }

    /// Spawns a task that runs until the agent stops.
    pub(crate) fn spawn(self: &Rc<Self>, task: impl AsyncFnOnce(&Rc<Self>) + 'static) {
        let agent = Rc::clone(self);
        self.engine.spawn(async move { task(&agent).await });
    }

    /// Records the result of a reconciliation. Returns the backoff if it failed.
    pub(crate) fn record(&self, task: Task, result: Result<(), AgentError>) -> Option<Duration> {
        let mut failures = self.failures.borrow_mut();
        result.map(|()| failures.clear(task)).err().map(|error| failures.record(task, &error))
    }

    /// Proposes a command and fails if it, or any of its items, is rejected.
    pub(crate) async fn commit(&self, command: Command) -> Result<(), AgentError> {
        match self.env.propose(command).await?? {
            Outcome::Done => Ok(()),
            Outcome::Items(items) => Ok(items.into_iter().try_for_each(|item| item.map(drop))?),
        }
    }

    /// Requests a new primary epoch for `primary`, or resigns if that is `None`.
    pub(crate) async fn change_primary(
        &self,
        (volume, epoch): (VolumeId, u32),
        primary: Option<Primary>,
        cause: PrimaryChangeCause,
    ) -> Result<(), AgentError> {
        let moves = vec![PrimaryChange { volume, epoch, primary, cause }];
        match self.commit(Command::ChangePrimaries { moves }).await {
            // The epoch has already changed, and the dispatcher is about to deliver it.
            Err(AgentError::Rejected(Rejection::StaleEpoch { .. })) => Ok(()),
            result => result,
        }
    }
}
