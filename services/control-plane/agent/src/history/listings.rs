//! The space of a volume's views, and the ranges that changed between its snapshots.

use std::collections::BTreeMap;
use std::ops::Range;

use ashlar_control::ids::Layer;
use ashlar_control::state::EXTENT_BYTES;
use ashlar_io::{BLOCK_BYTES, SegmentIndex};
use ashlar_replication::snapshots::ChangedRange;
use ashlar_store::{ExtentIndex, ShardIndex};
use futures_util::future::try_join_all;

use crate::conversions::store_layer;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::session::Session;

/// Number of extents that one call of [`crate::Agent::changed_ranges`] inspects (1 GiB). It returns at most 512 ranges
/// for each.
const WINDOW_EXTENTS_MAX: u32 = 256;

/// The allocated space of a snapshot or the head in one replica. Data inherited from another volume is not counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ViewSpace {
    /// Bytes that no other view of the volume sees.
    pub exclusive_bytes: u64,
    /// Bytes that another view of the volume sees as well.
    pub shared_bytes: u64,
}

/// Selects the changes that [`crate::Agent::changed_ranges`] lists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeQuery {
    /// The older snapshot. Without one, changes are relative to the volume's ancestors, or to zeroes.
    pub from: Option<Layer>,
    /// The newer snapshot.
    pub to: Layer,
    /// The byte offsets of interest.
    pub window: Range<u64>,
}

/// The changes in the first part of a query's window.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedRanges {
    /// The bytes that were written or discarded. Sorted, and neither overlapping nor adjacent.
    pub ranges: Vec<Range<u64>>,
    /// The offset up to which the list is complete. It is above the start of the window, unless that is empty.
    pub end: u64,
}

impl ChangedRanges {
    /// Sorts and merges ranges, which may overlap, and clips them to `window`.
    pub fn new(mut ranges: Vec<Range<u64>>, window: Range<u64>) -> Self {
        for range in &mut ranges {
            *range = range.start.max(window.start)..range.end.min(window.end);
        }
        ranges.retain(|range| range.start < range.end);
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let is_contiguous = next.start <= kept.end;
            if is_contiguous {
                kept.end = kept.end.max(next.end);
            }
            is_contiguous
        });
        Self { ranges, end: window.end }
    }
}

fn bytes(blocks: impl Into<u64>) -> u64 {
    blocks.into().saturating_mul(BLOCK_BYTES as u64)
}

/// Implements [`crate::Agent::view_usage`].
pub(crate) async fn view_usage<E: Environment>(
    session: &Session<'_, E>,
) -> Result<BTreeMap<Layer, ViewSpace>, AgentError> {
    let _permit = session.history().try_admit_measurement()?;
    let cores = session.on_cores(async |shards| Ok(shards.usage().await?)).await?;
    let mut views = BTreeMap::<Layer, ViewSpace>::new();
    for usage in cores.into_iter().flatten() {
        let view = views.entry(Layer(usage.layer.0)).or_default();
        view.exclusive_bytes = view.exclusive_bytes.saturating_add(bytes(usage.exclusive));
        view.shared_bytes = view.shared_bytes.saturating_add(bytes(usage.shared));
    }
    Ok(views)
}

/// Implements [`crate::Agent::changed_ranges`].
pub(crate) async fn changed_ranges<E: Environment>(
    session: &Session<'_, E>,
    ChangeQuery { from, to, window }: ChangeQuery,
) -> Result<ChangedRanges, AgentError> {
    let record = session.history().committed();
    if window.start >= window.end.min(record.bytes) {
        return Ok(ChangedRanges::new(Vec::new(), window));
    }
    // The offset is within the volume, so both indices fit.
    let segment = SegmentIndex((window.start / record.segment_bytes) as u32);
    let first = (window.start % record.segment_bytes / EXTENT_BYTES) as u32;
    let base = u64::from(segment.0) * record.segment_bytes;
    let limit = (window.end - base).min(record.segment_bytes).div_ceil(EXTENT_BYTES) as u32;
    let last = limit.min(first.saturating_add(WINDOW_EXTENTS_MAX));
    let cores = session.on_cores(async move |shards| {
        let own = ShardIndex::all(shards.layout().shards()).filter_map(|index| shards.shard(segment, index));
        try_join_all(own.map(|shard| {
            shard.changed_ranges(
                from.map(store_layer),
                store_layer(to),
                ExtentIndex(first)..ExtentIndex(last),
            )
        }))
        .await
    });
    let shards = Vec::from_iter(cores.await?.into_iter().flatten());
    let offset = |extent: ExtentIndex| base + u64::from(extent.0) * EXTENT_BYTES;
    // An unwritten segment is skipped as a whole.
    let end = offset(ExtentIndex(if shards.is_empty() { limit } else { last })).min(window.end);
    let ranges = shards.into_iter().flatten().map(|ChangedRange { extent, blocks }| {
        offset(extent) + bytes(blocks.first())..offset(extent) + bytes(blocks.end())
    });
    Ok(ChangedRanges::new(ranges.collect(), window.start..end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_sorted_merged_and_clipped() {
        let changes = ChangedRanges::new(vec![8..12, 0..2, 20..40, 4..8, 50..60], 6..30);
        assert_eq!(changes, ChangedRanges { ranges: vec![6..12, 20..30], end: 30 });
    }
}
