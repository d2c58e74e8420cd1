//! Local copies of the control plane's volume records. A control plane restored from a backup collects them to recover
//! changes made after the backup (PROTOCOL R10, CONTROL C13).

use std::collections::BTreeSet;

use ashlar_control::Command;
use ashlar_control::cluster::ClusterCommand;
use ashlar_control::ids::{DeviceId, VolumeId};
use ashlar_control::recovery::{self, RecoveryCommand, Revision, VolumeReport};
use ashlar_control::revision::StateRevision;
use ashlar_control::volumes::Volume;
use ashlar_io::{Bug, PrimaryEpoch, SegmentIndex};
use ashlar_replication::remote::Identity;
use ashlar_volume::BackupCoverage;
use ashlar_volume::state::{State as NodeState, VolumeRecord};
use uuid::Uuid;

use crate::environment::{ControlError, Environment, VersionedState};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::roster::stored_roster;

/// Approximate number of segments and snapshots per report command. Each takes a few hundred bytes.
const SEGMENTS_PER_BATCH: usize = 4096;

/// Added to the epochs of a state restored from the devices. That backup is written asynchronously, so the data
/// may have versions from later epochs, which must not be reused (PROTOCOL R1).
const RESTORED_EPOCH_MARGIN: u32 = 1024;

/// Gives the data cores their identity in `cluster`, and sets aside the volumes of other clusters. Must be called
/// before any volume of `cluster` is recorded.
pub(crate) async fn enter_cluster<E: Environment>(
    node: &LocalNode<E>,
    cluster: Uuid,
) -> Result<(), AgentError> {
    let identity = Identity { cluster, node: node.id(), instance: node.instance() };
    let metadata = node.engine().metadata().clone();
    node.engine().on_all_cores(move |core| async move { core.set_identity(identity, metadata) }).await?;
    if node.engine().state()?.cluster != Some(cluster) {
        node.engine().metadata().update(move |state| state.set_cluster(cluster)).await?;
        let volumes = node.engine().state()?.foreign_volumes.len();
        if volumes > 0 {
            tracing::warn!(
                volumes,
                "node has replicas from another cluster; they keep using space until the node rejoins that cluster"
            );
        }
    }
    Ok(())
}

fn is_newer(local: &NodeState, id: VolumeId, new: &VolumeRecord) -> bool {
    local.volume_records.get(&id).is_none_or(|old| old.as_of < new.as_of && old.spec != new.spec)
}

/// Makes a record from an outdated backup of the node state safe to recover from (SNAPSHOTS F8).
pub fn amend_outdated_record(record: &mut VolumeRecord) {
    // A record that cannot be decoded is not reported either.
    let Ok(mut volume) = serde_json::from_str::<Volume>(&record.spec) else { return };
    recovery::distrust_history(&mut volume);
    record.spec = serde_json::to_string(&volume).expect("a decoded record can be encoded").into();
    // Another node's record of the same age wins, and the control plane's replaces this one.
    record.as_of.1 = record.as_of.1.saturating_sub(1);
}

fn report(local: &NodeState, id: VolumeId) -> Result<VolumeReport, AgentError> {
    let decode = |&VolumeRecord { as_of: (incarnation, revision), ref spec }| {
        let as_of = Revision { incarnation, revision: StateRevision(revision) };
        serde_json::from_str(spec).map(|volume| recovery::VolumeRecord { as_of, volume })
    };
    // A replica that never had a device has no data.
    let segments = local.replicas.get(&id).into_iter().flatten();
    let stored = segments.flatten().filter(|replica| !replica.devices.is_empty());
    let record = local.volume_records.get(&id).map(decode).transpose()?;
    let mut epoch = local.takeovers.get(&id).map_or(PrimaryEpoch::ZERO, |takeover| takeover.epoch);
    if local.is_restored {
        let recorded = record.as_ref().map_or(PrimaryEpoch::ZERO, |record| record.volume.primary_epoch);
        epoch = PrimaryEpoch(epoch.max(recorded).0.saturating_add(RESTORED_EPOCH_MARGIN));
    }
    Ok(VolumeReport {
        volume: id,
        epoch,
        fence: local
            .takeovers
            .get(&id)
            .map(|takeover| recovery::Fence { epoch: takeover.epoch, node: takeover.node }),
        record,
        stored_replicas: stored.map(|replica| (replica.id, replica.pool)).collect(),
    })
}

/// Durably stores the records of `volumes` and of their ancestors (CONTROL C37), if they are newer than the local
/// ones. Fails if the control plane has been restored since the state was read: the node's recovery report may lack
/// the records, so the caller must not act on them (PROTOCOL R10).
pub(crate) async fn save_records<E: Environment>(
    node: &LocalNode<E>,
    VersionedState { revision, state }: &VersionedState,
    volumes: impl IntoIterator<Item = VolumeId>,
) -> Result<(), AgentError> {
    let local = node.engine().state()?;
    let as_of = (revision.incarnation, revision.revision.0);
    let ancestors =
        |id| state.volumes.get(&id).into_iter().flat_map(Volume::ancestors).map(|item| item.volume);
    let ids = BTreeSet::from_iter(volumes.into_iter().flat_map(|id| ancestors(id).chain([id])));
    let mut records = Vec::new();
    for (id, volume) in ids.iter().filter_map(|id| Some((id, state.volumes.get(id)?))) {
        let record = VolumeRecord { as_of, spec: serde_json::to_string(volume)?.into() };
        if is_newer(&local, *id, &record) {
            records.push((*id, record));
        }
    }
    if !records.is_empty() {
        // If this node is an image, only the old records tell how old it is, also after a restart (PROTOCOL R40).
        node.wait_for_first_admission().await?;
        let store = move |local: &mut NodeState| {
            // Check again, since a concurrent update may have stored a newer record.
            records.retain(|(id, record)| is_newer(local, *id, record));
            local.volume_records.extend(records);
        };
        node.engine().metadata().update(store).await?;
    }
    Ok(check_incarnation(node, revision.incarnation)?)
}

/// Fails if the local control plane member belongs to another incarnation than `incarnation`.
pub(crate) fn check_incarnation<E: Environment>(
    node: &LocalNode<E>,
    incarnation: u64,
) -> Result<(), ControlError> {
    let is_restored = node.env().identity().is_some_and(|identity| identity.incarnation != incarnation);
    if is_restored && !node.bug(Bug::IgnoreRestoreDuringChange) {
        return Err(ControlError::Unavailable("the control plane has just been restored".to_owned()));
    }
    Ok(())
}

/// Implements [`crate::Agent::back_up_record`].
pub(crate) async fn back_up_record<E: Environment>(
    node: &LocalNode<E>,
    id: VolumeId,
) -> Result<(), AgentError> {
    save_records(node, &node.env().read().await?, [id]).await?;
    node.engine().backups().wait_for_backup().await;
    Ok(())
}

/// Persists the current revision, so that a rollback of the state directory is detected even if no volume changed.
pub(crate) async fn save_revision<E: Environment>(node: &LocalNode<E>) {
    let Ok(versioned) = node.env().read_local().await else { return };
    let observed = Some((versioned.revision.incarnation, versioned.revision.revision.0));
    if node.engine().state().is_ok_and(|local| local.observed_revision != observed) {
        // The metadata store logs write errors, and the next round tries again.
        let _ = node.engine().metadata().update(move |local| local.observed_revision = observed).await;
    }
}

/// Marks the abandoned half of a local mirror for deletion if its device returns. It may have committed writes that
/// the recovered half lacks, which an incremental resync would miss (PROTOCOL R4).
async fn discard_abandoned<E: Environment>(
    node: &LocalNode<E>,
    local: &NodeState,
    id: VolumeId,
    volume: &Volume,
) -> Result<(), AgentError> {
    let mut stale: Vec<(DeviceId, SegmentIndex)> = Vec::new();
    for (index, replicas) in (0..).map(SegmentIndex).zip(local.replicas.get(&id).into_iter().flatten()) {
        let Some(segment) = volume.segments.get(index.position()) else { continue };
        let is_local = segment.replicas.keys().all(|id| replicas.iter().any(|replica| replica.id == *id));
        let has_survivor = replicas.iter().any(|replica| {
            segment.in_sync().any(|id| id == replica.id)
                && !replica.devices.is_empty()
                && replica.devices.iter().all(|device| node.engine().devices().is_attached(*device))
        });
        if is_local && has_survivor {
            for device in replicas.iter().flat_map(|replica| &replica.devices) {
                if local.abandoned_devices.contains(device) && !node.engine().devices().is_attached(*device) {
                    stale.push((*device, index));
                }
            }
        }
    }
    if !stale.is_empty() {
        let store = move |local: &mut NodeState| {
            for (device, index) in stale {
                local.stale_segments.entry(device).or_default().insert((id, index));
            }
        };
        node.engine().metadata().update(store).await?;
    }
    Ok(())
}

/// Sends this node's records of the current cluster to a recovering control plane. No replica may be opening on the
/// basis of the state from before the restore.
pub(crate) async fn send_recovery_report<E: Environment>(node: &LocalNode<E>) -> Result<(), AgentError> {
    let local = node.engine().state()?;
    // The node may have just joined a different cluster.
    if local.cluster != node.env().identity().map(|identity| identity.cluster) {
        return Err(ControlError::NotInCluster.into());
    }
    if let Some(roster) = stored_roster(&local) {
        // A backup from before the finalization must not undo it: the nodes have stored and promised more since.
        let level = roster.feature_level;
        if level > node.env().read_local().await?.state.feature_level {
            node.commit(Command::Cluster(ClusterCommand::SetFeatureLevel { level })).await?;
        }
        if let Some(known) = roster.ledger.get(&()) {
            let report =
                RecoveryCommand::ReportLedger { node: node.id(), ledger: Box::new(known.newest.clone()) };
            node.commit(Command::Recovery(report)).await?;
        }
    }
    let ids: BTreeSet<VolumeId> = local.replicas.keys().chain(local.volume_records.keys()).copied().collect();
    let mut volumes = Vec::new();
    let mut segments = 0;
    for id in ids.into_iter().filter(|id| !local.foreign_volumes.contains_key(id)) {
        let mut report = report(&local, id)?;
        if let Some(record) = &report.record {
            discard_abandoned(node, &local, id, &record.volume).await?;
        }
        if node.bug(Bug::LowerEpochAtRestore) {
            report.epoch = PrimaryEpoch::ZERO;
            report.record = None;
        }
        segments += 1;
        if let Some(record) = &report.record {
            segments += record.volume.segments.len() + record.volume.history.snapshots.len();
        }
        volumes.push(report);
        if segments >= SEGMENTS_PER_BATCH {
            let batch = std::mem::take(&mut volumes);
            node.commit(Command::Recovery(RecoveryCommand::ReportVolumes {
                node: node.id(),
                volumes: batch,
                is_last: false,
            }))
            .await?;
            segments = 0;
        }
    }
    node.commit(Command::Recovery(RecoveryCommand::ReportVolumes {
        node: node.id(),
        volumes,
        is_last: true,
    }))
    .await?;
    tracing::info!("sent recovery report to control plane");
    // Wait until the local state includes the report, so that it is not sent twice.
    node.env().read().await?;
    Ok(())
}

/// Waits until the devices have the current node state. A mark does not suffice for a key (SNAPSHOTS F8).
pub(crate) async fn require_complete_backup<E: Environment>(node: &LocalNode<E>) -> Result<(), AgentError> {
    match node.engine().backups().require_backup(node.engine().state()?.revision).await? {
        BackupCoverage::Complete => Ok(()),
        BackupCoverage::MarkOnly => Err(AgentError::KeyNotStored),
    }
}
