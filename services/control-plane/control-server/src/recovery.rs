//! Disaster recovery from a surviving member or from a backup (CONTROL C13).
//!
//! Both start a new incarnation, which shuts out the old members, and then adopt newer volume state from the nodes
//! (PROTOCOL R10).

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_control::cluster::ControlMember;
use ashlar_control::ids::MemberId;
use ashlar_control::pki;
use ashlar_control::raft::{Identity, SalvagedState, bootstrap_from_state, salvage};
use ashlar_control::recovery::{self, Backup};
use ashlar_control::state::{ClusterChange, State};
use tonic::Status;

use crate::clock::now_ms;
use crate::control_directory::{
    archive_path, check_not_interrupted, latest_archive, rename_durably, staging_path,
};
use crate::dialer::{Dialer, presents_certificate};
use crate::error::ControlPlaneError;
use crate::leader::raft_error_status;
use crate::member_record::{ClusterMembership, MemberRecord, StartTokens};
use crate::pki::{Keyring, Pki, PkiError, anonymous_config};
use crate::plane::ControlPlane;
use crate::runtimes::FailoverRuntime;
use crate::storage::OpenStorage;
use crate::{identity_files, split_brain};

/// What a new incarnation of a cluster starts from.
struct Predecessor<'a> {
    state: State,
    incarnation: u64,
    /// A control directory whose CA keys are taken over. They let clients follow the rotation that comes next
    /// (CONTROL C26).
    directory: Option<&'a Path>,
}

/// Bootstraps a new incarnation of a cluster on blank storage, with `member` as its only member.
fn bootstrap_incarnation(
    directory: &Path,
    open: OpenStorage,
    predecessor: Predecessor<'_>,
    member: ControlMember,
    change: ClusterChange,
) -> Result<MemberRecord, ControlPlaneError> {
    let Predecessor { mut state, incarnation: previous, directory: old_directory } = predecessor;
    let disk = member.disk;
    let id = MemberId(state.last_member.0 + 1);
    // Use the time so that two recoveries from the same state get different incarnations.
    let incarnation = previous.saturating_add(1).max(now_ms() / 1000);
    let identity = Identity { cluster: state.cluster, incarnation, id, disk };
    recovery::reset_for_recovery(&mut state, previous, id, member, change);
    bootstrap_from_state(&mut open(directory)?, identity, &state)?;
    let mut keyring = Keyring::generate(state.cluster, disk)?;
    if let Some(old_directory) = old_directory {
        keyring.inherit_ca_keys(old_directory);
    }
    keyring.save(directory)?;
    let record = MemberRecord {
        disk,
        start_tokens: StartTokens::default(),
        membership: Some(ClusterMembership {
            identity,
            is_first_member: true,
            is_initialized: true,
            addresses: BTreeMap::new(),
        }),
    };
    record.save(directory)?;
    Ok(record)
}

/// Reads the state of the member in `directory`. The node must be stopped.
///
/// # Errors
/// Fails if the member is missing, unreadable or has lost data.
pub fn inspect(directory: &Path, open: OpenStorage) -> Result<SalvagedState, ControlPlaneError> {
    check_not_interrupted(directory)?;
    if MemberRecord::load(directory)?.is_none() {
        return Err(ControlPlaneError::NoMember(directory.to_owned()));
    }
    Ok(salvage(&mut open(directory)?)?)
}

/// Turns the stopped member in `directory` into a single-member cluster and returns the path of the archived original.
///
/// The member corrects its address when it starts. An interrupted recovery is completed by running it again.
///
/// # Errors
/// Fails if the member is unreadable, has lost data or is already the only member, or on an I/O error.
pub fn recover(directory: &Path, open: OpenStorage, address: &str) -> Result<PathBuf, ControlPlaneError> {
    let new = staging_path(directory);
    if let Err(ControlPlaneError::RecoveryInterrupted(_)) = check_not_interrupted(directory) {
        rename_durably(&new, directory)?;
        return Ok(latest_archive(directory)?);
    }
    let SalvagedState { identity, state, .. } = inspect(directory, open)?;
    if state.members.len() == 1 && state.members.contains_key(&identity.id) {
        return Err(ControlPlaneError::SoleMember(identity.id));
    }
    if new.exists() {
        // Remove the remains of an attempt that was interrupted before the renames.
        fs::remove_dir_all(&new)?;
    }
    let old = archive_path(directory);
    let member = ControlMember::new(MemberRecord::new().disk, address.to_owned());
    let predecessor = Predecessor { state, incarnation: identity.incarnation, directory: Some(directory) };
    bootstrap_incarnation(&new, open, predecessor, member, ClusterChange::Recovered)?;
    identity_files::remove_copies(directory)?;
    rename_durably(directory, &old)?;
    rename_durably(&new, directory)?;
    Ok(old)
}

/// Checks that the cluster of the member that was salvaged from `directory` is not still running.
///
/// # Errors
/// Fails if a reachable member shows that it is.
pub async fn check_cluster_down(directory: &Path, salvage: &SalvagedState) -> Result<(), ControlPlaneError> {
    let SalvagedState { identity, state, .. } = salvage;
    let Ok(Some(keyring)) = Keyring::load(directory) else { return check_no_leader(state).await };
    let dialer = Dialer::Member(Arc::new(Pki::from_keyring(keyring)?), FailoverRuntime::current());
    let others = split_brain::peer_addresses(*identity, state);
    match split_brain::find_active_member(&dialer, *identity, others).await {
        Some(address) => Err(ControlPlaneError::StillRunning(address)),
        None => Ok(()),
    }
}

/// Checks that no member in `state` has a leader, without any key of their cluster.
async fn check_no_leader(state: &State) -> Result<(), ControlPlaneError> {
    let dialer = Dialer::Anonymous(Arc::new(anonymous_config(state).map_err(PkiError::from)?));
    let all = state.members.values().flat_map(|member| member.addresses().cloned()).collect();
    match split_brain::find_member_with_leader(&dialer, all).await {
        Some(address) => Err(ControlPlaneError::StillRunning(address)),
        None => Ok(()),
    }
}

impl ControlPlane {
    /// Checks that this node's current cluster is not still running.
    ///
    /// # Errors
    /// Fails if a reachable member shows that it is.
    pub async fn check_current_cluster_down(&self) -> Result<(), ControlPlaneError> {
        let known = match self.raft() {
            Ok(raft) => raft
                .read_local(|member| {
                    (member.identity(), split_brain::peer_addresses(member.identity(), member.state()))
                })
                .await
                .ok(),
            Err(_) => None,
        };
        let from_record = || {
            let membership = MemberRecord::load(&self.settings.directory).ok()??.membership?;
            Some((membership.identity, membership.peer_addresses()))
        };
        let Some((local, others)) = known.or_else(from_record) else { return Ok(()) };
        match split_brain::find_active_member(&self.dialer, local, others).await {
            Some(address) => Err(ControlPlaneError::StillRunning(address)),
            None => Ok(()),
        }
    }

    /// Checks that the backup's cluster is not still running.
    ///
    /// # Errors
    /// Fails if a reachable member shows that it is.
    pub async fn check_backup_cluster_down(&self, backup: &Backup) -> Result<(), ControlPlaneError> {
        let state = &backup.state;
        if pki::current_ca(state).is_none() {
            // A roster from the devices has no CA with which to authenticate the members.
            let addresses =
                Vec::from_iter(state.members.values().flat_map(ControlMember::addresses).cloned());
            for address in addresses {
                if address != self.address() && presents_certificate(&address).await {
                    return Err(ControlPlaneError::StillRunning(address));
                }
            }
            return Ok(());
        }
        check_no_leader(state).await
    }

    /// Creates a backup for [`ControlPlane::restore`].
    ///
    /// # Errors
    /// Fails if the node is not in a cluster or there is no quorum.
    pub async fn back_up(&self) -> Result<Vec<u8>, Status> {
        let raft = self.member()?;
        let backup = raft.read(|member| {
            let incarnation = member.identity().incarnation;
            let state = member.state().clone();
            Backup { incarnation, state }
        });
        let backup = backup.await.map_err(raft_error_status)?;
        backup.encode().map_err(|error| Status::internal(error.to_string()))
    }

    /// Restores a cluster from a backup, with this node as its only member.
    ///
    /// # Errors
    /// Fails if the node is already in a cluster or on a storage error.
    pub async fn restore(self: &Arc<Self>, backup: Backup) -> Result<(), ControlPlaneError> {
        let _guard = self.membership_lock.lock().await;
        let record = self.unjoined_record()?;
        let settings = self.settings.clone();
        let address = self.address();
        let result = tokio::task::spawn_blocking(move || {
            let Backup { incarnation, state } = backup;
            let member = ControlMember::new(record.disk, address);
            let archive = latest_archive(&settings.directory).ok().filter(|archive| archive.exists());
            let predecessor = Predecessor { state, incarnation, directory: archive.as_deref() };
            bootstrap_incarnation(
                &settings.directory,
                settings.open,
                predecessor,
                member,
                ClusterChange::Restored,
            )
        });
        let record = result.await.map_err(io::Error::other)??;
        self.start_member(record).await
    }
}
