//! Checks every command against a model of what the replicas store, which does not rely on the state machine's rules.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::PrimaryEpoch;

use crate::ids::{Layer, ReplicaId, SegmentId, SnapshotId, VolumeId};
use crate::nodes::{NodeCommand, ReplicaLoss};
use crate::replicas::ReplicaCommand;
use crate::snapshots::{Ancestor, CopyStage, SealStage, SnapshotCommand, SnapshotState};
use crate::volumes::Segment;
use crate::{Command, State};

/// A snapshot attempt of one volume.
#[derive(Debug)]
struct Attempt {
    id: SnapshotId,
    /// The primary epoch at the time of the request.
    epoch: PrimaryEpoch,
    /// The segments that had shards, once the primary has sealed the snapshot.
    segments: Option<BTreeSet<u32>>,
    state: Option<SnapshotState>,
}

#[derive(Debug, Default)]
pub(super) struct Checker {
    attempts: BTreeMap<(VolumeId, Layer), Attempt>,
    /// The snapshots that each replica has in full.
    stored: BTreeMap<ReplicaId, BTreeSet<Layer>>,
    /// The replicas that lack the blocks that a flatten has copied.
    unflattened: BTreeSet<ReplicaId>,
}

fn segments(state: &State) -> impl Iterator<Item = (SegmentId, &Segment)> {
    state.volumes.iter().flat_map(|(id, volume)| {
        (0..).zip(&volume.segments).map(|(index, segment)| (SegmentId { volume: *id, index }, segment))
    })
}

/// Checks that a pass of the leader has left each policy as many ready snapshots as it had, up to those it keeps.
pub(super) fn check_retention(before: &State, after: &State) -> Result<(), String> {
    for (&id, volume) in &before.volumes {
        let policies = volume.policies.iter().map(|assignment| &assignment.policy);
        for policy in policies.filter(|policy| policy.target.is_none()) {
            let name = &policy.name;
            let ready = |state: &State| {
                let all = state.volumes.get(&id).into_iter().flat_map(|volume| volume.history.listed());
                let own = all.filter(|(_, item)| item.policy.as_ref() == Some(name));
                own.filter(|(_, item)| item.state == SnapshotState::Ready).count()
            };
            if ready(after) < ready(before).min(policy.retention.last as usize) {
                return Err(format!("policy {name} of volume {id} has deleted too many snapshots (C32)"));
            }
        }
    }
    Ok(())
}

impl Checker {
    /// Checks the effect of an accepted command.
    pub(super) fn observe(&mut self, before: &State, command: &Command, after: &State) -> Result<(), String> {
        after.check_invariants().map_err(|violation| violation.to_string())?;
        self.record_data(before, command);
        self.check_snapshots(after)?;
        self.check_data(after)?;
        if let Command::Snapshot(SnapshotCommand::RevertInPlace { source }) = command {
            let volume = &before.volumes[&source.volume];
            if !volume.grants.is_empty() {
                return Err(format!("volume {} was reverted while a host could use it (C36)", source.volume));
            }
        }
        let is_request = matches!(command, Command::Snapshot(SnapshotCommand::Create { .. }));
        let overfilled = after.pools.iter().find(|(id, pool)| {
            let limit =
                before.pools.get(*id).map_or(0, |pool| pool.provisioned_bytes.max(pool.capacity_bytes));
            is_request && pool.provisioned_bytes > limit
        });
        overfilled.map_or(Ok(()), |(id, _)| Err(format!("a snapshot has overfilled pool {id} (C33)")))
    }

    fn record_data(&mut self, state: &State, command: &Command) {
        match command {
            Command::Snapshot(SnapshotCommand::Seal {
                proposer,
                layer,
                segments,
                stage: SealStage::Persisted,
            }) => {
                let attempt =
                    self.attempts.get_mut(&(proposer.volume, *layer)).expect("snapshot was requested");
                attempt.segments = Some(segments.keys().copied().collect());
                for replica in state.volumes[&proposer.volume].segments.iter().flat_map(Segment::in_sync) {
                    self.stored.entry(replica).or_default().insert(*layer);
                }
            }
            Command::Snapshot(SnapshotCommand::AdvanceFlatten {
                proposer,
                completed: CopyStage::Copying,
            }) => {
                let copied =
                    state.volumes[&proposer.volume].segments.iter().filter(|item| item.parent().is_some());
                let replicas = copied.flat_map(|segment| &segment.replicas);
                self.unflattened
                    .extend(replicas.filter(|(_, item)| item.in_sync.is_none()).map(|(id, _)| *id));
            }
            Command::Replica(ReplicaCommand::ChangeInSyncSets { changes, .. }) => {
                for change in changes.iter().filter(|change| change.joins.is_some()) {
                    let source = state.segment(change.segment).and_then(|segment| segment.in_sync().next());
                    let layers = source.and_then(|source| self.stored.get(&source)).cloned();
                    self.stored.insert(change.replica, layers.unwrap_or_default());
                    self.unflattened.remove(&change.replica);
                }
            }
            Command::Node(NodeCommand::ReportReplicaLoss { replicas, loss: ReplicaLoss::Data }) => {
                for (_, replica) in replicas.iter() {
                    self.stored.remove(replica);
                }
            }
            _ => {}
        }
    }

    fn check_snapshots(&mut self, state: &State) -> Result<(), String> {
        for (&id, volume) in &state.volumes {
            for (&layer, snapshot) in volume.history.snapshots.iter() {
                let new = Attempt {
                    id: snapshot.id,
                    epoch: volume.primary_epoch,
                    segments: None,
                    state: Some(SnapshotState::Pending),
                };
                let attempt = self.attempts.entry((id, layer)).or_insert(new);
                let is_revived =
                    attempt.state == Some(SnapshotState::Hidden) && attempt.state != Some(snapshot.state);
                if attempt.id != snapshot.id || attempt.state.is_none() || is_revived {
                    return Err(format!("layer {layer} of volume {id} was reused or revived (C32)"));
                }
                let was_pending = attempt.state.replace(snapshot.state) == Some(SnapshotState::Pending);
                if was_pending
                    && snapshot.state == SnapshotState::Ready
                    && (attempt.segments.is_none() || attempt.epoch != volume.primary_epoch)
                {
                    return Err(format!(
                        "snapshot {layer} of volume {id} is ready without a valid seal (C32)"
                    ));
                }
            }
        }
        for ((id, layer), attempt) in &mut self.attempts {
            let Some(volume) = state.volumes.get(id) else { continue };
            if volume.history.head <= *layer {
                return Err(format!("the head of volume {id} has returned to layer {layer} (C32)"));
            }
            if !volume.history.snapshots.contains_key(layer) {
                attempt.state = None;
            }
        }
        Ok(())
    }

    /// Checks that every in-sync replica can read its volume's ready snapshots and its ancestors.
    fn check_data(&self, state: &State) -> Result<(), String> {
        let lacks = |replica: Option<ReplicaId>, id: SegmentId, layer: Layer| {
            let attempt =
                self.attempts.get(&(id.volume, layer)).and_then(|attempt| attempt.segments.as_ref());
            attempt.is_some_and(|segments| segments.contains(&id.index))
                && replica.and_then(|id| self.stored.get(&id)).is_none_or(|layers| !layers.contains(&layer))
        };
        for (id, segment) in segments(state) {
            // Accepting data loss can put any replica in sync that is not blank.
            let mut usable =
                segment.replicas.iter().filter(|(_, item)| item.in_sync.is_some() || !item.is_blank);
            if segment.parent().is_none() && usable.any(|(replica, _)| self.unflattened.contains(replica)) {
                return Err(format!("a usable replica of segment {id} lacks its inherited blocks (C36)"));
            }
            for (replica, info) in segment.replicas.iter().filter(|(_, replica)| replica.in_sync.is_some()) {
                let mut own = state.volumes[&id.volume].history.listed();
                if own.any(|(layer, item)| {
                    item.state == SnapshotState::Ready && lacks(Some(*replica), id, layer)
                }) {
                    return Err(format!("an in-sync replica of segment {id} lacks a snapshot (C37)"));
                }
                for &Ancestor { volume, layer } in &segment.history.ancestors {
                    let source = SegmentId { volume, ..id };
                    let local = state.segment(source).and_then(|source| source.replica_in(info.pool));
                    if lacks(local.map(|(id, _)| id), source, layer) {
                        return Err(format!("an in-sync replica of segment {id} lacks an ancestor (C34)"));
                    }
                }
            }
        }
        Ok(())
    }
}
