//! Starts and stops a node's member, and restarts or repairs it after a storage failure.

use std::sync::{Arc, Weak};
use std::time::Duration;

use ashlar_control::cluster::ControlMember;
use ashlar_control::ids::DiskId;
use ashlar_control::leader::Reconcilers;
use ashlar_control::raft::{FatalError, Identity, Member, bootstrap};
use uuid::Uuid;

use crate::control_directory::check_not_interrupted;
use crate::error::ControlPlaneError;
use crate::member_record::{ClusterMembership, MemberRecord};
use crate::pki::{self, Pki};
use crate::plane::{ControlPlane, DUPLICATE_REMEDY, Lifecycle, Settings, failure};
use crate::raft_counters::RaftCounters;
use crate::raft_driver::{DriverSetup, ExitReason, LocalMember, RaftHandle, rollback_error};
use crate::repair::RepairError;
use crate::rollback_guard::{RollbackGuard, mark_rolled_back};
use crate::runtimes::run_on;
use crate::storage::{BackgroundStorage, DynStorage};
use crate::{address, clock_sampler, peer_discovery, state_disk};

/// Initial and maximum delay before restarting a member whose storage failed. The delay doubles with each attempt.
const RESTART_DELAY_MIN: Duration = Duration::from_secs(1);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(8);

/// Time allowed for the leadership transfer at shutdown.
const LEADER_TRANSFER_MAX: Duration = Duration::from_secs(3);

/// Polling interval during a leadership transfer.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Timeout for Raft requests: 6 s, which is shorter than the CLI's timeout.
const REQUEST_TIMEOUT_TICKS: u32 = 60;

/// The remedy for a member that has halted on a violated invariant.
const INVARIANT_REMEDY: &str = "this is a bug in Ashlar; volume I/O continues, so leave ashlard running and follow \
    docs/runbooks/AshlarMemberFailed.md";

/// The remedy for a node whose member was removed.
const REMOVED_REMEDY: &str = "to add this node again, run `ashlar cluster token` on another node and `ashlar cluster \
    join TOKEN --leave-current` here";

/// The remedy for a member whose disk has failed.
const DISK_REMEDY: &str = "check that the disk is healthy and has free space; the member restarts by itself, and fetches \
    the state from the other nodes if its own is damaged";

/// The remedy for any other failure.
const RESTART_REMEDY: &str =
    "restart ashlard; if that does not help, follow docs/runbooks/AshlarMemberFailed.md";

impl ControlPlane {
    /// Starts the node's member if the node belongs to a cluster. A failure is logged but not fatal, because I/O does
    /// not depend on the control plane (design D6). The current runtime must not run management work (CONTROL C78).
    pub async fn start(settings: Settings) -> Arc<Self> {
        let plane = Arc::new(Self::new(settings));
        let outcome = match MemberRecord::load(&plane.settings.directory) {
            Ok(Some(record)) if record.membership.is_some() => plane.start_member(record).await,
            Ok(None) => check_not_interrupted(&plane.settings.directory),
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        };
        if let Err(error @ ControlPlaneError::RecoveryInterrupted(_)) = outcome {
            tracing::error!(%error, "failed to start control plane member");
            *plane.lifecycle() = Lifecycle::Failed(error.to_string().into());
        } else if let Err(error) = outcome {
            plane.fail(&error);
        }
        plane
    }

    /// Stops the member at node shutdown. The databases are closed on return.
    pub async fn stop(&self) {
        self.step_down().await;
        self.stop_member(Lifecycle::Stopping).await;
    }

    /// Transfers the leadership, so that the others need not wait for an election timeout after a shutdown. The only
    /// voter also transfers its vote.
    pub async fn step_down(&self) {
        let Ok(raft) = self.member() else { return };
        let observe = || raft.read_local(|member| (member.can_stop(), member.transfer_candidate()));
        let transfer = async {
            while let Ok((false, candidate)) = observe().await {
                if let Some(next) = candidate {
                    raft.transfer_leadership(next);
                }
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(LEADER_TRANSFER_MAX, transfer).await.is_err() {
            tracing::warn!(
                "leadership transfer timed out; a two-node cluster has no quorum until this node returns"
            );
        }
    }

    /// Stops the member if its storage is `disk`, which is known to be rolled back, and repairs it (CONTROL C84).
    ///
    /// # Errors
    /// Fails if the rollback cannot be recorded. The member then keeps running.
    pub async fn discard_member(self: &Arc<Self>, disk: DiskId) -> std::io::Result<()> {
        let _guard = self.membership_lock.lock().await;
        if self.identity().is_none_or(|identity| identity.disk != disk) {
            return Ok(());
        }
        let directory = self.settings.directory.clone();
        let mark = move || mark_rolled_back(&directory);
        // Again once the member has stopped, because its own update of the marker can overwrite the first.
        tokio::task::spawn_blocking(mark.clone()).await??;
        let error = ControlPlaneError::from(rollback_error());
        self.stop_member(Lifecycle::Failed(error.to_string().into())).await;
        let marked = tokio::task::spawn_blocking(mark).await;
        self.fail(&error);
        marked?
    }

    /// Starts the member described by `record`, along with its background tasks.
    pub(crate) async fn start_member(
        self: &Arc<Self>,
        record: MemberRecord,
    ) -> Result<(), ControlPlaneError> {
        // The tasks and threads of a member that a handler starts must not inherit its runtime and priority.
        let plane = Arc::clone(self);
        let started = run_on(self.runtime.handle(), async move { plane.launch_member(record).await });
        started.await.unwrap_or_else(|| Err(FatalError::Halted.into()))
    }

    async fn launch_member(self: &Arc<Self>, record: MemberRecord) -> Result<(), ControlPlaneError> {
        let address = self.address();
        let settings = Settings {
            address: address.clone(),
            fallback_addresses: self.fallback_addresses(),
            ..self.settings.clone()
        };
        let counters = Arc::clone(&self.counters);
        let seed_peers = record.membership.iter().flat_map(ClusterMembership::seed_peers).collect();
        let pki = Arc::clone(&self.pki);
        let opened =
            tokio::task::spawn_blocking(move || open_member(&settings, &pki, counters, record)).await;
        let member = opened.map_err(std::io::Error::other)??;
        // A node that has rejoined has a new key.
        self.channels.clear();
        let identity = member.identity();
        let Identity { cluster, id, disk, .. } = identity;
        let plane = Arc::downgrade(self);
        let on_exit = move |exit: ExitReason| {
            if let Some(plane) = plane.upgrade() {
                plane.handle_exit(exit);
            }
        };
        // Hold the lock until the member is registered, so that an immediate failure is not overwritten.
        let mut lifecycle = self.lifecycle();
        if matches!(*lifecycle, Lifecycle::Stopping) {
            return Err(FatalError::Halted.into());
        }
        let setup = DriverSetup {
            member,
            reconcilers: Reconcilers::new(self.settings.rebuild_after, random_seed()),
            address: &address,
            runtime: self.runtime.clone(),
            dialer: self.dialer.clone(),
            routes: Arc::clone(&self.routes),
            seed_peers,
            counters: Arc::clone(&self.counters),
        };
        let raft = Arc::new(RaftHandle::start(setup, on_exit)?);
        let running = Arc::downgrade(&raft);
        *lifecycle = Lifecycle::Running(raft, identity);
        tokio::spawn(Arc::clone(self).probe_removals_if_due());
        tokio::spawn(address::run(Arc::downgrade(self), running.clone(), identity));
        tokio::spawn(peer_discovery::run(Arc::downgrade(self), running.clone()));
        let guard = RollbackGuard::new(&self.settings.directory, disk);
        tokio::spawn(state_disk::run(running.clone(), guard, Arc::clone(&self.counters)));
        pki::maintenance::spawn(&Arc::downgrade(self), &running, identity);
        tokio::spawn(clock_sampler::run(Arc::downgrade(self), running, identity));
        tracing::info!(%cluster, member = %id, "control plane member started");
        Ok(())
    }

    /// Records why the driver thread has exited, and schedules a restart if that can help.
    fn handle_exit(self: &Arc<Self>, exit: ExitReason) {
        let reason = exit.to_string();
        match exit {
            ExitReason::Removed => *self.lifecycle() = failure(&reason, REMOVED_REMEDY),
            ExitReason::Failed(FatalError::Invariant { .. }) => {
                *self.lifecycle() = failure(&reason, INVARIANT_REMEDY)
            }
            // The databases look intact, so only the marker keeps a restarted member from voting with them.
            ExitReason::Failed(error @ FatalError::DataLoss(_)) => {
                match mark_rolled_back(&self.settings.directory) {
                    Ok(()) => self.fail(&error.into()),
                    Err(cause) => {
                        let reason = format!("{reason}, and recording that has failed: {cause}");
                        *self.lifecycle() = failure(&reason, RESTART_REMEDY);
                    }
                }
            }
            ExitReason::Failed(error) => self.fail(&error.into()),
        }
    }

    /// Records why the member is stopped. If the disk is the cause, restarts it in the background. That recovers from a
    /// full disk without operator action, which matters most on a single node, where writes wait for the member after a
    /// device fails.
    fn fail(self: &Arc<Self>, error: &ControlPlaneError) {
        let remedy = if error.is_from_disk() { DISK_REMEDY } else { RESTART_REMEDY };
        let mut lifecycle = self.lifecycle();
        *lifecycle = failure(&error.to_string(), remedy);
        if let Lifecycle::Failed(failure) = &*lifecycle
            && error.is_from_disk()
        {
            self.runtime.handle().spawn(restart_member(Arc::downgrade(self), Arc::clone(failure)));
        }
    }

    /// Starts the member from its directory, unless `failure` has ceased to be the reason that it is stopped.
    async fn restart_after(self: &Arc<Self>, failure: &Arc<str>) -> Result<(), ControlPlaneError> {
        let _guard = self.membership_lock.lock().await;
        if !self.has_failure(failure) {
            return Ok(());
        }
        match self.load_record().await? {
            Some(record) if record.membership.is_some() => self.start_member(record).await,
            _ => Ok(()),
        }
    }

    pub(crate) async fn load_record(&self) -> Result<Option<MemberRecord>, ControlPlaneError> {
        let directory = self.settings.directory.clone();
        let loaded = tokio::task::spawn_blocking(move || MemberRecord::load(&directory)).await;
        Ok(loaded.map_err(std::io::Error::other)??)
    }

    /// Replaces `previous` with the reason that `damage` is not repaired. Returns the new failure, or `None` if there
    /// is no point in another attempt.
    fn explain_unrepaired(
        &self,
        previous: &Arc<str>,
        damage: &ControlPlaneError,
        obstacle: &RepairError,
    ) -> Option<Arc<str>> {
        let mut lifecycle = self.lifecycle();
        if !lifecycle.is_failure(previous) {
            return None;
        }
        let reason = format!("{damage}; {obstacle}");
        match obstacle {
            RepairError::Removed => *lifecycle = failure(&reason, REMOVED_REMEDY),
            RepairError::Duplicate(_) => *lifecycle = failure(&reason, DUPLICATE_REMEDY),
            RepairError::OnlyMember | RepairError::NoQuorum | RepairError::Fetch | RepairError::Store(_) => {
                if **previous != reason {
                    tracing::error!(reason, "failed to repair control plane member");
                }
                let failure = Arc::from(reason);
                *lifecycle = Lifecycle::Failed(Arc::clone(&failure));
                return Some(failure);
            }
        }
        None
    }
}

/// Retries starting the member for as long as `failure` is the reason that it is stopped. Every attempt first tries the
/// existing databases, so an operator can still put a missing file back.
async fn restart_member(plane: Weak<ControlPlane>, mut failure: Arc<str>) {
    let mut delay = RESTART_DELAY_MIN;
    loop {
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(RESTART_DELAY_MAX);
        let Some(plane) = plane.upgrade() else { return };
        let mut outcome = plane.restart_after(&failure).await;
        if let Err(damage) = &outcome
            && damage.is_damage()
        {
            if let Err(obstacle) = plane.repair(&failure).await {
                let Some(next) = plane.explain_unrepaired(&failure, damage, &obstacle) else { return };
                failure = next;
                continue;
            }
            outcome = plane.restart_after(&failure).await;
        }
        let Err(error) = outcome else { return };
        tracing::warn!(%error, ?delay, "failed to restart control plane member");
    }
}

/// Opens the keyring and the databases, and starts a Raft member from them.
fn open_member(
    settings: &Settings,
    pki: &Pki,
    counters: Arc<RaftCounters>,
    mut record: MemberRecord,
) -> Result<LocalMember, ControlPlaneError> {
    let Some(membership) = record.membership.as_mut() else { return Err(FatalError::Halted.into()) };
    let identity = membership.identity;
    let address = settings.address.clone();
    pki.open(identity)?;
    let mut disk = (settings.open)(&settings.directory)?;
    if membership.is_initialized {
        if disk.load()?.header.is_none() {
            return Err(FatalError::DataLoss("the databases are empty").into());
        }
    } else if membership.is_first_member {
        let fallback_addresses = settings.fallback_addresses.clone();
        let first_member = ControlMember { disk: identity.disk, address, fallback_addresses };
        bootstrap(&mut disk, identity, &[(identity.id, first_member)].into())?;
    }
    let (seed, _) = identity.disk.0.as_u64_pair();
    let raft_settings = ashlar_control::raft::Settings {
        seed,
        request_timeout_ticks: REQUEST_TIMEOUT_TICKS,
        ..Default::default()
    };
    let storage: DynStorage = Box::new(BackgroundStorage::start(disk, counters)?);
    let member = Member::start(identity, storage, raft_settings)?;
    let recorded = RollbackGuard::new(&settings.directory, identity.disk).recorded_index();
    if recorded.is_some_and(|index| index > member.last_index()) {
        return Err(rollback_error().into());
    }
    if !membership.is_initialized {
        // Record this before the member votes or acknowledges any entry.
        membership.is_initialized = true;
        record.save(&settings.directory)?;
    }
    Ok(member)
}

/// Returns a seed for generating IDs.
fn random_seed() -> u64 {
    let (high, low) = Uuid::new_v4().as_u64_pair();
    high ^ low
}
