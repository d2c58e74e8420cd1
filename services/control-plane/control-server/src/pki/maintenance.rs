//! A member's two PKI tasks. One applies the state to the keyring. The other takes the steps that
//! [`PkiView::due_steps`] plans; it waits for other nodes, which must not delay a lock-out.

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::{Duration, Instant, SystemTime};

use ashlar_control::State;
use ashlar_control::ids::MemberId;
use ashlar_control::pki::{self, CaGeneration, LocalStatus, PkiCommand, PkiView, Step};
use ashlar_control::raft::{Identity, Role};
use tokio::time::sleep;
use tonic::Status;

use super::authority::{CaKey, member_names};
use super::{PkiError, PublicKey};
use crate::leader::raft_error_status;
use crate::plane::ControlPlane;
use crate::raft_driver::{LocalMember, RaftHandle};
use crate::timers;

/// Minimum time between passes, which bounds their cost while the state changes often.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// Time between passes while the state does not change.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// The delay after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long a failure must last before it is logged, and the interval at which it is logged again.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// What a member's Raft thread knows.
struct Observation {
    state: State,
    voters: BTreeSet<MemberId>,
    is_leader: bool,
}

impl Observation {
    fn new(member: &LocalMember) -> Self {
        let is_leader = member.status().role == Role::Leader;
        Self { state: member.state().clone(), voters: member.voters(), is_leader }
    }

    fn view(&self) -> PkiView<'_> {
        PkiView { state: &self.state, voters: &self.voters }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Task {
    FollowState,
    TakeSteps,
}

/// What one pass of a task has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pass {
    Idle,
    /// Another step may be due at once.
    TookStep,
}

/// Starts the tasks. They end when the member stops.
pub(crate) fn spawn(plane: &Weak<ControlPlane>, raft: &Weak<RaftHandle>, identity: Identity) {
    for task in [Task::FollowState, Task::TakeSteps] {
        tokio::spawn(run(task, plane.clone(), raft.clone(), identity));
    }
}

async fn run(task: Task, plane: Weak<ControlPlane>, raft: Weak<RaftHandle>, identity: Identity) {
    let Some(mut revisions) = raft.upgrade().map(|raft| raft.revisions()) else { return };
    let mut failing_since = None;
    while let (Some(plane), Some(raft)) = (plane.upgrade(), raft.upgrade()) {
        revisions.mark_unchanged();
        let outcome = plane.run_pki_pass(task, &raft, identity).await;
        drop((plane, raft));
        match &outcome {
            Ok(_) => failing_since = None,
            Err(status) => {
                let since = *failing_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= WARN_INTERVAL {
                    tracing::warn!(
                        error = status.message(),
                        "failed to update this node's keys or certificate"
                    );
                    failing_since = None;
                }
            }
        }
        if !matches!(outcome, Ok(Pass::TookStep)) {
            tokio::select! {
                () = timers::tick(if outcome.is_ok() { IDLE_INTERVAL } else { RETRY_INTERVAL }) => continue,
                changed = revisions.changed() => if changed.is_err() { return },
            }
        }
        sleep(PASS_INTERVAL_MIN).await;
    }
}

impl ControlPlane {
    async fn run_pki_pass(&self, task: Task, raft: &RaftHandle, identity: Identity) -> Result<Pass, Status> {
        let observed = raft.read_local(Observation::new).await.map_err(raft_error_status)?;
        // A new member has no state yet.
        if !observed.state.members.contains_key(&identity.id) {
            return Ok(Pass::Idle);
        }
        let state = observed.state.clone();
        self.pki.update(identity.disk, move |keyring| keyring.follow(&state)).await?;
        if task == Task::FollowState {
            return Ok(Pass::Idle);
        }
        let local = self.local_status(&observed, identity)?;
        let mut outcome = Ok(Pass::Idle);
        for step in observed.view().due_steps(local) {
            // Deleting keys cannot be undone, so confirm that the state is current.
            if step == Step::DropCaKeys {
                let current = raft.read(Observation::new).await.map_err(raft_error_status)?;
                if !current.view().due_steps(local).contains(&step) {
                    continue;
                }
            }
            match self.take_step(step, observed.view(), identity, local).await {
                Ok(()) => return Ok(Pass::TookStep),
                // Try the other steps, and report the first failure.
                Err(status) => outcome = outcome.and(Err(status)),
            }
        }
        outcome
    }

    fn local_status(&self, observed: &Observation, identity: Identity) -> Result<LocalStatus, PkiError> {
        let keyring = &self.active_pki()?.keyring;
        Ok(LocalStatus {
            id: identity.id,
            is_leader: observed.is_leader,
            holdings: keyring.holdings(&observed.state),
            has_ca_keys: !keyring.ca_keys.is_empty(),
            is_renewal_due: keyring
                .is_renewal_due(&member_names(&observed.state, identity.id), SystemTime::now()),
        })
    }

    async fn take_step(
        &self,
        step: Step,
        view: PkiView<'_>,
        identity: Identity,
        local: LocalStatus,
    ) -> Result<(), Status> {
        let Identity { disk, id, .. } = identity;
        let keyring = &self.active_pki()?.keyring;
        let newest = pki::current_ca(view.state).map_or(CaGeneration::NONE, |(newest, _)| newest);
        match step {
            Step::RegisterKey => {
                let fingerprint = PublicKey::of(&keyring.node_key)?.fingerprint();
                self.change_pki(PkiCommand::RegisterKey { disk, fingerprint }).await
            }
            Step::FetchCaKeys(sources) => {
                let keys = self.fetch_ca_keys(view.state, &sources).await?;
                Ok(self.pki.update(disk, |keyring| keyring.add_ca_keys(keys)).await?)
            }
            Step::CreateCa(cause) => {
                // The outcome of an earlier proposal may be unknown, so its key must be kept.
                let candidate = match &keyring.candidate {
                    Some(candidate) => candidate.clone(),
                    None => CaKey::generate()?,
                };
                let certificate = candidate.certificate.clone();
                self.pki.update(disk, |keyring| keyring.candidate = Some(candidate)).await?;
                // After a restore, this node may hold CAs that are newer than the state's.
                let generation =
                    keyring.ca_keys.iter().map(|key| key.generation).fold(newest, Ord::max).next();
                self.change_pki(PkiCommand::AddCa {
                    previous: newest,
                    generation,
                    certificate,
                    creator: disk,
                })
                .await?;
                tracing::info!(%generation, cause = cause.map(tracing::field::display), "created a cluster CA");
                Ok(())
            }
            Step::RenewCertificate => {
                let key = PublicKey::of(&keyring.node_key)?;
                let names = member_names(view.state, id);
                let chain = self.obtain_certificate(view, newest, &key, &names).await?;
                Ok(self
                    .pki
                    .update(disk, move |keyring| keyring.set_certificate(newest, chain, names))
                    .await?)
            }
            Step::DropCaKeys => Ok(self.pki.update(disk, |keyring| keyring.ca_keys.clear()).await?),
            Step::ReportHoldings => {
                self.change_pki(PkiCommand::ReportHoldings { disk, holdings: local.holdings }).await
            }
            Step::RetireCas(keep) => self.change_pki(PkiCommand::RetireCas { keep }).await,
        }
    }
}
