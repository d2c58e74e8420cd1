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
//! accessible only in `Primary`, unless the node is isolated (CONTROL C20) or the volume locked (ENCRYPTION E10). A
//! hidden volume (C35) is opened like any other, but not exported.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::command::EncryptionChange;
use ashlar_control::ids::VolumeId;
use ashlar_control::state::{Access, PrimaryChangeCause, Volume};
use ashlar_control::{Command, FeatureLevel};
use ashlar_io::Bug;
use ashlar_volume::task::until;

use crate::agent::{Agent, Phase, VolumeTask};
use crate::environment::{ControlError, Environment, Export, ExportError};
use crate::error::AgentError;
use crate::failures::Task;
use crate::history;
use crate::missing_devices::MissingStorage;
use crate::primary_volume::PrimaryVolume;

/// Reconcile interval of a volume that is waiting for something outside the cluster state.
const PENDING_INTERVAL: Duration = Duration::from_secs(1);

/// Reconcile interval of other volumes, long enough to make thousands of them cheap.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

enum Role {
    Standby,
    Primary(Box<PrimaryVolume>),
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

struct Reconciler<'a, E: Environment> {
    agent: &'a Rc<Agent<E>>,
    id: VolumeId,
    task: &'a VolumeTask,
    role: Role,
    /// The export as last applied.
    export: Option<Export>,
    /// The identity under which the volume may be exported.
    identity: Option<VolumeId>,
    /// Whether the gates have the key of an encrypted volume.
    is_unlocked: bool,
}

/// Reconciles a volume until it is no longer relevant to this node and has been torn down.
pub(crate) async fn run<E: Environment>(agent: &Rc<Agent<E>>, id: VolumeId, task: &VolumeTask) {
    let mut reconciler =
        Reconciler { agent, id, task, role: Role::Standby, export: None, identity: None, is_unlocked: false };
    let record = |result| agent.record(Task::Volume(id), result);
    loop {
        let desired = task.desired.borrow().clone();
        let result = match desired {
            Some(volume) => reconciler.reconcile(&volume).await,
            None => match reconciler.tear_down().await {
                Ok(()) if task.desired.borrow().is_none() => break,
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
    record(Ok(()));
    agent.volumes.borrow_mut().remove(&id);
    agent.progress.notify_all();
}

impl<E: Environment> Reconciler<'_, E> {
    async fn reconcile(&mut self, volume: &Rc<Volume>) -> Result<Progress, AgentError> {
        let agent = self.agent;
        let assigned_epoch = (volume.primary == Some(agent.local)).then_some(volume.primary_epoch);
        if volume.is_hidden() && self.identity.is_some() {
            // Hiding a volume ends its primary epoch.
            self.close().await?;
            self.unexport().await?;
        }
        self.update_export(volume).await?;
        if let Role::Primary(primary) = &self.role
            && (assigned_epoch != Some(primary.epoch) || !agent.is_active(self.id).await?)
        {
            self.close().await?;
        }
        match (&self.role, assigned_epoch) {
            (_, None) => {
                self.update_export(volume).await?;
                return Ok(if volume.primary.is_some() { Progress::Converged } else { Progress::Unassigned });
            }
            // The volume has failed in this epoch, or a restored control plane has returned to it (PROTOCOL R1).
            (Role::Standby, Some(epoch)) if agent.used_epochs.borrow().get(&self.id) >= Some(&epoch) => {
                return self.resign(volume).await;
            }
            (Role::Standby, Some(epoch)) => {
                agent.used_epochs.borrow_mut().insert(self.id, epoch);
                self.open(volume).await?;
            }
            (Role::Primary(_), Some(_)) => {}
        }
        // Neither may hold up the other: a key is stored only once dead replicas are removed.
        let unlocked = self.unlock(volume).await;
        let progress = self.maintain(volume).await?;
        unlocked.map(|()| progress)
    }

    /// Starts serving an encrypted volume that is open, if the keyring allows it.
    async fn unlock(&mut self, volume: &Volume) -> Result<(), AgentError> {
        let Some(encryption) = &volume.encryption else { return Ok(()) };
        if !self.is_unlocked {
            self.is_unlocked = self.agent.unlock((self.id, volume), encryption).await?;
            self.update_export(volume).await?;
        }
        if self.is_unlocked && !encryption.is_stored {
            let change = EncryptionChange::MarkStored { volume: self.id };
            self.agent.commit(Command::ChangeEncryption { change }).await?;
        }
        Ok(())
    }

    /// Waits until the next pass is due, and meanwhile opens segments for their first writes.
    async fn wait(&mut self, delay: Duration) {
        let agent = self.agent;
        let task = self.task;
        let Role::Primary(primary) = &mut self.role else {
            agent.timeout(delay, task.wake.notified()).await;
            return;
        };
        let delay = if primary.unwritten.has_waiters() { delay.min(PENDING_INTERVAL) } else { delay };
        let mut due = pin!(agent.timeout(delay, task.wake.notified()));
        while until(primary.unwritten.wait_for_write(), &mut due).await.is_none() {
            let Some(state) = agent.dispatched.borrow().clone() else { return };
            // A pass removes the replicas that are unavailable, and reports what still fails.
            if agent.open_wanted(primary, &state).await.is_err() {
                return;
            }
        }
    }

    /// Applies changes to an open volume and repairs its redundancy.
    async fn maintain(&mut self, volume: &Rc<Volume>) -> Result<Progress, AgentError> {
        let agent = self.agent;
        let state = self.agent.dispatched.borrow().clone();
        let (Role::Primary(primary), Some(state)) = (&mut self.role, state) else {
            return Ok(Progress::Pending);
        };
        let slow = Rc::clone(&agent.slow_pools.borrow());
        let is_enforced = volume.is_hidden()
            || agent.reconcile_reservations((self.id, primary.epoch), &volume.reservations);
        if agent.request_resize(primary, volume).await? {
            return Ok(Progress::Pending);
        }
        agent.apply_replica_changes(primary, volume).await?;
        // A failure here must not hold up the written segments.
        let are_sets_current = agent.reconcile_unwritten(primary, &state).await;
        let missing = MissingStorage::from_state(&state, agent.local.node);
        let all_checked = agent.evict_incomplete(primary, &state, &missing).await?;
        let avoided = agent.avoid_slow_replicas(primary, &state, &slow).await?;
        let can_resync = missing.can_resync(volume, &avoided);
        if can_resync {
            agent.start_resyncs(primary, &avoided).await?;
        }
        Ok(if are_sets_current? && is_enforced && all_checked && !can_resync && avoided.is_empty() {
            Progress::Converged
        } else {
            Progress::Pending
        })
    }

    fn set_phase(&self, phase: Phase) {
        self.task.phase.set(phase);
        let epoch = self.agent.open_epoch(self.id);
        self.agent.update_report(|report| {
            report.update_volume(self.id, |volume| {
                volume.unwritten.clear();
                (volume.open_epoch, volume.symptoms, volume.lock_cause) = (epoch, Default::default(), None)
            })
        });
        self.agent.progress.notify_all();
    }

    /// Exports the volume with its allow list and keys, and with the size and path state that fit this node's role.
    async fn update_export(&mut self, volume: &Volume) -> Result<(), AgentError> {
        let bytes = match (&self.role, &self.export) {
            (Role::Primary(primary), _) => primary.spec.bytes,
            (_, Some(export)) if export.bytes == volume.bytes => export.bytes,
            _ => self.agent.resize_gates(self.id, volume).await.map(|()| volume.bytes)?,
        };
        if !volume.is_hidden() {
            self.claim_identity(volume.identity(self.id)).await?;
            self.export(volume, bytes).await?;
        }
        if self.task.phase.get() == Phase::Unexported {
            self.set_phase(Phase::Standby);
        }
        Ok(())
    }

    /// Waits until the record that a revert has replaced is no longer exported (SNAPSHOTS A6).
    async fn claim_identity(&mut self, identity: VolumeId) -> Result<(), AgentError> {
        let agent = self.agent;
        let id = self.id;
        let claim = async {
            while *agent.exported.borrow_mut().entry(identity).or_insert(id) != id
                && !agent.bug(Bug::AgentExportsIdentityTwice)
            {
                agent.progress.notified().await;
            }
        };
        let busy = || ExportError("the volume is still exported as it was before a revert".to_owned());
        agent.timeout(PENDING_INTERVAL, claim).await.ok_or_else(busy)?;
        self.identity = Some(identity);
        Ok(())
    }

    async fn unexport(&mut self) -> Result<(), AgentError> {
        self.export = None;
        if let Some(identity) = self.identity {
            self.agent.env.unexport(self.id).await?;
            self.identity = None;
            self.agent.exported.borrow_mut().remove(&identity);
            self.agent.progress.notify_all();
        }
        Ok(())
    }

    async fn export(&mut self, volume: &Volume, bytes: u64) -> Result<(), AgentError> {
        let epoch = if let Role::Primary(primary) = &self.role { Some(primary.epoch) } else { None };
        let is_isolated = epoch.is_some() && self.task.isolated_epoch.get() == epoch;
        let is_primary = epoch.is_some() && !is_isolated && (self.is_unlocked || volume.encryption.is_none());
        let was_primary = self.export.as_ref().is_some_and(|export| export.is_primary);
        let state = self.agent.dispatched.borrow().clone().ok_or(ControlError::NotInCluster)?;
        let admission = state.admission(volume, self.export.as_ref().map(|export| &export.admission));
        let read_only_hosts = volume.read_only_hosts.clone();
        let supports_reservations = state.feature_level >= FeatureLevel::SECURITY
            || self.export.as_ref().is_some_and(|export| export.supports_reservations);
        self.apply(Export {
            identity: volume.identity(self.id),
            name: volume.name.to_string(),
            bytes,
            block_size: volume.block_size,
            admission,
            read_only_hosts,
            is_read_only: volume.history.access == Access::ReadOnly,
            supports_reservations,
            is_primary,
        })
        .await?;
        if was_primary && is_isolated {
            tracing::warn!(
                volume = %volume.name,
                "disconnecting hosts: this primary reaches neither all in-sync replicas nor the control plane"
            );
            self.agent.env.disconnect_hosts(self.id).await?;
        }
        Ok(())
    }

    async fn apply(&mut self, export: Export) -> Result<(), AgentError> {
        if self.export.as_ref() != Some(&export) {
            self.agent.env.export(self.id, &export).await?;
            self.export = Some(export);
        }
        Ok(())
    }

    async fn open(&mut self, volume: &Rc<Volume>) -> Result<(), AgentError> {
        // Volumes with connected hosts bypass the concurrency limit.
        let has_hosts = self.agent.connected.borrow().contains_key(&self.id);
        let permit = if has_hosts { None } else { self.agent.open_permits.acquire().await.ok() };
        self.set_phase(Phase::Opening(volume.primary_epoch));
        let opened = self.agent.take_over(self.id, volume).await;
        drop(permit);
        match opened {
            Ok(primary) => {
                self.role = Role::Primary(Box::new(primary));
                history::start(self.agent, self.id, volume, self.task);
                self.set_phase(Phase::Open(volume.primary_epoch));
                self.update_export(volume).await
            }
            Err(error) => {
                self.set_phase(Phase::Standby);
                // The next pass repeats a failed resignation.
                let _ = self.resign(volume).await;
                Err(error)
            }
        }
    }

    async fn resign(&self, volume: &Volume) -> Result<Progress, AgentError> {
        if !self.agent.bug(Bug::AgentKeepsFailedEpoch)
            && let Some(cause) = self.agent.resignation_cause(self.id, volume).await?
        {
            self.agent.change_primary((self.id, volume.primary_epoch), None, cause).await?;
            if matches!(cause, PrimaryChangeCause::DeviceMissing) {
                tracing::error!(
                    volume = %volume.name,
                    "volume suspended: its last in-sync replica is on a missing device"
                );
            }
        }
        Ok(Progress::Resigning)
    }

    async fn close(&mut self) -> Result<(), AgentError> {
        if let Some(export) = self.export.clone() {
            self.apply(Export { is_primary: false, ..export }).await?;
        }
        if let Role::Primary(primary) = std::mem::replace(&mut self.role, Role::Standby) {
            self.task.history.take().iter().for_each(|history| history.close());
            self.agent.close(*primary).await?;
            self.set_phase(Phase::Standby);
        }
        Ok(())
    }

    async fn tear_down(&mut self) -> Result<(), AgentError> {
        self.export = None;
        // Close the volume first, to unblock host commands that are waiting on it.
        self.close().await?;
        // Closing can take long. If the export is wanted again, hosts may already have connected to it.
        if self.task.desired.borrow().is_some() {
            return Ok(());
        }
        self.unexport().await?;
        let id = self.id.0;
        self.is_unlocked = false;
        self.agent.engine.on_all_cores(move |core| async move { core.remove_gate(id) }).await?;
        self.set_phase(Phase::Unexported);
        Ok(())
    }
}
