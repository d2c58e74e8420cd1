//! Lifecycle of a node's control plane member: bootstrap, join, start, failure and shutdown.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ashlar_control::FeatureLevel;
use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::leader::Reconcilers;
use ashlar_control::raft::{FatalError, Identity, Member, Storage, StorageFailure, bootstrap};
use ashlar_control::state::{CaGeneration, ControlMember};
use ashlar_proto::reason::Reason;
use ashlar_proto::root_cause;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::{AddMemberRequest, AddMemberResponse};
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;
use uuid::Uuid;

use crate::channels::ChannelCache;
use crate::dialer::{Dialer, connect_to_join};
use crate::member_record::{ClusterMembership, MemberRecord, RecordError};
use crate::metrics::{RaftCounters, TimedStorage};
use crate::pki::{self, Keyring, Pki, PkiError, PublicKey};
use crate::raft_driver::{ExitReason, LocalMember, RaftHandle, rollback_error};
use crate::recovery::{self, OpenStorage};
use crate::rollback_guard::RollbackGuard;
use crate::{address, clock, peer_discovery};

/// Initial and maximum delay before restarting a member whose storage failed. The delay doubles with each attempt.
const RESTART_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(8));

/// Type-erased storage for a member's log and state.
pub type DynStorage = Box<dyn Storage + Send>;

/// Configuration of a node's control plane member.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The directory that holds the member's files.
    pub directory: PathBuf,
    /// The advertised peer address, as `HOST:PORT`.
    pub address: String,
    /// Addresses or DNS names, as `HOST:PORT`, at which to look for members that have moved.
    pub seeds: Vec<String>,
    /// The node name.
    pub name: String,
    /// The node ID recorded on its devices. A node without devices uses its member's disk ID.
    pub node: Option<Uuid>,
    /// How long a node or device may be down before its replicas are rebuilt elsewhere. `None` disables this.
    pub rebuild_after: Option<Duration>,
    /// Opens the log and state databases in a directory.
    pub open: OpenStorage,
}

/// Time allowed for the leadership transfer at shutdown.
const LEADER_TRANSFER_MAX: Duration = Duration::from_secs(3);

/// Polling interval during a leadership transfer.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Timeout for Raft requests: 6 s, which is shorter than the CLI's timeout.
const REQUEST_TIMEOUT_TICKS: u32 = 60;

/// The remedy for a node whose member was removed.
const REMOVED_REMEDY: &str = "to add this node again, run `ashlar cluster token` on a member and `ashlar cluster \
    join TOKEN --leave-current` here";

/// Failure to create, join, start or recover a control plane.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ControlPlaneError {
    /// The node already belongs to a cluster.
    #[error(
        "this node is already a member of cluster {0}; if that cluster is lost, pass `--leave-current` to \
         `ashlar cluster join`, `ashlar cluster restore` or `ashlar cluster recover`"
    )]
    AlreadyInCluster(Uuid),
    /// The member record cannot be read or written.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The keyring cannot be read, written or used.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The databases cannot be opened or accessed.
    #[error(transparent)]
    Storage(#[from] StorageFailure),
    /// The member cannot start from its stored data.
    #[error(transparent)]
    Member(#[from] FatalError),
    /// The directory contains no member.
    #[error("no control plane member found in {}; check the node's state directory", .0.display())]
    NoMember(PathBuf),
    /// An OS operation failed, such as spawning a thread or renaming a directory.
    #[error("system error in the control plane: {0}")]
    System(#[from] std::io::Error),
    /// The join token is malformed.
    #[error(
        "invalid join token: expected HOST:PORT/SECRET.FINGERPRINT, as printed by `ashlar cluster token` on a member"
    )]
    InvalidToken,
    /// The directory has databases but no member record.
    #[error("{} contains databases but no member record; delete the directory first", .0.display())]
    OrphanedDatabases(PathBuf),
    /// A recovery was interrupted between its two directory renames.
    #[error(
        "recovery of {} was interrupted; stop ashlard and run `ashlard control recover --yes` again to \
         complete it", .0.display()
    )]
    RecoveryInterrupted(PathBuf),
    /// A single-member cluster cannot lose quorum.
    #[error("nothing to recover: member {0} is already the only member of its cluster; start ashlard")]
    SoleMember(MemberId),
    /// The existing control plane is still running.
    #[error(
        "the control plane is still running (member at {0}), and creating a second one would cause split \
         brain; rejoin this node with `ashlar cluster join TOKEN --leave-current`, or pass \
         `--force-new-cluster` to abandon the running control plane"
    )]
    StillRunning(String),
    /// The member named in the token is unreachable.
    #[error("failed to reach member at {address}: {reason}")]
    Unreachable {
        /// The member's address.
        address: String,
        /// The connection error.
        reason: String,
    },
    /// The member rejected the join request.
    #[error("member at {address} rejected the join request: {}", status.message())]
    Rejected {
        /// The member's address.
        address: String,
        /// The returned status.
        status: Box<Status>,
    },
    /// The join response is malformed.
    #[error("invalid join response from member at {0}; check that both nodes run compatible versions")]
    InvalidResponse(String),
}

#[derive(Clone)]
enum Lifecycle {
    Unjoined,
    Running(Arc<RaftHandle>, Identity),
    Failed(Arc<str>),
    Stopping,
}

/// The reason a node has no running member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MemberUnavailable {
    #[error(
        "this node is not in a cluster; create one with `ashlar cluster init`, join one with `ashlar \
         cluster join`, or bring back a lost one with `ashlar cluster restore` or `ashlar cluster recover`"
    )]
    Unjoined,
    #[error("this node's control plane member has stopped: {0}")]
    Failed(Arc<str>),
    #[error("the node is stopping")]
    Stopping,
}

/// A node's interface to the control plane. Owns the local Raft member, if there is one.
pub struct ControlPlane {
    pub(crate) settings: Settings,
    pub(crate) counters: Arc<RaftCounters>,
    /// A random ID of this process, used to detect duplicate members.
    pub(crate) process: Uuid,
    lifecycle: Mutex<Lifecycle>,
    pub(crate) pki: Arc<Pki>,
    pub(crate) dialer: Dialer,
    pub(crate) channels: ChannelCache,
    /// Serializes bootstrap, join, restore and leave.
    pub(crate) membership_lock: tokio::sync::Mutex<()>,
}

impl fmt::Debug for ControlPlane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ControlPlane").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl ControlPlane {
    /// Starts the node's member if the node belongs to a cluster. A failure is logged but not fatal, because I/O does
    /// not depend on the control plane (design D6).
    pub async fn start(settings: Settings) -> Arc<Self> {
        let pki = Arc::new(Pki::new(&settings.directory));
        let dialer = Dialer::Member(Arc::clone(&pki));
        let plane = Arc::new(Self {
            settings,
            counters: Arc::default(),
            process: Uuid::new_v4(),
            lifecycle: Mutex::new(Lifecycle::Unjoined),
            pki,
            channels: ChannelCache::new(dialer.clone()),
            dialer,
            membership_lock: tokio::sync::Mutex::default(),
        });
        let outcome = match MemberRecord::load(&plane.settings.directory) {
            Ok(Some(record)) if record.membership.is_some() => plane.start_member(record).await,
            Ok(None) => recovery::check_not_interrupted(&plane.settings.directory),
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        };
        if let Err(error @ ControlPlaneError::RecoveryInterrupted(_)) = outcome {
            tracing::error!(%error, "failed to start control plane member");
            *plane.lifecycle() = Lifecycle::Failed(error.to_string().into());
        } else if let Err(error) = outcome {
            plane.fail(
                &error.to_string(),
                matches!(error, ControlPlaneError::Member(FatalError::DataLoss(_))),
            );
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

    /// Stops the member because another copy of its directory has its identity.
    pub(crate) async fn stop_duplicate(&self, evidence: &str) {
        self.stop_member(self.log_failure(&format!("duplicate member: {evidence}"), true)).await;
    }

    /// Stops the member because the node is leaving its cluster.
    pub(crate) async fn stop_for_leave(&self) {
        self.stop_member(Lifecycle::Unjoined).await;
    }

    async fn stop_member(&self, next: Lifecycle) {
        let lifecycle = std::mem::replace(&mut *self.lifecycle(), next);
        // Joining the driver thread can block on disk I/O.
        let stopped = tokio::task::spawn_blocking(move || {
            if let Lifecycle::Running(raft, _) = lifecycle {
                raft.stop();
            }
        });
        let stopped = stopped.await;
        if let Err(error) = stopped {
            tracing::error!(%error, "control thread did not shut down cleanly");
        }
    }

    fn lifecycle(&self) -> MutexGuard<'_, Lifecycle> {
        self.lifecycle.lock()
    }

    /// Marks the member as failed. `is_permanent` means that a restart cannot fix the failure.
    fn fail(&self, reason: &str, is_permanent: bool) {
        *self.lifecycle() = self.log_failure(reason, is_permanent);
    }

    /// Restarts the failed member in the background. This recovers from a full disk without operator action, which
    /// matters most on a single node, where writes wait for the member after a device fails.
    fn schedule_restart(self: &Arc<Self>, runtime: &tokio::runtime::Handle) {
        if let Lifecycle::Failed(failure) = &*self.lifecycle() {
            runtime.spawn(restart_member(Arc::downgrade(self), Arc::clone(failure)));
        }
    }

    fn log_failure(&self, reason: &str, is_permanent: bool) -> Lifecycle {
        let directory = self.settings.directory.display();
        let rejoin = format!(
            "run `ashlar cluster remove` for this member on another node, delete {directory} here, \
             restart ashlard and rejoin"
        );
        let remedy = match is_permanent {
            true => {
                format!(
                    "if {directory} was copied from another node, delete the state directory here and format the \
                     copied devices; otherwise {rejoin}"
                )
            }
            false => format!(
                "check that the disk is healthy and has free space, then restart ashlard; if that does \
                 not help, {rejoin}"
            ),
        };
        failure(reason, &remedy)
    }

    /// Returns the Raft handle if the member is running.
    pub(crate) fn raft(&self) -> Result<Arc<RaftHandle>, MemberUnavailable> {
        match &*self.lifecycle() {
            Lifecycle::Running(raft, _) => Ok(Arc::clone(raft)),
            Lifecycle::Unjoined => Err(MemberUnavailable::Unjoined),
            Lifecycle::Failed(reason) => Err(MemberUnavailable::Failed(Arc::clone(reason))),
            Lifecycle::Stopping => Err(MemberUnavailable::Stopping),
        }
    }

    /// Returns the identity of the running member, if any.
    pub fn identity(&self) -> Option<Identity> {
        match &*self.lifecycle() {
            Lifecycle::Running(_, identity) => Some(*identity),
            Lifecycle::Unjoined | Lifecycle::Failed(_) | Lifecycle::Stopping => None,
        }
    }

    /// Returns whether the node belongs to no cluster, as opposed to having a failed or stopping member.
    pub fn is_unjoined(&self) -> bool {
        matches!(&*self.lifecycle(), Lifecycle::Unjoined)
    }

    /// Returns this node's advertised peer address.
    pub fn address(&self) -> &str {
        &self.settings.address
    }

    /// Loads or creates the member record. Fails if the node already belongs to a cluster.
    pub(crate) fn unjoined_record(&self) -> Result<MemberRecord, ControlPlaneError> {
        let directory = &self.settings.directory;
        recovery::check_not_interrupted(directory)?;
        let record = match MemberRecord::load(directory)? {
            Some(record) => record,
            None if directory.read_dir().is_ok_and(|mut entries| entries.next().is_some()) => {
                return Err(ControlPlaneError::OrphanedDatabases(directory.clone()));
            }
            None => MemberRecord::new(),
        };
        match &record.membership {
            Some(membership) => Err(ControlPlaneError::AlreadyInCluster(membership.identity.cluster)),
            None => Ok(record),
        }
    }

    /// Creates a cluster with this node as its only member.
    ///
    /// # Errors
    /// Fails if the node is already in a cluster or on a storage error.
    pub async fn bootstrap(self: &Arc<Self>) -> Result<(), ControlPlaneError> {
        let _guard = self.membership_lock.lock().await;
        let mut record = self.unjoined_record()?;
        let identity =
            Identity { cluster: Uuid::new_v4(), incarnation: 1, id: MemberId(1), disk: record.disk };
        record.membership = Some(ClusterMembership {
            identity,
            is_first_member: true,
            is_initialized: false,
            seed_peers: BTreeMap::new(),
        });
        record.save(&self.settings.directory)?;
        self.start_member(record).await
    }

    /// Joins a cluster and returns the new member ID. With `leave_current`, the node leaves its current cluster once
    /// the new one has accepted it.
    ///
    /// # Errors
    /// Fails if the node is already in a cluster, the member is unreachable or rejects the request, or storage fails.
    /// The call can be retried with the same token.
    pub async fn join(
        self: &Arc<Self>,
        token: &str,
        leave_current: bool,
    ) -> Result<MemberId, ControlPlaneError> {
        let _guard = self.membership_lock.lock().await;
        // An unreadable membership is abandoned too.
        let previous_disk = self.unjoined_record().err().filter(|_| leave_current).map(|_| {
            let known = MemberRecord::load(&self.settings.directory).ok().flatten();
            known.map_or(DiskId(Uuid::nil()), |known| known.disk)
        });
        let parts = token.trim().split_once('/').filter(|(address, secret)| {
            let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
            port.is_some() && !secret.is_empty()
        });
        let (address, secret) = parts.ok_or(ControlPlaneError::InvalidToken)?;
        let mut record = match previous_disk {
            Some(previous_disk) => MemberRecord::for_rejoin(previous_disk, &self.settings.address, secret),
            None => {
                let record = self.unjoined_record()?;
                // Persist the disk ID first, so that a retry after a lost response is recognized.
                record.save(&self.settings.directory)?;
                record
            }
        };
        let unreachable =
            |reason: String| ControlPlaneError::Unreachable { address: address.to_owned(), reason };
        let fingerprint = pki::ca_fingerprint_in(secret).ok_or(ControlPlaneError::InvalidToken)?;
        let channel =
            connect_to_join(address, fingerprint).await.map_err(|error| unreachable(root_cause(&*error)))?;
        // Until the node has left its current cluster, the control directory belongs to that one.
        let key_file = self.settings.directory.with_extension("key");
        let node_key = pki::join_key(&key_file, record.disk)?;
        let request = AddMemberRequest {
            public_key: PublicKey::of(&node_key)?.to_bytes(),
            secret: secret.to_owned(),
            disk: record.disk.to_string(),
            address: self.settings.address.clone(),
            node_name: self.settings.name.clone(),
            node_uid: self.settings.node.unwrap_or(record.disk.0).to_string(),
            feature_level: FeatureLevel::NEWEST.0,
        };
        let response = ClusterServiceClient::new(channel).add_member(request).await;
        let reason = response.as_ref().err().and_then(Reason::from_status);
        if reason == Some(Reason::MemberRemoved) && previous_disk.is_none() {
            // The disk ID is revoked, so the next attempt needs another.
            MemberRecord::new().save(&self.settings.directory)?;
        }
        let response = response.map_err(|status| match reason {
            // The peer does not speak the member protocol.
            None => {
                unreachable(format!("{}; check that this is a node's [cluster] address", status.message()))
            }
            Some(_) => ControlPlaneError::Rejected { address: address.to_owned(), status: Box::new(status) },
        })?;
        let response = response.into_inner();
        let membership = parse_membership(record.disk, &response)
            .ok_or_else(|| ControlPlaneError::InvalidResponse(address.to_owned()))?;
        let Identity { id, cluster, disk, .. } = membership.identity;
        let mut keyring = Keyring::new(cluster, disk, node_key);
        keyring.enroll(
            &response.ca_certificate,
            CaGeneration(response.ca_generation),
            response.certificate_chain,
        );
        if previous_disk.is_some() {
            self.archive_membership().await?;
            record.save(&self.settings.directory)?;
        }
        keyring.save(&self.settings.directory)?;
        record.membership = Some(membership);
        record.save(&self.settings.directory)?;
        std::fs::remove_file(key_file)?;
        self.start_member(record).await?;
        Ok(id)
    }

    /// Starts the member described by `record`, along with its background tasks.
    pub(crate) async fn start_member(
        self: &Arc<Self>,
        record: MemberRecord,
    ) -> Result<(), ControlPlaneError> {
        let settings = self.settings.clone();
        let counters = Arc::clone(&self.counters);
        let seed_peers =
            record.membership.iter().flat_map(|membership| membership.seed_peers.clone()).collect();
        let pki = Arc::clone(&self.pki);
        let opened =
            tokio::task::spawn_blocking(move || open_member(&settings, &pki, counters, record)).await;
        let member = opened.map_err(std::io::Error::other)??;
        // A node that has rejoined has a new key.
        self.channels.clear();
        let identity = member.identity();
        let Identity { cluster, id, disk, .. } = identity;
        let rollback_guard = RollbackGuard::new(&self.settings.directory, disk);
        if rollback_guard.recorded_index() > member.last_index() {
            return Err(rollback_error().into());
        }
        let plane = Arc::downgrade(self);
        let tasks = tokio::runtime::Handle::current();
        let on_exit = move |exit: ExitReason| {
            if let Some(plane) = plane.upgrade() {
                if matches!(exit, ExitReason::Removed) {
                    *plane.lifecycle() = failure(&exit.to_string(), REMOVED_REMEDY);
                    return;
                }
                let is_permanent = matches!(exit, ExitReason::Failed(FatalError::DataLoss(_)));
                plane.fail(&exit.to_string(), is_permanent);
                if matches!(exit, ExitReason::Failed(FatalError::Storage(_))) {
                    plane.schedule_restart(&tasks);
                }
            }
        };
        // Hold the lock until the member is registered, so that an immediate failure is not overwritten.
        let mut lifecycle = self.lifecycle();
        if matches!(*lifecycle, Lifecycle::Stopping) {
            return Err(FatalError::Halted.into());
        }
        let runtime = (tokio::runtime::Handle::current(), self.dialer.clone());
        let counters = Arc::clone(&self.counters);
        let reconcilers = Reconcilers::new(self.settings.rebuild_after, random_seed());
        let raft = Arc::new(RaftHandle::start(
            (member, reconcilers, self.address()),
            runtime,
            (seed_peers, rollback_guard, counters),
            on_exit,
        )?);
        let running = Arc::downgrade(&raft);
        *lifecycle = Lifecycle::Running(raft, identity);
        tokio::spawn(Arc::clone(self).probe_removals_if_due());
        tokio::spawn(address::run(Arc::downgrade(self), running.clone(), identity));
        tokio::spawn(peer_discovery::run(Arc::downgrade(self), running.clone()));
        pki::maintenance::spawn(&Arc::downgrade(self), &running, identity);
        tokio::spawn(clock::run(Arc::downgrade(self), running, identity));
        tracing::info!(%cluster, member = %id, "control plane member started");
        Ok(())
    }
}

/// Logs why the member has stopped, and returns the resulting lifecycle state.
fn failure(reason: &str, remedy: &str) -> Lifecycle {
    tracing::error!(reason, remedy, "control plane member failed");
    Lifecycle::Failed(format!("{reason}; {remedy}").into())
}

/// Returns a seed for generating IDs.
fn random_seed() -> u64 {
    let (high, low) = Uuid::new_v4().as_u64_pair();
    high ^ low
}

/// Retries starting the member for as long as `failure` is the reason that it is stopped.
async fn restart_member(plane: Weak<ControlPlane>, failure: Arc<str>) {
    let mut delay = RESTART_BACKOFF.0;
    loop {
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(RESTART_BACKOFF.1);
        let Some(plane) = plane.upgrade() else { return };
        let _guard = plane.membership_lock.lock().await;
        if !matches!(&*plane.lifecycle(), Lifecycle::Failed(current) if Arc::ptr_eq(current, &failure)) {
            return;
        }
        let outcome = match MemberRecord::load(&plane.settings.directory) {
            Ok(Some(record)) => plane.start_member(record).await,
            Ok(None) => return,
            Err(error) => Err(error.into()),
        };
        match outcome {
            Ok(()) => return,
            Err(error @ ControlPlaneError::Member(FatalError::DataLoss(_))) => {
                return plane.fail(&error.to_string(), true);
            }
            Err(error) => tracing::warn!(%error, ?delay, "failed to restart control plane member"),
        }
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
    let mut disk: DynStorage =
        Box::new(TimedStorage { disk: (settings.open)(&settings.directory)?, counters });
    if membership.is_initialized {
        if disk.load()?.header.is_none() {
            return Err(FatalError::DataLoss("the databases are empty").into());
        }
    } else if membership.is_first_member {
        let first_member = ControlMember { disk: identity.disk, address };
        bootstrap(&mut disk, identity, &[(identity.id, first_member)].into())?;
    }
    let (seed, _) = identity.disk.0.as_u64_pair();
    let request_timeout_ticks = REQUEST_TIMEOUT_TICKS;
    let raft_settings = ashlar_control::raft::Settings { seed, request_timeout_ticks, ..Default::default() };
    let member = Member::start(identity, disk, raft_settings)?;
    if !membership.is_initialized {
        // Record this before the member votes or acknowledges any entry.
        membership.is_initialized = true;
        record.save(&settings.directory)?;
    }
    Ok(member)
}

/// Parses the membership from a join response.
fn parse_membership(disk: DiskId, response: &AddMemberResponse) -> Option<ClusterMembership> {
    let AddMemberResponse { cluster, incarnation, member_id, members, certificate_chain, .. } = response;
    if certificate_chain.is_empty() {
        return None;
    }
    let identity = Identity {
        cluster: Uuid::parse_str(cluster).ok()?,
        incarnation: *incarnation,
        id: Some(MemberId(*member_id)).filter(|id| id.0 > 0)?,
        disk,
    };
    let others = members.iter().map(|member| (MemberId(member.id), member.address.clone()));
    let others = others.filter(|(id, _)| *id != identity.id).collect();
    Some(ClusterMembership { identity, is_first_member: false, is_initialized: false, seed_peers: others })
}
