//! Rebuilds volume state from node reports after a control plane restore or recovery (PROTOCOL R10).

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::PrimaryEpoch;

use super::{deletions, snapshot_adoption};
use crate::ids::{NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::recovery::{Adoption, ReportStatus, VolumeRecord, VolumeReport, queries};
use crate::state::{EventKind, List, Rejection, ReplicaChange, State, VolumeChange, VolumeRef};
use crate::volumes::{Segment, Volume, add_tombstone};
use crate::{backups, encryption, hosts, nodes, policies, projects};

/// Merges one batch of a node's volume reports. `is_last` marks the final batch.
pub(super) fn report_volumes(
    state: &mut State,
    node: NodeId,
    reports: &[VolumeReport],
    is_last: bool,
) -> Result<(), Rejection> {
    if !state.nodes.contains_key(&node) {
        return Err(Rejection::NotFound(format!("node {node}")));
    }
    if !queries::awaits_report(state, node) {
        return Err(Rejection::Invalid(format!("no volume report is expected from node {node}")));
    }
    let deleted = state.unfreed_volumes();
    for report in reports {
        // The state of an already adopted or deleted volume takes precedence over reports.
        if state.volumes.contains_key(&report.volume) || deleted.contains(&report.volume) {
            discard_unlisted(state, report.volume, &report.stored_replicas);
        } else {
            merge_report(state, report);
        }
    }
    if is_last {
        set_report_status(state, node, ReportStatus::Reported);
    }
    nodes::recompute_provisioned(state);
    Ok(())
}

/// Marks a node as permanently lost, so that adoption proceeds without its report, and remedies without its data.
pub(super) fn mark_lost(state: &mut State, node: NodeId) -> Result<(), Rejection> {
    // An adoption can refer to a node that the restored state does not list.
    let is_involved = state.adoptions.values().any(|adoption| involves_node(state, adoption, node));
    if !state.nodes.contains_key(&node) && !is_involved {
        return Err(Rejection::NotFound(format!("node {node}")));
    }
    let awaits_report = queries::awaits_report(state, node);
    if !awaits_report && !state.is_down(node) {
        return Err(Rejection::Invalid(format!(
            "node {} is up; stop it first, or wait until `ashlar node list` shows it as unreachable",
            state.node_name(node)
        )));
    }
    if let Some(known) = state.nodes.get_mut(&node) {
        known.is_lost = true;
    }
    if awaits_report {
        set_report_status(state, node, ReportStatus::Lost);
        nodes::recompute_provisioned(state);
    }
    Ok(())
}

fn involves_node(state: &State, adoption: &Adoption, node: NodeId) -> bool {
    adoption.primary() == Some(node)
        || adoption.newest.volume.pools().into_iter().any(|pool| queries::reporter_of(state, pool) == node)
}

/// Deletes a volume that cannot be adopted because no complete replica remains. Reported replicas get tombstones.
pub(crate) fn delete_pending(state: &mut State, id: VolumeId) -> Result<(), Rejection> {
    let adoption = state.adoptions.get(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))?;
    let volume = &adoption.newest.volume;
    if !queries::awaited_nodes(state, adoption).is_empty() {
        return Err(Rejection::InUse(format!(
            "volume {} is still waiting for nodes to report their replicas",
            volume.name
        )));
    }
    let volume = VolumeRef::new(id, volume);
    discard_pending(state, id);
    snapshot_adoption::collect(state);
    nodes::recompute_provisioned(state);
    state.record_event(EventKind::Volume { volume, change: VolumeChange::Deleted });
    Ok(())
}

fn discard_deleted(state: &mut State, id: VolumeId) {
    let Some(volume) = state.known_volume(id).map(|volume| VolumeRef::new(id, volume)) else { return };
    discard_pending(state, id);
    state.record_event(EventKind::Volume { volume, change: VolumeChange::Deleted });
}

fn discard_pending(state: &mut State, id: VolumeId) {
    let Some(adoption) = state.adoptions.remove(&id) else { return };
    let Adoption { newest: VolumeRecord { volume, .. }, stored_replicas, .. } = adoption;
    state.paths.remove(&id);
    for (index, segment) in (0..).zip(&volume.segments) {
        for (replica_id, replica) in segment.replicas.iter() {
            if stored_replicas.contains_key(replica_id) {
                add_tombstone(state, id, replica.pool, *replica_id, volume.segment_space(index));
            }
        }
    }
    discard_unlisted(state, id, &stored_replicas);
}

/// Recreates the tombstones of `stored` replicas that were removed from their volume after the backup. Without them,
/// deleting the volume would leak these replicas. They are no longer counted as provisioned.
fn discard_unlisted(state: &mut State, id: VolumeId, stored: &BTreeMap<ReplicaId, PoolId>) {
    let segments = state.volumes.get(&id).into_iter().flat_map(|volume| &volume.segments);
    let listed: BTreeSet<ReplicaId> = segments.flat_map(|segment| segment.replicas.keys().copied()).collect();
    for (replica, pool) in stored {
        let has_tombstone = state.tombstones.get(pool).is_some_and(|pool| pool.contains_key(replica));
        if !listed.contains(replica) && !has_tombstone {
            add_tombstone(state, id, *pool, *replica, 0);
        }
    }
}

fn merge_report(state: &mut State, report: &VolumeReport) {
    let VolumeReport { volume, epoch, fence, record, stored_replicas } = report;
    if let Some(reported) = record.as_ref().and_then(|record| record.volume.encryption.as_ref()) {
        encryption::adopt_rotation(state, reported);
    }
    let known = state.adoptions.get(volume).cloned();
    let adoption = match (known, record) {
        (None, None) => return,
        (None, Some(record)) => {
            // Keep the report even if the node has no replica left: it may be the only record of where the replica
            // moved, without which a stale replica would be taken for the newest.
            Adoption {
                newest: record.clone(),
                epoch: PrimaryEpoch::ZERO,
                fence: None,
                stored_replicas: BTreeMap::new(),
            }
        }
        (Some(known), Some(record)) if record.as_of > known.newest.as_of => {
            Adoption { newest: record.clone(), ..known }
        }
        (Some(known), _) => known,
    };
    projects::restore(state, adoption.newest.volume.project());
    let epoch = adoption.epoch.max(*epoch).max(adoption.newest.volume.primary_epoch);
    let stored_replicas = adoption.stored_replicas.into_iter().chain(stored_replicas.clone()).collect();
    let fence = adoption.fence.max(*fence);
    state.adoptions.insert(*volume, Adoption { epoch, fence, stored_replicas, ..adoption });
}

fn set_report_status(state: &mut State, node: NodeId, status: ReportStatus) {
    state.node_reports.get_or_insert_default().insert(node, status);
    deletions::end_wait(state);
    adopt_ready(state);
}

/// Adopts every volume whose required reports have all arrived.
pub(crate) fn adopt_ready(state: &mut State) {
    // A clone becomes ready with the adoption of its ancestors.
    let mut has_adopted = true;
    while has_adopted {
        has_adopted = false;
        for id in Vec::from_iter(state.adoptions.keys().copied()) {
            let Some(adoption) = state.adoptions.get(&id) else { continue };
            let as_of = adoption.newest.as_of;
            if deletions::is_deleted(state, id, adoption) {
                discard_deleted(state, id);
                continue;
            }
            let Some(resolved) = resolve(state, id, adoption) else { continue };
            let stored = state.adoptions.remove(&id).map(|adoption| adoption.stored_replicas);
            adopt(state, id, resolved);
            discard_unlisted(state, id, &stored.unwrap_or_default());
            snapshot_adoption::finish(state, id);
            deletions::repeat(state, id, as_of);
            has_adopted = true;
        }
    }
    // Only now, because a clone that was never opened has no replicas either while it waits for its source.
    let freed = state.adoptions.iter().filter(|(_, adoption)| deletions::is_freed(state, adoption));
    for id in Vec::from_iter(freed.map(|(id, _)| *id)) {
        discard_deleted(state, id);
    }
    snapshot_adoption::collect(state);
}

/// A volume that is ready for adoption, and the replicas to discard.
struct ResolvedVolume {
    volume: Volume,
    discarded: Vec<DiscardedReplica>,
}

/// A replica on a lost node, which gets a tombstone when its volume is adopted.
struct DiscardedReplica {
    id: ReplicaId,
    pool: PoolId,
    provisioned_bytes: u64,
}

/// Computes a volume's adopted state. Returns `None` if reports are pending or a segment has no in-sync replica,
/// and for a clone whose ancestors have not been adopted.
fn resolve(state: &State, id: VolumeId, adoption: &Adoption) -> Option<ResolvedVolume> {
    let Adoption { newest: VolumeRecord { volume, .. }, epoch, stored_replicas, .. } = adoption;
    let node_reports = state.node_reports.as_ref()?;
    let mut status_by_pool = BTreeMap::new();
    for pool in volume.pools() {
        status_by_pool.insert(pool, *node_reports.get(&queries::reporter_of(state, pool))?);
    }
    if !queries::extra_pending_nodes_for(state, adoption).is_empty() {
        return None;
    }

    let volume = &snapshot_adoption::prepare(state, volume)?;
    let mut resolved = ResolvedVolume { volume: volume.clone(), discarded: Vec::new() };
    resolved.volume.segments = List::default();
    resolved.volume.blocked_nodes.clear();
    for (index, segment) in (0_u32..).zip(&volume.segments) {
        let is_lost = |pool: &PoolId| status_by_pool.get(pool) == Some(&ReportStatus::Lost);
        let has_in_sync = segment.in_sync().any(|id| stored_replicas.contains_key(&id));
        // A segment that was added by a resize and never served has no data, so its replicas need not exist yet.
        let is_unwritten = segment
            .replicas
            .values()
            .all(|replica| !is_lost(&replica.pool) && (replica.is_blank || replica.in_sync.is_none()));
        let mut retained = segment.replicas.clone();
        // An unreported replica was never created or is already freed. If no in-sync replica was reported, keep those
        // on lost nodes in case the nodes return (PROTOCOL R15).
        retained.retain(|id, replica| {
            stored_replicas.contains_key(id) || (!has_in_sync && (is_unwritten || is_lost(&replica.pool)))
        });
        snapshot_adoption::align(state, SegmentId { volume: id, index }, segment, &mut retained, is_lost);
        if !retained.values().any(|replica| replica.in_sync.is_some()) {
            return None;
        }

        let provisioned_bytes = volume.segment_space(index.into());
        for (replica_id, replica) in segment.replicas.iter() {
            let is_dropped = !retained.contains_key(replica_id) && is_lost(&replica.pool);
            // Replicas in an unknown pool are dealt with once that pool registers.
            if is_dropped && state.pools.contains_key(&replica.pool) {
                resolved.discarded.push(DiscardedReplica {
                    id: *replica_id,
                    pool: replica.pool,
                    provisioned_bytes,
                });
            }
        }

        let mut membership_epoch = segment.membership_epoch;
        if retained != segment.replicas {
            membership_epoch.advance();
        }
        let history = segment.history.clone();
        resolved.volume.segments.push(Segment {
            membership_epoch,
            replicas: retained,
            history,
            removals: Vec::new(),
        });
    }

    // Keep a primary that is still running. Had another been promoted, a node would have reported a higher epoch.
    let live_primary = volume.primary.filter(|primary| {
        let instance = state.nodes.get(&primary.node).map(|node| node.instance);
        instance == Some(primary.instance) && *epoch == volume.primary_epoch
    });
    resolved.volume.primary = live_primary;
    resolved.volume.primary_epoch = if live_primary.is_some() { *epoch } else { epoch.next() };
    Some(resolved)
}

fn adopt(state: &mut State, id: VolumeId, resolved: ResolvedVolume) {
    let ResolvedVolume { mut volume, discarded } = resolved;
    if !volume.is_hidden() {
        let is_name_taken = state.volume(&volume.name).is_some_and(|(other, _)| other != id);
        if is_name_taken {
            volume.name = format!("{}-{id}", volume.name);
        }
    }
    // The record of a standby may not know of the last backup that it began to apply (BACKUP B15).
    let is_standby = volume.contents.restore().is_some_and(|restore| restore.poll_s.is_some());
    if is_standby && volume.contents.is_populating() {
        backups::forget_progress(&mut volume);
    }
    state.volumes.insert(id, volume);
    hosts::adopt_keys(state, id);
    policies::adopt(state, id);
    for replica in discarded {
        add_tombstone(state, id, replica.pool, replica.id, replica.provisioned_bytes);
        state.record_replica_event(id, replica.pool, ReplicaChange::Removed);
    }
}
