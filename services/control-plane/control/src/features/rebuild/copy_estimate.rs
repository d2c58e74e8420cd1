//! Estimates the data that a drain or a rebalance has yet to copy.
//!
//! Sizes count allocated extents, as resyncs do. A running copy contributes the figures of its resync. The control
//! plane does not know the size of the others, and assumes that a replica is as full as its pool.

use std::collections::BTreeMap;

use super::DrainSet;
use crate::ClusterView;
use crate::ids::PoolId;
use crate::volumes::Replica;

/// The progress of one or more copies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CopyProgress {
    /// Bytes that have yet to be copied.
    pub remaining_bytes: u64,
    /// Size of the copies, finished or not.
    pub total_bytes: u64,
    /// Current rate.
    pub bytes_per_s: u64,
}

/// The running resyncs by volume name and `NODE/POOL`: the number of segments and their combined progress.
pub type Resyncs = BTreeMap<(String, String), (u64, CopyProgress)>;

/// Removes one segment's share from the progress of a resync.
fn take_share(resync: &mut (u64, CopyProgress)) -> Option<CopyProgress> {
    let (segments, rest) = resync;
    let count = *segments;
    *segments = count.checked_sub(1)?;
    let take = |value: &mut u64| {
        let share = *value / count;
        *value -= share;
        share
    };
    Some(CopyProgress {
        remaining_bytes: take(&mut rest.remaining_bytes),
        total_bytes: take(&mut rest.total_bytes),
        bytes_per_s: take(&mut rest.bytes_per_s),
    })
}

/// Returns the progress of replacing the `leaving` replicas.
pub fn estimate_copy(view: ClusterView<'_>, leaving: &DrainSet, resyncs: &Resyncs) -> CopyProgress {
    let state = view.state;
    let mut resyncs = resyncs.clone();
    let mut sum = CopyProgress::default();
    let mut fill = BTreeMap::<PoolId, f64>::new();
    for (&id, pool) in &state.pools {
        if let Some(usage) = view.pool_usage(id) {
            let used_share = usage.used_bytes as f64 / pool.provisioned_bytes.max(1) as f64;
            fill.insert(id, used_share.min(1.0));
        }
    }
    for (&volume_id, volume) in &state.volumes {
        for (index, segment) in (0..).zip(&volume.segments) {
            if !segment.replicas.iter().any(|(id, replica)| leaving.contains(state, *id, replica)) {
                continue;
            }
            let (old, staying): (Vec<_>, Vec<_>) =
                segment.replicas.iter().partition(|(id, replica)| leaving.contains(state, **id, replica));
            let is_in_sync = |replica: &Replica| replica.in_sync.is_some();
            let in_sync = staying.iter().filter(|(_, replica)| is_in_sync(replica)).count();
            let needed = (volume.spec.replica_count as usize).saturating_sub(in_sync);
            // A node that is down reports no usage, so another replica's pool may have to stand in.
            let sources = old.iter().chain(&staying).filter(|(_, replica)| is_in_sync(replica));
            let share = sources.filter_map(|(_, replica)| fill.get(&replica.pool)).copied().next();
            let bytes = (volume.segment_space(index) as f64 * share.unwrap_or(1.0)).round() as u64;
            let mut running = staying.iter().filter(|(_, new)| !is_in_sync(new)).filter_map(|(_, new)| {
                take_share(resyncs.get_mut(&(volume.display_name(volume_id), state.pool_name(new.pool)))?)
            });
            for number in 0..old.len() {
                let remaining_bytes = if number < needed { bytes } else { 0 };
                let assumed = CopyProgress { remaining_bytes, total_bytes: bytes, bytes_per_s: 0 };
                let copy = if number < needed { running.next().unwrap_or(assumed) } else { assumed };
                sum.remaining_bytes = sum.remaining_bytes.saturating_add(copy.remaining_bytes);
                sum.total_bytes = sum.total_bytes.saturating_add(copy.total_bytes);
                sum.bytes_per_s = sum.bytes_per_s.saturating_add(copy.bytes_per_s);
            }
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;
    use crate::fixture::{SEGMENT_BYTES, apply_ok, cluster, id, nodes, report_usage, view};
    use crate::ids::{NodeId, ReplicaId, SegmentId, VolumeId};
    use crate::replicas::ReplicaCommand;
    use crate::volumes::Placement;

    const MIB: u64 = 1 << 20;

    #[test]
    fn estimate_counts_written_data_and_follows_running_copies() {
        let mut state = cluster(2);
        let live_nodes = nodes([1, 2, 3]);
        let reports = report_usage(&mut state, 1, 32 * MIB);
        let segment = SegmentId { volume: VolumeId(id(1)), index: 0 };
        let epoch = state.volumes[&segment.volume].segments[0].membership_epoch;
        let new = Placement { replica: ReplicaId(id(13)), pool: PoolId(id(3)) };
        apply_ok(&mut state, Command::Replica(ReplicaCommand::Place { segment, epoch, new, old: None }));
        let unreported = view(&state, &live_nodes);
        let reported = ClusterView { reports: &reports, ..unreported };
        let remaining = |view, node| {
            estimate_copy(view, &DrainSet::node(NodeId(id(node))), &Resyncs::new()).remaining_bytes
        };
        assert_eq!(remaining(unreported, 1), 2 * SEGMENT_BYTES);
        assert_eq!(remaining(reported, 1), 32 * MIB);
        assert_eq!(remaining(reported, 2), 32 * MIB, "the usage of the other replicas stands in");

        let copy = CopyProgress { remaining_bytes: 5 * MIB, total_bytes: 20 * MIB, bytes_per_s: MIB };
        let resyncs = Resyncs::from([(("v1".to_owned(), "n3/p3".to_owned()), (1, copy))]);
        assert_eq!(
            estimate_copy(reported, &DrainSet::node(NodeId(id(1))), &resyncs),
            CopyProgress { remaining_bytes: 21 * MIB, total_bytes: 36 * MIB, bytes_per_s: MIB }
        );
    }
}
