//! Updates the in-sync sets during a takeover (PROTOCOL R3). `ashlar-control` computes the changes; this module
//! proposes them.

use std::collections::BTreeMap;

use ashlar_control::apply::{Outcome, Rejection};
use ashlar_control::command::{Command, ITEMS_MAX, InSyncChange};
use ashlar_control::ids::VolumeId;
use ashlar_control::state::{State, Volume};
use ashlar_control::takeover::{self, ReachedReplicas};
use ashlar_replication::InSyncSet;
use futures_util::future::join_all;
use uuid::Uuid;

use super::in_sync_set::in_sync_set_of;
use super::lifecycle::{ClusterVolumeError, ClusterVolumes, volume_error};
use super::per_core;
use super::volume_records::qualified_revision;

/// The in-sync set of each segment.
type InSyncSets = BTreeMap<u32, InSyncSet>;

/// The in-sync sets with which a volume's shards are opened.
pub(super) struct InitialMembership {
    pub(super) sets: InSyncSets,
    /// Whether every member is already recorded with its current instance.
    is_confirmed: bool,
}

/// Returns the volume if its primary epoch is still `epoch`.
fn volume_at_epoch(state: &State, id: VolumeId, epoch: u32) -> Result<&Volume, ClusterVolumeError> {
    let volume = state.volumes.get(&id).ok_or_else(|| volume_error("the volume was deleted"))?;
    match volume.primary_epoch == epoch {
        true => Ok(volume),
        false => Err(volume_error("another primary was promoted")),
    }
}

fn sets(volume: &Volume) -> InSyncSets {
    (0..).zip(&volume.segments).map(|(index, segment)| (index, in_sync_set_of(segment))).collect()
}

impl ClusterVolumes {
    /// Removes unreachable and untrusted replicas from the in-sync sets before the shards are opened.
    pub(super) async fn begin_takeover(
        &self,
        id: Uuid,
        epoch: u32,
        reached: &ReachedReplicas,
    ) -> Result<InitialMembership, ClusterVolumeError> {
        let (volume, instances) = (VolumeId(id), reached.clone());
        let changes = self.read(move |state| {
            takeover::begin(state, volume, volume_at_epoch(state, volume, epoch)?, &instances)
                .map_err(volume_error)
        });
        if let Some(rejection) = self.propose_changes(changes.await?).await? {
            return Err(volume_error(rejection));
        }
        let (changes, sets) = self.pending_confirmations(id, epoch, reached).await?;
        Ok(InitialMembership { sets, is_confirmed: changes.is_empty() })
    }

    /// Returns the changes needed to record each member's current instance, and the current in-sync sets. Persists the
    /// volume record first, as for every later change (PROTOCOL R10).
    async fn pending_confirmations(
        &self,
        id: Uuid,
        epoch: u32,
        reached: &ReachedReplicas,
    ) -> Result<(Vec<InSyncChange>, InSyncSets), ClusterVolumeError> {
        let id = VolumeId(id);
        let current =
            self.read(move |state| Ok((volume_at_epoch(state, id, epoch)?.clone(), state.revision)));
        let (volume, revision) = current.await?;
        let result = (takeover::confirm(id, &volume, reached), sets(&volume));
        self.save_records(qualified_revision(&self.plane, revision), [(id, volume)].into()).await?;
        Ok(result)
    }

    /// Records each member's current instance and admits host I/O. Called once all cores have opened the volume.
    pub(super) async fn finish_takeover(
        &self,
        id: Uuid,
        epoch: u32,
        reached: &ReachedReplicas,
        initial: InitialMembership,
    ) -> Result<(), ClusterVolumeError> {
        let InitialMembership { mut sets, mut is_confirmed } = initial;
        while !is_confirmed {
            let (changes, current) = self.pending_confirmations(id, epoch, reached).await?;
            (sets, is_confirmed) = (current, changes.is_empty());
            match self.propose_changes(changes).await? {
                // A stale epoch means that a member was removed concurrently, so retry.
                None | Some(Rejection::StaleEpoch { .. }) => {}
                Some(rejection) => return Err(volume_error(rejection)),
            }
        }
        let admitting = self.engine.cores.ids().map(|core| {
            let sets = sets.clone();
            self.engine.cores.run_on(core, move || async move { per_core::admit_io(id, sets) })
        });
        join_all(admitting.collect::<Vec<_>>())
            .await
            .into_iter()
            .try_for_each(|done| done.map_err(volume_error))
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> Result<T, ClusterVolumeError> + Send + 'static,
    ) -> Result<T, ClusterVolumeError> {
        self.plane.read(read).await.map_err(|status| volume_error(status.message()))?
    }

    /// Proposes membership changes in batches. Returns the first rejection, if any.
    async fn propose_changes(
        &self,
        changes: Vec<InSyncChange>,
    ) -> Result<Option<Rejection>, ClusterVolumeError> {
        for changes in changes.chunks(ITEMS_MAX) {
            let command =
                Command::ChangeInSyncSets { primary: self.as_primary()?, changes: changes.to_vec() };
            let outcome =
                self.plane.propose(command).await.map_err(|status| volume_error(status.message()))?;
            let Outcome::Items(items) = outcome.map_err(volume_error)? else { continue };
            if let Some(rejection) = items.into_iter().find_map(Result::err) {
                return Ok(Some(rejection));
            }
        }
        Ok(None)
    }
}
