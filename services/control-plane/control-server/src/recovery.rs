//! Disaster recovery from a surviving member or from a backup (CONTROL C13).
//!
//! Both start a new incarnation, which shuts out the old members, and then adopt newer volume state from the nodes
//! (PROTOCOL R10).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_control::backup::Backup;
use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::raft::{Identity, SalvagedState, StorageFailure, bootstrap_from_state, salvage};
use ashlar_control::state::{ClusterChange, ControlMember, State};
use tonic::Status;

use crate::clock::now_ms;
use crate::dialer::{Dialer, presents_certificate};
use crate::leader::raft_error_status;
use crate::member_record::{ClusterMembership, MemberRecord, StartTokens};
use crate::pki::{Keyring, Pki, PkiError, anonymous_config};
use crate::plane::{ControlPlane, ControlPlaneError, DynStorage};
use crate::split_brain;

/// Opens the log and state databases in a directory.
pub type OpenStorage = fn(&Path) -> Result<DynStorage, StorageFailure>;

/// Bootstraps a new incarnation of a cluster from `state` on blank storage.
///
/// It takes over the CA keys in `old_directory`, if there are any. They let clients follow the rotation that comes
/// next (CONTROL C27).
fn bootstrap_incarnation(
    (directory, open): (&Path, OpenStorage),
    old_directory: Option<&Path>,
    (disk, address): (DiskId, &str),
    (mut state, previous): (State, u64),
    change: ClusterChange,
) -> Result<MemberRecord, ControlPlaneError> {
    let id = MemberId(state.last_member.0 + 1);
    // Use the time so that two recoveries from the same state get different incarnations.
    let incarnation = previous.saturating_add(1).max(now_ms() / 1000);
    let identity = Identity { cluster: state.cluster, incarnation, id, disk };
    state.reset_for_recovery(previous, (id, ControlMember { disk, address: address.to_owned() }), change);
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
            seed_peers: BTreeMap::new(),
        }),
    };
    record.save(directory)?;
    Ok(record)
}

/// Returns a timestamped path for keeping a replaced directory.
fn archive_path(directory: &Path) -> PathBuf {
    directory.with_extension(format!("before-{}", now_ms() / 1000))
}

/// Renames a directory and syncs its parent.
fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    to.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Returns the path at which a replacement directory is built.
fn staging_path(directory: &Path) -> PathBuf {
    directory.with_extension("new")
}

/// Fails if a recovery was interrupted between archiving the old directory and installing the new one.
pub(crate) fn check_not_interrupted(directory: &Path) -> Result<(), ControlPlaneError> {
    // The record is written last, so it marks a complete directory.
    match MemberRecord::load(directory)?.is_none() && MemberRecord::load(&staging_path(directory))?.is_some()
    {
        true => Err(ControlPlaneError::RecoveryInterrupted(directory.to_owned())),
        false => Ok(()),
    }
}

/// Returns the most recently archived directory.
fn latest_archive(directory: &Path) -> io::Result<PathBuf> {
    let prefix = directory.with_extension("before-");
    let all = fs::read_dir(directory.parent().unwrap_or(directory))?;
    let all = all.filter_map(|entry| Some(entry.ok()?.path()));
    let is_archive = |path: &PathBuf| {
        path.as_os_str().as_encoded_bytes().starts_with(prefix.as_os_str().as_encoded_bytes())
    };
    Ok(all.filter(is_archive).max().unwrap_or_default())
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
    let MemberRecord { disk, .. } = MemberRecord::new();
    let from = (state, identity.incarnation);
    bootstrap_incarnation((&new, open), Some(directory), (disk, address), from, ClusterChange::Recovered)?;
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
    let dialer = Dialer::Member(Arc::new(Pki::from_keyring(keyring)?));
    split_brain::find_active_member(&dialer, *identity, split_brain::peer_addresses(*identity, state))
        .await
        .map_or(Ok(()), |address| Err(ControlPlaneError::StillRunning(address)))
}

/// Checks that no member in `state` has a leader, without any key of their cluster.
async fn check_no_leader(state: &State) -> Result<(), ControlPlaneError> {
    let dialer = Dialer::Anonymous(Arc::new(anonymous_config(state).map_err(PkiError::from)?));
    let all = state.members.values().map(|member| member.address.clone()).collect();
    let led = split_brain::find_member_with_leader(&dialer, all).await;
    led.map_or(Ok(()), |address| Err(ControlPlaneError::StillRunning(address)))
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
            Some((membership.identity, membership.seed_peers.into_values().collect()))
        };
        let Some((local, others)) = known.or_else(from_record) else { return Ok(()) };
        split_brain::find_active_member(&self.dialer, local, others)
            .await
            .map_or(Ok(()), |address| Err(ControlPlaneError::StillRunning(address)))
    }

    /// Checks that the backup's cluster is not still running.
    ///
    /// # Errors
    /// Fails if a reachable member shows that it is.
    pub async fn check_backup_cluster_down(&self, backup: &Backup) -> Result<(), ControlPlaneError> {
        let state = &backup.state;
        if state.ca().is_none() {
            // A roster from the devices has no CA with which to authenticate the members.
            let addresses = state.members.values().map(|member| member.address.clone());
            for address in addresses.collect::<Vec<_>>() {
                if address != self.settings.address && presents_certificate(&address).await {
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
        backup.await.map_err(raft_error_status)?.encode().map_err(|error| Status::internal(error.to_string()))
    }

    /// Restores a cluster from a backup, with this node as its only member.
    ///
    /// # Errors
    /// Fails if the node is already in a cluster or on a storage error.
    pub async fn restore(self: &Arc<Self>, backup: Backup) -> Result<(), ControlPlaneError> {
        let _guard = self.membership_lock.lock().await;
        let record = self.unjoined_record()?;
        let settings = self.settings.clone();
        let result = tokio::task::spawn_blocking(move || {
            let Backup { incarnation, state } = backup;
            let local = (record.disk, settings.address.as_str());
            let archive = latest_archive(&settings.directory).ok().filter(|archive| archive.exists());
            bootstrap_incarnation(
                (&settings.directory, settings.open),
                archive.as_deref(),
                local,
                (state, incarnation),
                ClusterChange::Restored,
            )
        });
        let record = result.await.map_err(io::Error::other)??;
        self.start_member(record).await
    }

    /// Leaves the current cluster without contacting it and archives the control directory. Volumes keep serving I/O.
    ///
    /// # Errors
    /// Fails if the directory cannot be renamed.
    pub async fn leave_current(&self) -> Result<(), ControlPlaneError> {
        let _guard = self.membership_lock.lock().await;
        self.archive_membership().await
    }

    /// Like [`Self::leave_current`], for callers that hold the membership lock.
    pub(crate) async fn archive_membership(&self) -> Result<(), ControlPlaneError> {
        self.stop_for_leave().await;
        self.pki.close();
        let directory = &self.settings.directory;
        // After an interrupted recovery, only the staging directory exists.
        let previous =
            [directory.clone(), staging_path(directory)].into_iter().find(|previous| previous.exists());
        if let Some(previous) = previous {
            let old = archive_path(directory);
            rename_durably(&previous, &old)?;
            tracing::warn!(archive = %old.display(), "left the cluster");
        }
        Ok(())
    }
}
