//! Pure functions that find a shard's in-doubt blocks and the replica with the newest data for each.
//!
//! A block's version on a replica is that of its newest uncommitted record with valid data, or else the replica's
//! commit watermark. The highest version wins (PROTOCOL S1, R8). An acknowledged write is never discarded, because on
//! every replica it is either a valid uncommitted record or below the watermark.
//!
//! Updates of layers have no verdicts. One is valid for a block if its delta holds what it stored (SNAPSHOTS H5).

use std::collections::BTreeMap;

use ashlar_store::format::{Tag, TagKind};
use ashlar_store::lane::{LayerUpdate, Origin, TailKind, TailRecord, Verdict};
use ashlar_store::{Blocks, Checksum, EXTENT_BLOCKS, ExtentIndex, Layer, Version};

use crate::block_set::BlockSet;
use crate::peer::ReplicaReport;

/// The kinds of records that put a block in doubt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// All uncommitted records.
    All,
    /// Writes only. Used by an injected bug.
    WritesOnly,
}

/// Returns the in-doubt blocks of a shard, by extent.
pub(crate) fn find_blocks<'a>(
    reports: impl IntoIterator<Item = &'a ReplicaReport>,
    scope: Scope,
) -> BTreeMap<ExtentIndex, BlockSet> {
    let mut extents = BTreeMap::<_, BlockSet>::new();
    for record in reports.into_iter().flat_map(|report| &report.tail) {
        let blocks = match &record.kind {
            TailKind::Write { blocks, .. } => *blocks,
            TailKind::Zero { blocks } if scope == Scope::All => *blocks,
            TailKind::Free if scope == Scope::All => Blocks::ALL,
            _ => continue,
        };
        extents.entry(record.extent).or_default().add(blocks);
    }
    extents
}

/// The version of each block of an extent on one replica, or `None` if the data is corrupt.
pub(crate) type BlockVersions = Vec<Option<Version>>;

/// Returns the block versions of `extent` according to `report`.
pub(crate) fn block_versions(report: &ReplicaReport, extent: ExtentIndex) -> BlockVersions {
    let mut versions = vec![Some(report.committed); EXTENT_BLOCKS as usize];
    let mut records: Vec<_> = report.tail.iter().filter(|record| record.extent == extent).collect();
    records.sort_by_key(|record| record.version);
    for record in records {
        match &record.kind {
            TailKind::Write { blocks, checksums: sums } => {
                for (block, (_, verdict)) in versions[blocks.indices()].iter_mut().zip(sums) {
                    match verdict {
                        Verdict::Valid => *block = Some(record.version),
                        Verdict::NotLanded => {}
                        Verdict::Corrupt => *block = None,
                    }
                }
            }
            TailKind::Zero { blocks } => versions[blocks.indices()].fill(Some(record.version)),
            TailKind::Free => versions.fill(Some(record.version)),
            TailKind::Empty => {}
        }
    }
    versions
}

/// Clears the `versions` of the blocks that lack a write up to `committed`, the highest watermark of any replica, and
/// returns these blocks. Such a write was durable, so the replica has lost both its data and the proof that it landed.
pub(crate) fn take_regressed(
    report: &ReplicaReport,
    extent: ExtentIndex,
    committed: Version,
    versions: &mut BlockVersions,
) -> BlockSet {
    let mut regressed = BlockSet::default();
    for record in report.tail.iter().filter(|record| record.extent == extent && record.version <= committed) {
        let TailRecord { origin: Origin::Shard, kind: TailKind::Write { blocks, .. }, .. } = record else {
            continue;
        };
        for block in blocks.singles() {
            let version = &mut versions[block.first() as usize];
            if version.is_some_and(|version| version < record.version) {
                *version = None;
                regressed.add(block);
            }
        }
    }
    regressed
}

/// Converts a record from before the first snapshot into an update of layer 0.
pub(crate) fn as_layer_update(record: &TailRecord) -> Option<LayerUpdate> {
    let (kind, blocks, checksums) = match &record.kind {
        TailKind::Write { blocks, checksums } => {
            (TagKind::Data, *blocks, checksums.iter().map(|(sum, _)| *sum).collect())
        }
        TailKind::Zero { blocks } => (TagKind::Zero, *blocks, Vec::new()),
        TailKind::Free => (TagKind::Zero, Blocks::ALL, Vec::new()),
        TailKind::Empty => return None,
    };
    let tag = Tag { kind, layer: Layer::BASE, index: record.extent, blocks };
    Some(LayerUpdate { version: record.version, tag, checksums })
}

/// An uncommitted update, and the index of the replica that has reported it.
#[derive(Debug, Clone)]
pub(crate) struct ReportedUpdate {
    pub(crate) replica: usize,
    pub(crate) update: LayerUpdate,
}

/// Returns the block versions of an extent of one delta on the replica with index `replica`.
///
/// `updates` are those of that extent and delta on all replicas, in version order. `stored` are the replica's
/// checksums, and `unwritten` is the checksum that an unwritten block is equal to.
pub(crate) fn delta_versions(
    replica: usize,
    committed: Version,
    updates: &[ReportedUpdate],
    stored: &[Checksum; EXTENT_BLOCKS as usize],
    unwritten: Checksum,
) -> BlockVersions {
    debug_assert!(
        updates.is_sorted_by_key(|reported| reported.update.version),
        "updates are in version order"
    );
    let normalized = |sum: Checksum| if sum == Checksum::UNWRITTEN { unwritten } else { sum };
    let mut versions: BlockVersions =
        stored.iter().map(|sum| (*sum != Checksum::LOST).then_some(committed)).collect();
    // For each block, the first version in each layer that was the highest so far.
    let mut layers: Vec<Vec<(Layer, Version)>> = vec![Vec::new(); EXTENT_BLOCKS as usize];
    for reported in updates {
        let LayerUpdate { version, tag, ref checksums } = reported.update;
        for (offset, block) in tag.blocks.indices().enumerate() {
            if layers[block].last().is_none_or(|(highest, _)| *highest < tag.layer) {
                layers[block].push((tag.layer, version));
            }
            let written = tag.kind.marker().or(checksums.get(offset).copied());
            if reported.replica == replica && written.map(normalized) == Some(normalized(stored[block])) {
                // Reconstruction and flattening write below newer layers, so they rank below the hiding updates.
                let rank = match layers[block].iter().find(|(layer, _)| *layer > tag.layer) {
                    Some(&(_, hiding)) => Version { sequence: hiding.sequence.saturating_sub(1), ..hiding },
                    None => version,
                };
                versions[block] = versions[block].map(|known| known.max(rank));
            }
        }
    }
    versions
}

/// Returns the indices of the replicas that have valid data for `block`, newest first.
pub(crate) fn rank_replicas(versions: &[BlockVersions], block: u32) -> Vec<usize> {
    let version_on = |index: usize| versions[index].get(block as usize).copied().flatten();
    let mut order: Vec<usize> = (0..versions.len()).filter(|&index| version_on(index).is_some()).collect();
    order.sort_by_key(|&index| (std::cmp::Reverse(version_on(index)), index));
    order
}

/// Returns the highest version up to which a replica has every update.
///
/// Numbers skipped at an epoch change are not gaps (PROTOCOL R15): a replica with a record of the new epoch took part
/// in that epoch's recovery and has all its earlier records.
pub(crate) fn contiguous_end(report: &ReplicaReport) -> Version {
    let records = report.tail.iter().filter(|record| record.origin == Origin::Shard);
    let mut versions: Vec<Version> = records.map(|record| record.version).collect();
    versions.sort_unstable();
    let mut end = report.committed;
    for next in versions {
        if next.epoch > end.epoch || next.sequence == end.sequence + 1 {
            end = next;
        }
    }
    end
}

#[cfg(test)]
mod tests {
    use ashlar_io::PrimaryEpoch;

    use super::*;

    fn version(sequence: u64) -> Version {
        Version { epoch: PrimaryEpoch(1), sequence }
    }

    fn write(sequence: u64, block: u32, verdict: Verdict) -> TailRecord {
        let blocks = Blocks::new(block, 1).expect("block range fits in an extent");
        let kind = TailKind::Write { blocks, checksums: vec![(Checksum(7), verdict)] };
        TailRecord { extent: ExtentIndex(0), version: version(sequence), origin: Origin::Shard, kind }
    }

    fn report(committed: u64, tail: Vec<TailRecord>) -> ReplicaReport {
        ReplicaReport { committed: version(committed), tail, ..ReplicaReport::blank() }
    }

    fn newest(reports: &[ReplicaReport], block: u32) -> Option<usize> {
        let versions: Vec<_> = reports.iter().map(|report| block_versions(report, ExtentIndex(0))).collect();
        rank_replicas(&versions, block).first().copied()
    }

    #[test]
    fn the_newest_version_with_valid_data_wins() {
        let behind = report(4, vec![write(5, 3, Verdict::Valid)]);
        let ahead = report(4, vec![write(5, 3, Verdict::NotLanded), write(6, 3, Verdict::Valid)]);
        assert_eq!(newest(&[behind.clone(), ahead], 3), Some(1));
        let torn = report(4, vec![write(5, 3, Verdict::Corrupt), write(6, 3, Verdict::Corrupt)]);
        assert_eq!(newest(&[torn, behind], 3), Some(1));
    }

    #[test]
    fn watermark_covers_older_versions() {
        let missing_write = report(4, vec![write(5, 3, Verdict::NotLanded)]);
        let committed = report(6, vec![]);
        assert_eq!(newest(&[missing_write, committed], 3), Some(1));
    }

    #[test]
    fn zeroes_count_like_writes() {
        let zero = TailRecord {
            extent: ExtentIndex(0),
            version: version(6),
            origin: Origin::Shard,
            kind: TailKind::Zero { blocks: Blocks::ALL },
        };
        let zeroed = report(4, vec![zero, write(7, 0, Verdict::NotLanded)]);
        let older = report(4, vec![write(5, 0, Verdict::Valid)]);
        let reports = [older, zeroed];
        assert_eq!(newest(&reports, 0), Some(1));
        assert!(find_blocks(&reports, Scope::All)[&ExtentIndex(0)].is_all());
        assert!(!find_blocks(&reports, Scope::WritesOnly)[&ExtentIndex(0)].contains(1));
    }

    #[test]
    fn carried_forward_record_does_not_hide_newer_one() {
        let carried = TailRecord {
            extent: ExtentIndex(0),
            version: version(5),
            origin: Origin::Shard,
            kind: TailKind::Zero { blocks: Blocks::ALL },
        };
        let kept = report(4, vec![write(7, 3, Verdict::Valid), carried.clone()]);
        let missing_write = report(4, vec![carried, write(6, 3, Verdict::Valid)]);
        assert_eq!(newest(&[missing_write, kept], 3), Some(1));
    }

    #[test]
    fn later_write_to_an_older_layer_does_not_beat_the_write_that_hides_it() {
        let update = |sequence, layer, checksum| {
            let tag = Tag {
                kind: TagKind::Data,
                layer: Layer(layer),
                index: ExtentIndex(0),
                blocks: crate::fake::blocks(3, 1),
            };
            LayerUpdate { version: version(sequence), tag, checksums: vec![Checksum(checksum)] }
        };
        let on_both =
            |update: LayerUpdate| [0, 1].map(|replica| ReportedUpdate { replica, update: update.clone() });
        let updates = [update(8, 1, 80), update(9, 0, 90)].map(on_both).concat();
        // The write to layer 1 has landed only on the second replica.
        let versions = [(0, 90), (1, 80)].map(|(replica, stored)| {
            delta_versions(replica, version(4), &updates, &[Checksum(stored); _], Checksum::UNWRITTEN)
        });
        assert_eq!(rank_replicas(&versions, 3), [1, 0]);
    }

    #[test]
    fn contiguous_end_stops_at_first_gap() {
        let with_gap = report(4, vec![write(5, 0, Verdict::Valid), write(7, 0, Verdict::Valid)]);
        assert_eq!(contiguous_end(&with_gap).sequence, 5);
        assert_eq!(with_gap.highest_version().sequence, 7);
    }
}
