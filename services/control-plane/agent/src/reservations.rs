//! Executes reservation commands on a volume's primary (PROTOCOL R23 to R25).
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

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::apply::Rejection;
use ashlar_control::ids::VolumeId;
use ashlar_control::state::{ReservationRecord, Revision, Volume};
use ashlar_control::{Command, FeatureLevel};
use ashlar_io::Bug;
use ashlar_nvme::Status;
use ashlar_nvme::reservation::{Change, Effects, Issuer, Reservations};
use ashlar_volume::data_core::IoError;

use crate::agent::{Agent, Phase, VolumeTask};
use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::reservation_state::Enforced;

/// Time limit of a command. Shorter than the host's 30 s timeout, so that the host gets a retryable status first.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// A volume in one of this node's primary epochs.
struct Session {
    id: VolumeId,
    epoch: u32,
    task: Rc<VolumeTask>,
}

impl Session {
    fn volume<'a>(&self, versioned: &'a VersionedState) -> Result<&'a Volume, AgentError> {
        let volume = versioned.state.volumes.get(&self.id).ok_or(AgentError::VolumeNotFound)?;
        if volume.primary_epoch == self.epoch { Ok(volume) } else { Err(AgentError::Superseded) }
    }

    fn check_current(&self) -> Result<(), AgentError> {
        match self.task.phase.get() {
            Phase::Opening(epoch) | Phase::Open(epoch) if epoch == self.epoch => Ok(()),
            _ => Err(AgentError::Superseded),
        }
    }
}

impl<E: Environment> Agent<E> {
    /// Returns the reservations that are in effect on a volume that is open on this node. Needs no quorum.
    ///
    /// # Errors
    /// Internal Path Error if this node is not the primary, and Namespace Not Ready if it cannot tell in time.
    pub async fn reservations(&self, id: VolumeId) -> Result<Arc<Reservations>, Status> {
        self.run_command(id, async |session| {
            let enforced = session.task.reservations.enforced.lock().await;
            if !enforced.is(&enforced.record, session.epoch) {
                return Ok(Err(Status::NAMESPACE_NOT_READY));
            }
            Ok(Ok(Arc::clone(&enforced.record.state)))
        })
        .await
    }

    /// Changes the reservations of a volume that is open on this node, on behalf of `host`.
    ///
    /// # Errors
    /// Returns the status of [`Reservations::apply`], Internal Path Error if this node is not the primary, or Namespace
    /// Not Ready if there is no quorum. After the last two, the change may or may not take effect.
    pub async fn change_reservations(
        &self,
        id: VolumeId,
        host: Issuer,
        change: Change,
    ) -> Result<(), Status> {
        self.run_command(id, async |session| {
            let _turn = session.task.reservations.changes.lock().await;
            let versioned = self.env.read().await?;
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
            if versioned.state.feature_level >= FeatureLevel::HARDENING {
                state.bind(&host);
            }
            let primary = self.local;
            let primary_epoch = session.epoch;
            let record = before.next(state);
            self.commit(Command::SetReservations { volume: id, primary, primary_epoch, record }).await?;
            let versioned = self.env.read().await?;
            if !self.bug(Bug::AcknowledgeReservationEarly) {
                self.enforce(session, &versioned, Some(effects)).await?;
            }
            session.volume(&versioned)?;
            self.save_records(&versioned, [id]).await.map(Ok)
        })
        .await
    }

    /// Runs `command` within the limits, and returns its result only if this node is still the primary afterwards.
    async fn run_command<T>(
        &self,
        id: VolumeId,
        command: impl AsyncFnOnce(&Session) -> Result<Result<T, Status>, AgentError>,
    ) -> Result<T, Status> {
        let session = self.open_epoch(id).and_then(|epoch| self.session(id, epoch));
        let session = session.ok_or(Status::INTERNAL_PATH_ERROR)?;
        let _permit =
            session.task.reservations.permits.try_acquire().map_err(|_| Status::NAMESPACE_NOT_READY)?;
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
        self.timeout(COMMAND_TIMEOUT, run).await.unwrap_or(Err(Status::NAMESPACE_NOT_READY))
    }

    fn session(&self, id: VolumeId, epoch: u32) -> Option<Session> {
        Some(Session { id, epoch, task: Rc::clone(self.volumes.borrow().get(&id)?) })
    }

    /// Flushes the volume, which also checks the leases (PROTOCOL R20, R25).
    async fn confirm_primary(&self, session: &Session) -> Result<(), Status> {
        self.flush_volume(session.id).await.map_err(|error| match error {
            IoError::NotPrimary => Status::INTERNAL_PATH_ERROR,
            _ => Status::NAMESPACE_NOT_READY,
        })?;
        session.check_current().map_err(|_| Status::INTERNAL_PATH_ERROR)
    }

    /// Has the target enforce the reservations in `snapshot`. Without `effects`, they follow from the difference to the
    /// version that is enforced now.
    async fn enforce(
        &self,
        session: &Session,
        versioned: &VersionedState,
        effects: Option<Effects>,
    ) -> Result<(), AgentError> {
        let record = &session.volume(versioned)?.reservations;
        let mut enforced = session.task.reservations.enforced.lock().await;
        session.check_current()?;
        // A member that restarts can briefly show an older state.
        if enforced.is(record, session.epoch) || versioned.revision < enforced.as_of {
            return Ok(());
        }
        let effects = effects.unwrap_or_else(|| record.state.effects_since(&enforced.record.state));
        *enforced = Enforced { record: record.clone(), as_of: versioned.revision, epoch: None };
        self.env.enforce_reservations(session.id, &record.state, &effects).await?;
        enforced.epoch = Some(session.epoch);
        Ok(())
    }

    /// Enforces the reservations of a volume that is being taken over. `snapshot` is from a linearizable read.
    pub(crate) async fn load_reservations(
        &self,
        (id, epoch): (VolumeId, u32),
        versioned: &VersionedState,
    ) -> Result<(), AgentError> {
        let session = self.session(id, epoch).ok_or(AgentError::Superseded)?;
        let mut enforced = session.task.reservations.enforced.lock().await;
        enforced.as_of = Revision::default();
        if self.bug(Bug::TakeoverIgnoresReservations) {
            enforced.record = session.volume(versioned)?.reservations.clone();
            enforced.epoch = Some(epoch);
        }
        drop(enforced);
        // The primary that made a change has sent its notifications.
        self.enforce(&session, versioned, Some(Effects::default())).await
    }

    /// Returns whether `desired` is enforced on an open volume, and otherwise starts to catch up. The caller must not
    /// wait for that: writes in flight may depend on its next pass.
    pub(crate) fn reconcile_reservations(
        self: &Rc<Self>,
        (id, epoch): (VolumeId, u32),
        desired: &ReservationRecord,
    ) -> bool {
        let Some(session) = self.session(id, epoch) else { return true };
        let reservations = &session.task.reservations;
        let is_current = reservations.enforced.try_lock().is_ok_and(|enforced| enforced.is(desired, epoch));
        if !is_current && !reservations.is_catching_up.replace(true) {
            self.spawn(async move |agent| {
                let reservations = &session.task.reservations;
                let _turn = reservations.changes.lock().await;
                let result = async { agent.enforce(&session, &agent.env.read_local().await?, None).await };
                if let Err(error) = result.await {
                    tracing::debug!(volume = %id, %error, "failed to enforce reservations; retrying");
                }
                reservations.is_catching_up.set(false);
            });
        }
        is_current
    }
}
