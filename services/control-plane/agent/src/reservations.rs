//! Executes reservation commands on a volume's primary (PROTOCOL R23).
//!
//! The commands of a volume run one at a time:
//!
//! 1. Read the committed reservations, and compute the next version.
//! 2. Commit it, on condition that the primary epoch and the previous version are still current.
//! 3. Have the target enforce it, which waits for the writes that were admitted earlier.
//! 4. Save the volume record, and confirm with the replicas that this node is still the primary.
//!
//! A takeover enforces the committed version before it admits I/O. A version that no command has enforced, because an
//! operator made it or its proposal timed out, is enforced in the background.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::VolumeId;
use ashlar_control::recovery::Revision;
use ashlar_control::state::Rejection;
use ashlar_control::volumes::{ReservationRecord, Volume, VolumeCommand};
use ashlar_io::{Bug, PrimaryEpoch};
use ashlar_nvme::Status;
use ashlar_nvme::reservation::{Change, Effects, Issuer, Reservations};
use ashlar_volume::data_core::IoError;
use tokio::sync::{Mutex, Semaphore};

use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::volume_records::save_records;
use crate::state::volume_table::{Phase, VolumeSlot, VolumeTable};

/// Time limit of a command. Shorter than the host's 30 s timeout, so that the host gets a retryable status first.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of commands in progress per volume: one for each possible registrant.
const COMMANDS_MAX: usize = ashlar_nvme::reservation::REGISTRANTS_MAX;

/// The reservation state of a volume on this node.
#[derive(Debug)]
struct VolumeReservations {
    permits: Semaphore,
    /// Held from reading a version until its successor is enforced. A takeover does not wait for this lock.
    changes: Mutex<()>,
    enforced: Mutex<Enforced>,
    is_catching_up: Cell<bool>,
}

impl Default for VolumeReservations {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(COMMANDS_MAX),
            changes: Mutex::default(),
            enforced: Mutex::default(),
            is_catching_up: Cell::new(false),
        }
    }
}

/// What was last passed to the target.
#[derive(Debug, Default)]
struct Enforced {
    record: ReservationRecord,
    as_of: Revision,
    /// The primary epoch in which the target finished enforcing `record`, unless that was interrupted.
    epoch: Option<PrimaryEpoch>,
}

impl Enforced {
    fn is(&self, record: &ReservationRecord, epoch: PrimaryEpoch) -> bool {
        self.record == *record && (self.epoch == Some(epoch) || record.is_unused())
    }
}

/// A volume in one of this node's primary epochs.
struct Session {
    id: VolumeId,
    epoch: PrimaryEpoch,
    slot: Rc<VolumeSlot>,
    reservations: Rc<VolumeReservations>,
}

impl Session {
    fn volume<'a>(&self, versioned: &'a VersionedState) -> Result<&'a Volume, AgentError> {
        let volume = versioned.state.volumes.get(&self.id).ok_or(AgentError::VolumeNotFound)?;
        if volume.primary_epoch == self.epoch { Ok(volume) } else { Err(AgentError::Superseded) }
    }

    fn check_current(&self) -> Result<(), AgentError> {
        match self.slot.phase() {
            Phase::Opening(epoch) | Phase::Open(epoch) if epoch == self.epoch => Ok(()),
            _ => Err(AgentError::Superseded),
        }
    }
}

pub(crate) struct ReservationExecutor<E: Environment> {
    node: Rc<LocalNode<E>>,
    volumes: Rc<VolumeTable>,
    /// An entry lasts as long as the volume's task, and thus its export.
    by_volume: RefCell<BTreeMap<VolumeId, Rc<VolumeReservations>>>,
}

impl<E: Environment> ReservationExecutor<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>, volumes: &Rc<VolumeTable>) -> Self {
        Self { node: Rc::clone(node), volumes: Rc::clone(volumes), by_volume: RefCell::default() }
    }

    /// Drops the state of a volume whose task ends.
    pub(crate) fn forget(&self, id: VolumeId) {
        self.by_volume.borrow_mut().remove(&id);
    }

    /// Implements [`crate::Agent::reservations`].
    pub(crate) async fn get(&self, id: VolumeId) -> Result<Arc<Reservations>, Status> {
        self.run_command(id, async |session| {
            let enforced = session.reservations.enforced.lock().await;
            if !enforced.is(&enforced.record, session.epoch) {
                return Ok(Err(Status::NAMESPACE_NOT_READY));
            }
            Ok(Ok(Arc::clone(&enforced.record.state)))
        })
        .await
    }

    /// Implements [`crate::Agent::change_reservations`].
    pub(crate) async fn change(&self, id: VolumeId, host: Issuer, change: Change) -> Result<(), Status> {
        self.run_command(id, async |session| {
            let _turn = session.reservations.changes.lock().await;
            let versioned = self.node.env().read().await?;
            // Even a failure can tell the host that an earlier preempt has taken effect.
            self.enforce(session, &versioned, None).await?;
            let before = &session.volume(&versioned)?.reservations;
            if before.state.is_impostor(&host) {
                return Ok(Err(Status::RESERVATION_CONFLICT));
            }
            let (mut state, effects) = match before.state.apply(host.id, change) {
                Ok(outcome) => outcome,
                Err(status) => return Ok(Err(status)),
            };
            state.bind(&host);
            let primary = self.node.as_primary();
            let primary_epoch = session.epoch;
            let record = before.next(state);
            self.node
                .commit(Command::Volume(VolumeCommand::SetReservations {
                    volume: id,
                    primary,
                    primary_epoch,
                    record,
                }))
                .await?;
            let versioned = self.node.env().read().await?;
            if !self.node.bug(Bug::AcknowledgeReservationEarly) {
                self.enforce(session, &versioned, Some(effects)).await?;
            }
            session.volume(&versioned)?;
            save_records(&self.node, &versioned, [id]).await.map(Ok)
        })
        .await
    }

    /// Runs `command` within the limits, and returns its result only if this node is still the primary afterwards.
    async fn run_command<T>(
        &self,
        id: VolumeId,
        command: impl AsyncFnOnce(&Session) -> Result<Result<T, Status>, AgentError>,
    ) -> Result<T, Status> {
        let session = self.volumes.open_epoch(id).and_then(|epoch| self.session(id, epoch));
        let session = session.ok_or(Status::INTERNAL_PATH_ERROR)?;
        let _permit = session.reservations.permits.try_acquire().map_err(|_| Status::NAMESPACE_NOT_READY)?;
        let run = async {
            let result = command(&session).await.map_err(|error| {
                tracing::debug!(volume = %id, %error, "failed to execute reservation command");
                match error {
                    AgentError::Superseded | AgentError::Rejected(Rejection::NotPrimary(_)) => {
                        Status::INTERNAL_PATH_ERROR
                    }
                    _ => Status::NAMESPACE_NOT_READY,
                }
            })?;
            self.confirm_primary(&session).await.and(result)
        };
        self.node.timeout(COMMAND_TIMEOUT, run).await.unwrap_or(Err(Status::NAMESPACE_NOT_READY))
    }

    fn session(&self, id: VolumeId, epoch: PrimaryEpoch) -> Option<Session> {
        let slot = self.volumes.get(id)?;
        let reservations = Rc::clone(self.by_volume.borrow_mut().entry(id).or_default());
        Some(Session { id, epoch, slot, reservations })
    }

    /// Flushes the volume, which also checks the leases (PROTOCOL R20, R23).
    async fn confirm_primary(&self, session: &Session) -> Result<(), Status> {
        self.node.flush_volume(session.id).await.map_err(|error| match error {
            IoError::NotPrimary => Status::INTERNAL_PATH_ERROR,
            _ => Status::NAMESPACE_NOT_READY,
        })?;
        session.check_current().map_err(|_| Status::INTERNAL_PATH_ERROR)
    }

    /// Has the target enforce the reservations in `versioned`. Without `effects`, they follow from the difference to
    /// the version that is enforced now.
    async fn enforce(
        &self,
        session: &Session,
        versioned: &VersionedState,
        effects: Option<Effects>,
    ) -> Result<(), AgentError> {
        let record = &session.volume(versioned)?.reservations;
        let mut enforced = session.reservations.enforced.lock().await;
        session.check_current()?;
        debug_assert!(
            session.reservations.changes.try_lock().is_err()
                || session.slot.phase() == Phase::Opening(session.epoch),
            "only a takeover enforces reservations without the lock on changes"
        );
        // A member that restarts can briefly show an older state.
        if enforced.is(record, session.epoch) || versioned.revision < enforced.as_of {
            return Ok(());
        }
        let effects = effects.unwrap_or_else(|| record.state.effects_since(&enforced.record.state));
        *enforced = Enforced { record: record.clone(), as_of: versioned.revision, epoch: None };
        self.node.env().enforce_reservations(session.id, &record.state, &effects).await?;
        enforced.epoch = Some(session.epoch);
        Ok(())
    }

    /// Enforces the reservations of a volume that is being taken over. `versioned` is from a linearizable read.
    pub(crate) async fn load(
        &self,
        id: VolumeId,
        epoch: PrimaryEpoch,
        versioned: &VersionedState,
    ) -> Result<(), AgentError> {
        let session = self.session(id, epoch).ok_or(AgentError::Superseded)?;
        let mut enforced = session.reservations.enforced.lock().await;
        enforced.as_of = Revision::default();
        if self.node.bug(Bug::TakeoverIgnoresReservations) {
            enforced.record = session.volume(versioned)?.reservations.clone();
            enforced.epoch = Some(epoch);
        }
        drop(enforced);
        // The primary that made a change has sent its notifications.
        self.enforce(&session, versioned, Some(Effects::default())).await
    }

    /// Returns whether `desired` is enforced on an open volume, and otherwise starts to catch up. The caller must not
    /// wait for that: writes in flight may depend on its next pass.
    pub(crate) fn reconcile(
        self: &Rc<Self>,
        id: VolumeId,
        epoch: PrimaryEpoch,
        desired: &ReservationRecord,
    ) -> bool {
        let Some(session) = self.session(id, epoch) else { return true };
        let reservations = &session.reservations;
        let is_current = reservations.enforced.try_lock().is_ok_and(|enforced| enforced.is(desired, epoch));
        if !is_current && !reservations.is_catching_up.replace(true) {
            self.node.spawn(Rc::clone(self).catch_up(session));
        }
        is_current
    }

    async fn catch_up(self: Rc<Self>, session: Session) {
        let _turn = session.reservations.changes.lock().await;
        let result = async { self.enforce(&session, &self.node.env().read_local().await?, None).await };
        if let Err(error) = result.await {
            tracing::debug!(volume = %session.id, %error, "failed to enforce reservations; retrying");
        }
        let was_catching_up = session.reservations.is_catching_up.replace(false);
        debug_assert!(was_catching_up, "one task at a time catches up");
    }
}
