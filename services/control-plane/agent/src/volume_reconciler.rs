//! The state machine of one volume on this node (PROTOCOL R1, CONTROL C12).
//!
//! ```text
//!             assigned as primary                  takeover succeeds
//!   Standby ----------------------> (taking over) ------------------> Primary
//!     ^ ^                                 | fails                       | |
//!     | |          new epoch              v       suspended or fenced   | |
//!     | +----------------------------- Failed <-------------------------+ |
//!     +-------------------------------------------------------------------+
//!                                     new epoch
//! ```
//!
//! An epoch permits only one takeover, so a node never reopens a volume by itself. In `Failed` it resigns, and the
//! control plane assigns a new epoch, possibly to the same node. The volume is exported in every state, and its path is
//! accessible only in `Primary`, unless the node is isolated (CONTROL C17) or the volume locked (ENCRYPTION E10). A
//! hidden volume (C35, C62) is opened like any other, but not exported.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::encryption::EncryptionCommand;
use ashlar_control::ids::VolumeId;
use ashlar_control::report::VolumeSymptoms;
use ashlar_control::volumes::{Volume, WriteCache};
use ashlar_control::{Command, hosts};
use ashlar_io::{Bug, PrimaryEpoch};
use ashlar_volume::data_core::Protection;
use ashlar_volume::task::until;
use futures_util::future::join;

use crate::calls::agent_calls::AgentCalls;
use crate::calls::history_store::HistoryStore;
use crate::conversions::layout;
use crate::encryption::unlock::{LockState, Unlocker};
use crate::environment::{ControlError, Environment, Export};
use crate::error::AgentError;
use crate::integrity::RemovalVerifier;
use crate::monitors::isolation::IsolationMonitor;
use crate::node::failures::{FailureLog, Task};
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;
use crate::primary::open_volume::Convergence;
use crate::primary::primary_volume::PrimaryVolume;
use crate::primary::takeover::Takeover;
use crate::primary::write_loss::ClosedVolume;
use crate::reservations::ReservationExecutor;
use crate::session::Session;
use crate::state::dispatched::DispatchedState;
use crate::state::volume_table::{Phase, VolumeSlot, VolumeTable};
use crate::{history, integrity};

/// Reconcile interval of a volume that is waiting for something outside the cluster state.
const PENDING_INTERVAL: Duration = Duration::from_secs(1);

/// Reconcile interval of other volumes, long enough to make thousands of them cheap.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

enum Role<E: Environment> {
    Standby,
    Primary(Box<PrimaryVolume<E>>),
}

impl<E: Environment> Role<E> {
    fn epoch(&self) -> Option<PrimaryEpoch> {
        match self {
            Self::Standby => None,
            Self::Primary(primary) => Some(primary.epoch()),
        }
    }
}

/// Result of one successful pass.
enum Progress {
    Converged,
    /// The volume is available, and a resync, an eviction or a reservation change needs polling.
    Pending,
    /// This node is resigning. An earlier failure remains the explanation.
    Resigning,
    /// The volume has no primary. An earlier failure remains the explanation.
    Unassigned,
}

/// The parts that the task of a volume calls. Each keeps its state to itself.
pub(crate) struct ReconcilerParts<E: Environment> {
    pub(crate) node: Rc<LocalNode<E>>,
    pub(crate) dispatched: Rc<DispatchedState>,
    pub(crate) volumes: Rc<VolumeTable>,
    pub(crate) reporter: Rc<Reporter<E>>,
    pub(crate) failures: Rc<FailureLog>,
    pub(crate) isolation: Rc<IsolationMonitor<E>>,
    pub(crate) histories: Rc<HistoryStore<E>>,
    pub(crate) calls: Rc<AgentCalls<E>>,
    pub(crate) reservations: Rc<ReservationExecutor<E>>,
    pub(crate) removals: RemovalVerifier<E>,
    pub(crate) takeover: Takeover<E>,
    pub(crate) unlocker: Unlocker<E>,
}

struct Reconciler<'a, E: Environment> {
    node: &'a LocalNode<E>,
    parts: &'a Rc<ReconcilerParts<E>>,
    id: VolumeId,
    slot: &'a VolumeSlot,
    role: Role<E>,
    /// The export as last applied.
    export: Option<Export>,
    /// Whether an export has been attempted, even if it failed, and has not been removed since.
    may_be_exported: bool,
    /// Applies only to an encrypted volume.
    lock: LockState,
    /// The mode for which the gates and the export are created, or `None` before the first pass.
    write_cache: Option<WriteCache>,
    /// The last close, until it is reported before a resignation.
    closed: Option<ClosedVolume>,
}

/// Reconciles a volume until it is no longer relevant to this node and has been torn down.
pub(crate) async fn run<E: Environment>(parts: Rc<ReconcilerParts<E>>, id: VolumeId, slot: Rc<VolumeSlot>) {
    let mut reconciler = Reconciler {
        node: &parts.node,
        parts: &parts,
        id,
        slot: &slot,
        role: Role::Standby,
        export: None,
        may_be_exported: false,
        lock: LockState::Locked,
        write_cache: None,
        closed: None,
    };
    let record = |result| parts.failures.record(Task::Volume(id), result);
    loop {
        let result = match slot.desired() {
            Some(volume) => reconciler.reconcile(&volume).await,
            None => match reconciler.tear_down().await {
                Ok(()) if slot.desired().is_none() => break,
                result => result.map(|()| Progress::Pending),
            },
        };
        let delay = match result {
            Ok(Progress::Converged) => record(Ok(())).unwrap_or(IDLE_INTERVAL),
            Ok(Progress::Resigning) => PENDING_INTERVAL,
            Ok(Progress::Unassigned) => IDLE_INTERVAL,
            Ok(Progress::Pending) | Err(_) => record(result.map(drop)).unwrap_or(PENDING_INTERVAL),
        };
        reconciler.wait(delay).await;
    }
    parts.failures.clear(Task::Volume(id));
    parts.isolation.forget(id);
    parts.histories.forget(id);
    parts.reservations.forget(id);
    parts.volumes.remove(id);
}

impl<E: Environment> Reconciler<'_, E> {
    async fn reconcile(&mut self, volume: &Rc<Volume>) -> Result<Progress, AgentError> {
        let assigned_epoch = (volume.primary == Some(self.node.as_primary())).then_some(volume.primary_epoch);
        let is_newly_hidden = volume.is_hidden() && self.may_be_exported;
        let is_newly_visible = !volume.is_hidden() && !self.may_be_exported;
        if is_newly_hidden || is_newly_visible {
            // Deleting a volume ends its primary epoch, and so does undeleting it.
            self.close().await?;
            self.unexport().await?;
        }
        if self.write_cache.is_some_and(|mode| mode != volume.spec.write_cache) {
            // Gates and controllers keep their mode for life. A change also ends the primary epoch (NVME N16).
            self.close().await?;
            self.remove_export_and_gates().await?;
        }
        self.write_cache = Some(volume.spec.write_cache);
        self.update_export(volume).await?;
        if let Role::Primary(primary) = &self.role
            && (assigned_epoch != Some(primary.epoch()) || !primary.is_active().await?)
        {
            self.close().await?;
        }
        match (&self.role, assigned_epoch) {
            (_, None) => {
                self.update_export(volume).await?;
                return Ok(if volume.primary.is_some() { Progress::Converged } else { Progress::Unassigned });
            }
            (Role::Standby, Some(epoch)) => {
                if !self.parts.takeover.claim_epoch(self.id, epoch) {
                    if let Some(closed) = self.closed {
                        closed.report(self.node, volume).await?;
                        self.closed = None;
                    }
                    self.parts.takeover.resign(self.id, volume).await?;
                    return Ok(Progress::Resigning);
                }
                self.open(volume).await?;
            }
            (Role::Primary(_), Some(_)) => {}
        }
        // Neither may hold up the other: a key is stored only once dead replicas are removed.
        let unlocked = self.unlock(volume).await;
        let progress = self.maintain(volume).await?;
        unlocked?;
        Ok(progress)
    }

    /// Starts serving an encrypted volume that is open, if the keyring allows it.
    async fn unlock(&mut self, volume: &Volume) -> Result<(), AgentError> {
        let Some(encryption) = &volume.encryption else { return Ok(()) };
        if self.lock == LockState::Locked {
            self.lock = self.parts.unlocker.unlock(self.id, volume, encryption).await?;
            self.update_export(volume).await?;
        }
        if self.lock == LockState::Unlocked && !encryption.is_stored {
            let change = EncryptionCommand::MarkStored { volume: self.id };
            self.node.commit(Command::Encryption(change)).await?;
        }
        Ok(())
    }

    /// Waits until the next pass is due, and meanwhile opens segments for their first writes.
    async fn wait(&mut self, delay: Duration) {
        let Role::Primary(primary) = &mut self.role else {
            self.node.timeout(delay, self.slot.woken()).await;
            return;
        };
        let delay = if primary.has_wanted_segments() { delay.min(PENDING_INTERVAL) } else { delay };
        let mut due = pin!(self.node.timeout(delay, self.slot.woken()));
        while until(primary.wait_for_first_write(), &mut due).await.is_none() {
            let Some(state) = self.parts.dispatched.get() else { return };
            // A pass removes the replicas that are unavailable, and reports what still fails.
            if primary.open_wanted_segments(&state).await.is_err() {
                return;
            }
        }
    }

    /// Applies changes to an open volume and repairs its redundancy.
    async fn maintain(&mut self, volume: &Rc<Volume>) -> Result<Progress, AgentError> {
        let Role::Primary(primary) = &mut self.role else { return Ok(Progress::Pending) };
        let Some(state) = self.parts.dispatched.get() else { return Ok(Progress::Pending) };
        let Some(limits) = self.parts.dispatched.latency_limits() else { return Ok(Progress::Pending) };
        let slow = self.parts.dispatched.slow_pools();
        let is_enforced = volume.is_hidden()
            || self.parts.reservations.reconcile(self.id, primary.epoch(), &volume.reservations);
        match primary.maintain(volume, &state, &slow, limits, &self.parts.reporter).await? {
            Convergence::Converged if is_enforced => Ok(Progress::Converged),
            Convergence::Converged | Convergence::Pending => Ok(Progress::Pending),
        }
    }

    fn set_phase(&self, phase: Phase) {
        let open_epoch = if let Phase::Open(epoch) = phase { Some(epoch) } else { None };
        debug_assert_eq!(open_epoch, self.role.epoch(), "the phase follows the role");
        self.parts.reporter.update(|report| {
            report.update_volume(self.id, |volume| {
                volume.unwritten.clear();
                volume.delaying_pools.clear();
                volume.open_epoch = open_epoch;
                volume.symptoms = VolumeSymptoms::default();
                volume.lock_cause = None;
            })
        });
        self.parts.volumes.set_phase(self.slot, phase);
    }

    /// Creates or resizes the I/O gates of a volume that is not open.
    async fn resize_gates(&self, volume: &Volume) -> Result<(), AgentError> {
        debug_assert!(matches!(self.role, Role::Standby), "the size of an open volume is fixed");
        let id = self.id;
        let layout = layout(volume)?;
        let protection = if volume.encryption.is_some() { Protection::Encrypted } else { Protection::Plain };
        let is_write_through = volume.spec.write_cache == WriteCache::WriteThrough
            && !self.node.bug(Bug::WriteThroughKeepsCaching);
        self.node
            .engine()
            .on_all_cores(move |core| async move {
                core.create_gate(id, layout, protection);
                if is_write_through {
                    core.gate(id).expect("the gate was just created").enable_write_through();
                }
            })
            .await?;
        Ok(())
    }

    /// Exports the volume with its allow list and keys, and with the size and path state that fit this node's role.
    async fn update_export(&mut self, volume: &Volume) -> Result<(), AgentError> {
        let bytes = match (&self.role, &self.export) {
            (Role::Primary(primary), _) => primary.bytes(),
            (_, Some(export)) if export.bytes == volume.bytes => export.bytes,
            _ => {
                self.resize_gates(volume).await?;
                volume.bytes
            }
        };
        if !volume.is_hidden() || self.node.bug(Bug::AgentExportsHidden) {
            self.may_be_exported = true;
            self.export(volume, bytes).await?;
        }
        if self.slot.phase() == Phase::Unexported {
            self.set_phase(Phase::Standby);
        }
        Ok(())
    }

    async fn unexport(&mut self) -> Result<(), AgentError> {
        self.export = None;
        if self.may_be_exported {
            self.node.env().unexport(self.id).await?;
            self.may_be_exported = false;
        }
        Ok(())
    }

    async fn export(&mut self, volume: &Volume, bytes: u64) -> Result<(), AgentError> {
        let epoch = self.role.epoch();
        let is_isolated = epoch.is_some_and(|epoch| self.parts.isolation.is_isolated(self.id, epoch));
        let is_primary = epoch.is_some()
            && !is_isolated
            && (self.lock == LockState::Unlocked || volume.encryption.is_none());
        let was_primary = self.export.as_ref().is_some_and(|export| export.is_primary);
        let state = self.parts.dispatched.get().ok_or(ControlError::NotInCluster)?;
        let admission =
            hosts::admission(&state, volume, self.export.as_ref().map(|export| &export.admission));
        let read_only_hosts = volume.grants.read_only_hosts().cloned().collect();
        self.apply(Export {
            name: volume.name.to_string(),
            bytes,
            block_size: volume.spec.block_size,
            write_cache: volume.spec.write_cache,
            admission,
            read_only_hosts,
            is_read_only: volume.is_read_only(),
            is_primary,
        })
        .await?;
        if was_primary && is_isolated {
            tracing::warn!(
                volume = %volume.name,
                "disconnecting hosts: this primary reaches neither all in-sync replicas nor the control plane"
            );
            self.node.env().disconnect_hosts(self.id).await?;
        }
        Ok(())
    }

    async fn apply(&mut self, export: Export) -> Result<(), AgentError> {
        if self.export.as_ref() != Some(&export) {
            self.node.env().export(self.id, &export).await?;
            self.export = Some(export);
        }
        Ok(())
    }

    async fn open(&mut self, volume: &Rc<Volume>) -> Result<(), AgentError> {
        let permit = self.parts.takeover.admit(self.id).await;
        self.set_phase(Phase::Opening(volume.primary_epoch));
        let opened = self.parts.takeover.take_over(self.id, self.slot, volume).await;
        drop(permit);
        match opened {
            Ok(primary) => {
                self.role = Role::Primary(Box::new(primary));
                self.start_activities(volume);
                self.set_phase(Phase::Open(volume.primary_epoch));
                self.update_export(volume).await
            }
            Err(error) => {
                self.set_phase(Phase::Standby);
                // The next pass repeats a failed resignation.
                let _ = self.parts.takeover.resign(self.id, volume).await;
                Err(error)
            }
        }
    }

    /// Starts the work on the snapshots and the integrity of a volume that has just been opened with the record
    /// `volume`.
    fn start_activities(&self, volume: &Rc<Volume>) {
        let id = self.id;
        let history = self.slot.open_history(volume);
        let parts = Rc::clone(self.parts);
        self.node.spawn(async move {
            let session = Session::new(&parts.node, id, history);
            join(
                history::run(&session, &parts.calls, &parts.failures),
                integrity::run(&session, &parts.removals, &parts.failures),
            )
            .await;
        });
    }

    async fn close(&mut self) -> Result<(), AgentError> {
        if let Some(export) = self.export.clone() {
            self.apply(Export { is_primary: false, ..export }).await?;
        }
        if let Role::Primary(primary) = std::mem::replace(&mut self.role, Role::Standby) {
            self.slot.close_history();
            self.record_survivors().await;
            let closed = primary.close().await;
            // Closing fails only if a data core has stopped. The others have closed the volume, so it is not open.
            self.set_phase(Phase::Standby);
            self.closed = Some(closed?);
        }
        Ok(())
    }

    /// Notes the controllers that may have written in the epoch that is ending (PROTOCOL R37).
    async fn record_survivors(&self) {
        let connected = self.node.env().connected_controllers().await;
        if let Some(newest) = connected.get(&self.id).and_then(|controllers| controllers.keys().next_back()) {
            self.slot.record_survivors(self.slot.survivors().loss(), newest.serial);
        }
    }

    async fn tear_down(&mut self) -> Result<(), AgentError> {
        self.export = None;
        // Close the volume first, to unblock host commands that are waiting on it.
        self.close().await?;
        // Closing can take long. If the export is wanted again, hosts may already have connected to it.
        if self.slot.desired().is_some() {
            return Ok(());
        }
        self.remove_export_and_gates().await
    }

    /// The volume must be closed.
    async fn remove_export_and_gates(&mut self) -> Result<(), AgentError> {
        self.unexport().await?;
        let id = self.id;
        self.lock = LockState::Locked;
        self.node.engine().on_all_cores(move |core| async move { core.remove_gate(id) }).await?;
        self.set_phase(Phase::Unexported);
        Ok(())
    }
}
