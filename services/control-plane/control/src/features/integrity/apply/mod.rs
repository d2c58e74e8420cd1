//! Records lost blocks, and the requests to accept them and to scrub a volume (CONTROL C43).

pub(super) mod alterations;
mod restored_node;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use ashlar_io::Bug;

use super::state::merge_lost_ranges;
use super::{
    Acceptance, IntegrityCommand, IntegrityEvent, LostRange, Scrub, ScrubCounts, ScrubStage, queries,
};
use crate::ids::{PoolId, VolumeId};
use crate::replicas::{self, PrimaryChange};
use crate::snapshots::served_by;
use crate::state::{EventKind, PrimaryChangeCause, Rejection, State};
use crate::volumes::{self, Volume};

pub(crate) fn apply(state: &mut State, change: &IntegrityCommand) -> Result<(), Rejection> {
    match change {
        IntegrityCommand::RecordLost { proposer, ranges } => {
            served_by(state, *proposer)?;
            volumes::find_mut(state, proposer.volume)?.integrity.lost = merge_lost_ranges(ranges.clone());
        }
        IntegrityCommand::AcceptLost { volume, blocks, sources } => accept(state, *volume, blocks, sources)?,
        IntegrityCommand::FinishAcceptance { proposer, id, blocks } => {
            served_by(state, *proposer)?;
            let pending = &mut volumes::find_mut(state, proposer.volume)?.integrity.acceptance;
            if let Some(acceptance) = pending.take_if(|acceptance| acceptance.id == *id) {
                record_event(state, proposer.volume, IntegrityEvent::LostBlocksAccepted(*blocks));
                record_alteration(state, proposer.volume, &acceptance.ranges);
            }
        }
        IntegrityCommand::ReportRollback { proposer, newer_pools } => {
            served_by(state, *proposer)?;
            stop_rolled_back(state, proposer.volume, newer_pools)?;
        }
        IntegrityCommand::ReportRestoredNode { node, pool, has_served, deleted, segments } => {
            restored_node::report(
                state,
                restored_node::Image { node: *node, pool: *pool, segments },
                *has_served,
                deleted,
            )?;
        }
        IntegrityCommand::StartScrub { volume } => start_scrubs(state, *volume)?,
        IntegrityCommand::CancelScrub { volume } => {
            existing(state, *volume)?;
            for holder in queries::data_holders(state, *volume) {
                if let Some(scrub) = existing(state, holder)?.integrity.running_scrub() {
                    let scrub = Scrub { stage: ScrubStage::Canceled, ..scrub };
                    set_scrub(state, holder, scrub, Some(IntegrityEvent::ScrubCanceled))?;
                }
            }
        }
        &IntegrityCommand::ReportScrub { proposer, id, offset, counts } => {
            let volume = served_by(state, proposer)?;
            let Some(scrub) = volume.integrity.running_scrub().filter(|scrub| scrub.id == id) else {
                return Ok(());
            };
            let (stage, offset, event) = match offset {
                // A proposal that timed out can be committed after a later one.
                Some(offset) if offset < scrub.offset => return Ok(()),
                Some(offset) => (ScrubStage::Running, offset, None),
                None => (ScrubStage::Finished, volume.bytes, Some(IntegrityEvent::ScrubFinished(counts))),
            };
            set_scrub(state, proposer.volume, Scrub { stage, offset, counts, ..scrub }, event)?;
        }
    }
    Ok(())
}

/// Stops a volume, and those of its clones that have an out-of-sync replica in one of `newer_pools`. No resync would
/// compare that replica, because it cannot join before its parent (SNAPSHOTS F3).
fn stop_rolled_back(
    state: &mut State,
    id: VolumeId,
    newer_pools: &BTreeSet<PoolId>,
) -> Result<(), Rejection> {
    let clones = state
        .volumes
        .iter()
        .filter(|(_, volume)| is_clone_with_newer_replica(volume, id, newer_pools))
        .map(|(id, _)| *id);
    for volume in Vec::from_iter(clones.chain([id])) {
        let epoch = existing(state, volume)?.primary_epoch;
        let cause = PrimaryChangeCause::Failed;
        replicas::change_primary(state, &PrimaryChange { volume, epoch, primary: None, cause })?;
        volumes::find_mut(state, volume)?.integrity.newer_pools.extend(newer_pools);
    }
    Ok(())
}

/// Whether `clone` descends from volume `id`, and has a stale but complete replica in one of `newer_pools`.
fn is_clone_with_newer_replica(clone: &Volume, id: VolumeId, newer_pools: &BTreeSet<PoolId>) -> bool {
    clone.ancestors().iter().any(|ancestor| ancestor.volume == id)
        && clone.all_replicas().any(|replica| {
            replica.in_sync.is_none() && !replica.is_blank && newer_pools.contains(&replica.pool)
        })
}

fn existing(state: &State, id: VolumeId) -> Result<&Volume, Rejection> {
    state.volumes.get(&id).ok_or_else(|| Rejection::NotFound(format!("volume {id}")))
}

fn record_event(state: &mut State, id: VolumeId, change: IntegrityEvent) {
    if let Some(volume) = state.volume_ref(id) {
        state.record_event(EventKind::Integrity { volume, change });
    }
}

fn set_scrub(
    state: &mut State,
    id: VolumeId,
    scrub: Scrub,
    event: Option<IntegrityEvent>,
) -> Result<(), Rejection> {
    let scrub = Scrub { updated_ms: state.now_ms, ..scrub };
    volumes::find_mut(state, id)?.integrity.scrub = Some(scrub);
    if let Some(event) = event {
        record_event(state, id, event);
    }
    Ok(())
}

fn start_scrubs(state: &mut State, id: VolumeId) -> Result<(), Rejection> {
    existing(state, id)?;
    let scrub = Scrub {
        id: state.revision,
        stage: ScrubStage::Running,
        started_ms: state.now_ms,
        updated_ms: state.now_ms,
        offset: 0,
        counts: ScrubCounts::default(),
    };
    let omits_ancestors = state.has_bug(Bug::ScrubWithoutAncestors);
    for holder in
        queries::data_holders(state, id).into_iter().filter(|holder| !omits_ancestors || *holder == id)
    {
        if existing(state, holder)?.integrity.running_scrub().is_none() {
            set_scrub(state, holder, scrub, Some(IntegrityEvent::ScrubStarted))?;
        }
    }
    Ok(())
}

fn accept(
    state: &mut State,
    id: VolumeId,
    blocks: &Range<u64>,
    sources: &BTreeSet<PoolId>,
) -> Result<(), Rejection> {
    let volume = existing(state, id)?;
    let mut by_owner = BTreeMap::<VolumeId, Vec<LostRange>>::new();
    let mut awaited = BTreeSet::new();
    for lost in queries::lost_data(state, id, volume) {
        let Some(range) = lost.range.clip(blocks) else { continue };
        check_sources(state, lost.owner, range, sources)?;
        awaited.extend(queries::repair_sources(state, existing(state, lost.owner)?, range));
        by_owner.entry(lost.owner).or_default().push(range);
    }
    if by_owner.is_empty() {
        let name = volume.display_name(id);
        return Err(Rejection::NotFound(format!("lost blocks in the requested range of volume {name}")));
    }
    if !awaited.is_empty() {
        return Err(Rejection::InUse(format!(
            "a replica of volume {} is out of sync, and may still repair the blocks; {}",
            volume.display_name(id),
            queries::describe_wait(state, &awaited, |node| !state.is_down(node))
        )));
    }
    for (&owner, ranges) in &by_owner {
        let start = ranges.iter().map(|range| range.bytes().start).min().unwrap_or(0);
        let end = ranges.iter().map(|range| range.bytes().end).max().unwrap_or(0);
        let acceptance = Acceptance { id: state.revision, ranges: ranges.clone(), sources: sources.clone() };
        volumes::find_mut(state, owner)?.integrity.acceptance = Some(acceptance);
        record_event(state, owner, IntegrityEvent::AcceptanceRequested { start, end });
    }
    for (owner, ranges) in by_owner {
        record_alteration(state, owner, &ranges);
    }
    Ok(())
}

/// Call at both ends of an acceptance: the blocks change at some time in between.
fn record_alteration(state: &mut State, owner: VolumeId, ranges: &[LostRange]) {
    if let Some(first) = ranges.iter().map(|range| range.layer).min() {
        alterations::record_alteration(state, owner, first);
    }
}

/// Checks that each segment of a range has an in-sync replica in one of the pools, if any are given.
fn check_sources(
    state: &State,
    id: VolumeId,
    range: LostRange,
    sources: &BTreeSet<PoolId>,
) -> Result<(), Rejection> {
    let volume = existing(state, id)?;
    let bytes = range.bytes();
    let mut segments = volume.segments_in(range);
    if sources.is_empty() || segments.all(|segment| sources.iter().any(|pool| segment.is_in_sync_in(*pool))) {
        return Ok(());
    }
    let pools = Vec::from_iter(sources.iter().map(|pool| state.pool_name(*pool))).join(", ");
    Err(Rejection::Invalid(format!(
        "volume {} has no in-sync replica of bytes {}-{} in {pools}; wait for its resync, or choose another source",
        volume.display_name(id),
        bytes.start,
        bytes.end.saturating_sub(1)
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::fixture::{apply_ok, cluster, id};
    use crate::ids::{DeviceId, Instance, Layer, NodeId, ReplicaId};
    use crate::integrity::Integrity;
    use crate::nodes::NodeCommand;
    use crate::recovery::RecoveryCommand;
    use crate::replicas::{self, ReplicaCommand};
    use crate::snapshots::Proposer;
    use crate::volumes::Primary;

    const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));

    fn promote(state: &mut State) -> Proposer {
        let primary = Primary { node: NodeId(id(1)), instance: Instance(id(1)) };
        let epoch = state.volumes[&VOLUME].primary_epoch;
        let cause = PrimaryChangeCause::Requested;
        let moves = vec![PrimaryChange { volume: VOLUME, epoch, primary: Some(primary), cause }];
        apply_ok(state, Command::Replica(ReplicaCommand::ChangePrimaries { moves }));
        Proposer { volume: VOLUME, primary, epoch: epoch.next() }
    }

    fn run(state: &mut State, change: IntegrityCommand) -> Integrity {
        apply_ok(state, Command::Integrity(change));
        state.volumes[&VOLUME].integrity.clone()
    }

    fn range(start: u64, end: u64) -> LostRange {
        (Layer(0), start, end, end - start).into()
    }

    #[test]
    fn acceptance_covers_only_recorded_blocks_in_the_requested_range() {
        let mut state = cluster(1);
        let old = promote(&mut state);
        let proposer = promote(&mut state);
        run(&mut state, IntegrityCommand::RecordLost { proposer, ranges: vec![range(2, 6), range(9, 10)] });
        let stale = IntegrityCommand::RecordLost { proposer: old, ranges: Vec::new() };
        assert_eq!(apply(&mut state, &stale), Err(Rejection::NotPrimary(VOLUME)));
        let request = |blocks, pool| IntegrityCommand::AcceptLost {
            volume: VOLUME,
            blocks,
            sources: [PoolId(id(pool))].into(),
        };
        assert!(matches!(apply(&mut state, &request(6..9, 1)), Err(Rejection::NotFound(_))));
        assert!(matches!(apply(&mut state, &request(0..9, 3)), Err(Rejection::Invalid(_))));
        let first = run(&mut state, request(0..3, 1)).acceptance.expect("request is pending");
        let second = run(&mut state, request(4..9, 2)).acceptance.expect("request is pending");
        assert_eq!(first.ranges, [range(2, 3)]);
        assert_eq!(second.ranges, [range(4, 6)]);
        let finish = |id| IntegrityCommand::FinishAcceptance { proposer, id, blocks: 1 };
        assert!(run(&mut state, finish(first.id)).acceptance.is_some());
        assert!(run(&mut state, finish(second.id)).acceptance.is_none());
    }

    #[test]
    fn acceptance_is_refused_until_an_absent_replica_is_declared_lost() {
        let mut state = cluster(1);
        let proposer = promote(&mut state);
        run(&mut state, IntegrityCommand::RecordLost { proposer, ranges: vec![range(2, 6)] });
        let segment = state.volumes.get_mut(&VOLUME).and_then(|volume| volume.segments.get_mut(0));
        let replica = segment.and_then(|segment| segment.replicas.get_mut(&ReplicaId(id(12))));
        replica.expect("replica exists").in_sync = None;
        let node = NodeId(id(2));
        let device = DeviceId(id(2));
        let set_missing = |is_missing| {
            Command::Node(NodeCommand::SetDevice {
                device,
                pool: PoolId(id(2)),
                path: "/x".to_owned(),
                is_missing,
                is_read_only: false,
                is_volatile: false,
                capacity_bytes: 0,
            })
        };
        let steps = [
            (set_missing(false), Some("wait for the resync in pool n2/p2")),
            (Command::Node(NodeCommand::SetDown { node, is_down: true }), Some("`ashlar node mark-lost n2`")),
            (Command::Node(NodeCommand::Rebuild { node }), Some("`ashlar node mark-lost n2`")),
            (Command::Recovery(RecoveryCommand::MarkNodeLost { node }), None),
            (Command::Node(NodeCommand::SetDown { node, is_down: false }), Some("wait for the resync")),
            (set_missing(true), Some("`ashlar device remove")),
            (Command::Node(NodeCommand::MarkDeviceLost { device }), None),
            (set_missing(false), Some("wait for the resync")),
        ];
        for (command, advice) in steps {
            apply_ok(&mut state, command.clone());
            let refusal =
                accept(&mut state, VOLUME, &(0..9), &BTreeSet::new()).err().map(|error| error.to_string());
            assert_eq!(refusal.is_some(), advice.is_some(), "{command:?}: {refusal:?}");
            assert!(refusal.iter().zip(advice).all(|(text, advice)| text.contains(advice)), "{refusal:?}");
        }
    }

    #[test]
    fn rollback_stops_the_volume_until_either_side_is_chosen() {
        for chosen in [1, 2] {
            let mut state = cluster(1);
            let proposer = promote(&mut state);
            let newer = ReplicaId(id(12));
            let segment = state.volumes.get_mut(&VOLUME).and_then(|volume| volume.segments.get_mut(0));
            let replica =
                segment.and_then(|segment| segment.replicas.get_mut(&newer)).expect("replica exists");
            replica.in_sync = None;
            replica.is_blank = false;
            run(
                &mut state,
                IntegrityCommand::ReportRollback { proposer, newer_pools: [PoolId(id(2))].into() },
            );
            let epoch = proposer.epoch.next();
            let cause = PrimaryChangeCause::Requested;
            let promotion = PrimaryChange { volume: VOLUME, epoch, primary: Some(proposer.primary), cause };
            assert!(matches!(replicas::change_primary(&mut state, &promotion), Err(Rejection::InUse(_))));
            let from = NodeId(id(chosen));
            let lost = BTreeSet::new();
            let failed_pools = BTreeSet::new();
            apply_ok(
                &mut state,
                Command::Replica(ReplicaCommand::AcceptDataLoss {
                    volume: VOLUME,
                    epoch,
                    from,
                    lost,
                    failed_pools,
                }),
            );
            promote(&mut state);
            let volume = &state.volumes[&VOLUME];
            assert!(volume.primary.is_some());
            assert!(volume.segments[0].in_sync().eq([ReplicaId(id(10 + chosen))]));
            assert_eq!(volume.segments[0].replicas.len(), 1);
        }
    }

    #[test]
    fn incomplete_newer_replica_can_only_be_discarded() {
        let mut state = cluster(1);
        let proposer = promote(&mut state);
        let segment = state.volumes.get_mut(&VOLUME).and_then(|volume| volume.segments.get_mut(0));
        let replica =
            segment.and_then(|segment| segment.replicas.get_mut(&ReplicaId(id(12)))).expect("replica exists");
        replica.in_sync = None;
        replica.is_blank = true;
        run(&mut state, IntegrityCommand::ReportRollback { proposer, newer_pools: [PoolId(id(2))].into() });
        let mut recover = |node| {
            replicas::accept_data_loss(
                &mut state,
                VOLUME,
                proposer.epoch.next(),
                NodeId(id(node)),
                &BTreeSet::new(),
                &BTreeSet::new(),
            )
        };
        assert!(matches!(recover(2), Err(Rejection::Invalid(_))));
        assert!(recover(1).is_ok());
        assert_eq!(state.volumes[&VOLUME].segments[0].replicas.len(), 1);
    }

    #[test]
    fn scrub_ignores_repeated_requests_and_late_reports() {
        let mut state = cluster(1);
        let proposer = promote(&mut state);
        let counts = ScrubCounts::default();
        let mut step = |change| run(&mut state, change).scrub.expect("scrub is recorded");
        let report = |id, offset| IntegrityCommand::ReportScrub { proposer, id, offset, counts };
        let start = || IntegrityCommand::StartScrub { volume: VOLUME };
        let first = step(start()).id;
        for change in [report(first, Some(8)), report(first, Some(4)), start()] {
            assert_eq!(step(change).offset, 8);
        }
        step(IntegrityCommand::CancelScrub { volume: VOLUME });
        assert_eq!(step(report(first, None)).stage, ScrubStage::Canceled);
        let second = step(start());
        assert_eq!(second.offset, 0);
        assert_eq!(step(report(first, None)), second);
        assert_eq!(step(report(second.id, None)).stage, ScrubStage::Finished);
    }
}
