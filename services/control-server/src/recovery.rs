//! A control plane goes on although its quorum was lost, or all of it (CONTROL C13): from what one member has, or from
//! a backup. Either way it has a new incarnation, so that members of before are strangers to it, and asks its nodes
//! what they know better (PROTOCOL R10).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use ashlar_control::backup::Backup;
use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::member::{Identity, Salvage, StorageFailure, found_with, salvage};
use ashlar_control::state::{ClusterChange, ControlMember, State};
use tonic::Status;

use crate::clock::now_ms;
use crate::dial::Dialer;
use crate::leader::refusal;
use crate::living;
use crate::plane::{ControlPlane, Disk, PlaneError};
use crate::record::{Place, Record};
use crate::trust::Trust;

/// Opens the two databases in a folder.
pub type Open = fn(&Path) -> Result<Disk, StorageFailure>;

/// Founds a cluster that goes on from a state, on a blank disk.
fn found_anew(
    (folder, open): (&Path, Open),
    (disk, address): (DiskId, &str),
    (mut state, former): (State, u64),
    change: ClusterChange,
) -> Result<Record, PlaneError> {
    let id = MemberId(state.last_member.0 + 1);
    // Of two recoveries from the same state neither may take the other's members for its own.
    let incarnation = former.saturating_add(1).max(now_ms() / 1000);
    let identity = Identity { cluster: state.cluster, incarnation, id, disk };
    state.begin_again(former, (id, ControlMember { disk, address: address.to_owned() }), change);
    found_with(&mut open(folder)?, identity, &state)?;
    let record = Record {
        disk,
        place: Some(Place { identity, is_founder: true, is_begun: true, others: BTreeMap::new() }),
    };
    record.save(folder)?;
    Ok(record)
}

/// Where a folder goes that is not used any more, and may be needed after all.
fn aside(folder: &Path) -> PathBuf {
    folder.with_extension(format!("before-{}", now_ms() / 1000))
}

/// Renames a folder, durably.
fn put(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    to.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// What takes a folder's place as soon as it has everything.
fn successor(folder: &Path) -> PathBuf {
    folder.with_extension("new")
}

/// No recovery was cut short between taking the folder away and putting the new one in its place.
pub(crate) fn check_whole(folder: &Path) -> Result<(), PlaneError> {
    // A record is written when all else is there.
    match Record::load(folder)?.is_none() && Record::load(&successor(folder))?.is_some() {
        true => Err(PlaneError::CutShort(folder.to_owned())),
        false => Ok(()),
    }
}

/// Where the folder went that was put aside last.
fn last_aside(folder: &Path) -> io::Result<PathBuf> {
    let begin = folder.with_extension("before-");
    let all = fs::read_dir(folder.parent().unwrap_or(folder))?;
    let all = all.filter_map(|entry| Some(entry.ok()?.path()));
    let is_aside = |path: &PathBuf| {
        path.as_os_str().as_encoded_bytes().starts_with(begin.as_os_str().as_encoded_bytes())
    };
    Ok(all.filter(is_aside).max().unwrap_or_default())
}

/// What the member in a folder has. Its node must not run.
///
/// # Errors
/// It cannot be read, or has lost data.
pub fn look(folder: &Path, open: Open) -> Result<Salvage, PlaneError> {
    check_whole(folder)?;
    if Record::load(folder)?.is_none() {
        return Err(PlaneError::NoMember(folder.to_owned()));
    }
    Ok(salvage(&mut open(folder)?)?)
}

/// Lets the member in a folder found its cluster anew, alone. Its node must not run; where it is reached it says itself
/// when it does. Returns the folder that has everything as it was. Cut short at any moment, it is ended by doing it
/// again.
///
/// # Errors
/// It cannot be read, or has lost data, it is the only one, or the disk fails.
pub fn recover(folder: &Path, open: Open, address: &str) -> Result<PathBuf, PlaneError> {
    let new = successor(folder);
    if let Err(PlaneError::CutShort(_)) = check_whole(folder) {
        put(&new, folder)?;
        return Ok(last_aside(folder)?);
    }
    let Salvage { identity, state, .. } = look(folder, open)?;
    if state.members.len() == 1 && state.members.contains_key(&identity.id) {
        return Err(PlaneError::Alone(identity.id));
    }
    if new.exists() {
        // An attempt that was cut short before it changed anything.
        fs::remove_dir_all(&new)?;
    }
    let old = aside(folder);
    let Record { disk, .. } = Record::new();
    let from = (state, identity.incarnation);
    found_anew((&new, open), (disk, address), from, ClusterChange::Recovered)?;
    put(folder, &old)?;
    put(&new, folder)?;
    Ok(old)
}

/// The control plane of a member that was looked at does not live without it, as far as others can be reached.
///
/// # Errors
/// It does: somebody leads it.
pub async fn check_lost(salvage: &Salvage) -> Result<(), PlaneError> {
    let Salvage { identity, state, .. } = salvage;
    let trust = Trust::known(identity.cluster, state.authority());
    let dialer = Dialer::member(Arc::new(trust));
    living::led(&dialer, *identity, living::others(*identity, state))
        .await
        .map_or(Ok(()), |by| Err(PlaneError::Lives(by)))
}

impl ControlPlane {
    /// The cluster that this node is in is lost, as far as other members can be reached.
    ///
    /// # Errors
    /// It is not: somebody leads it.
    pub async fn check_former(&self) -> Result<(), PlaneError> {
        let known = match self.seat() {
            Ok(seat) => seat
                .look(|member| (member.identity(), living::others(member.identity(), member.state())))
                .await
                .ok(),
            Err(_) => None,
        };
        let remembered = || {
            let place = Record::load(&self.settings.folder).ok()??.place?;
            Some((place.identity, place.others.into_values().collect()))
        };
        let Some((own, others)) = known.or_else(remembered) else { return Ok(()) };
        living::led(&self.dialer, own, others).await.map_or(Ok(()), |by| Err(PlaneError::Lives(by)))
    }

    /// The cluster of a backup is lost, as far as its members can be reached.
    ///
    /// # Errors
    /// It is not: somebody leads it.
    pub async fn check_backup(&self, backup: &Backup) -> Result<(), PlaneError> {
        let Backup { incarnation, state } = backup;
        let (cluster, incarnation) = (state.cluster, *incarnation);
        let trust = Arc::new(Trust::known(cluster, state.authority()));
        let dialer = Dialer::member(trust);
        // In the name of a member: strangers are told nothing.
        let Some((id, member)) = state.members.iter().next() else { return Ok(()) };
        let own = Identity { cluster, incarnation, id: *id, disk: member.disk };
        let all = state.members.values().map(|member| member.address.clone()).collect();
        living::led(&dialer, own, all).await.map_or(Ok(()), |by| Err(PlaneError::Lives(by)))
    }

    /// Everything that was decided, for [`ControlPlane::restore`].
    ///
    /// # Errors
    /// The node is in no cluster, or no quorum answers.
    pub async fn back_up(&self) -> Result<Vec<u8>, Status> {
        let seat = self.member()?;
        let seen = seat.read(|member| {
            let (incarnation, state) = (member.identity().incarnation, member.state().clone());
            Backup { incarnation, state }
        });
        seen.await.map_err(refusal)?.encode().map_err(|error| Status::internal(error.to_string()))
    }

    /// Founds the cluster of a backup anew, with this node as its only member.
    ///
    /// # Errors
    /// The node is in a cluster, or its disk fails.
    pub async fn restore(self: &Arc<Self>, backup: Backup) -> Result<(), PlaneError> {
        let _changing = self.changing.lock().await;
        let record = self.outside()?;
        let settings = self.settings.clone();
        let founded = tokio::task::spawn_blocking(move || {
            let Backup { incarnation, state } = backup;
            let own = (record.disk, settings.address.as_str());
            found_anew((&settings.folder, settings.open), own, (state, incarnation), ClusterChange::Restored)
        });
        let record = founded.await.map_err(io::Error::other)??;
        self.begin(record).await
    }

    /// Gives up the node's membership, also if nobody is left who could remove it. Its folder is put aside, and volumes
    /// are served on.
    ///
    /// # Errors
    /// The folder cannot be renamed.
    pub async fn leave_former(&self) -> Result<(), PlaneError> {
        let _changing = self.changing.lock().await;
        self.put_aside().await
    }

    /// The same, by whoever changes the node's part in a cluster.
    pub(crate) async fn put_aside(&self) -> Result<(), PlaneError> {
        self.leave_member().await;
        self.trust.forget();
        let folder = &self.settings.folder;
        // The latter if a recovery was cut short.
        let former = [folder.clone(), successor(folder)].into_iter().find(|former| former.exists());
        if let Some(former) = former {
            let old = aside(folder);
            put(&former, &old)?;
            tracing::warn!(kept = %old.display(), "this node has given up its membership");
        }
        Ok(())
    }
}
