//! The lost blocks of a volume, and the operator's requests to accept them or to scrub it (CONTROL C43).
//!
//! All of it is part of the volume's record, so it outlives primaries and leaders, and adoption restores it. The record
//! only directs attention: whether a block can be read is always decided by its checksums on the replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use ashlar_io::MembershipEpoch;
use serde::{Deserialize, Serialize};

use crate::backups::Unrestored;
use crate::ids::{Layer, PoolId};
use crate::revision::StateRevision;
use crate::state::BLOCK_BYTES;
use crate::volumes::Replica;

/// Number of lost ranges in a record beyond which neighbors are merged. They take about 6 KB.
pub const LOST_RANGES_MAX: usize = 256;

/// What is known about the integrity of a volume's data. The default is not serialized.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Integrity {
    /// The ranges with lost blocks, as [`merge_lost_ranges`] returns them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<LostRange>,
    /// The request to accept lost blocks that the primary has yet to complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub acceptance: Option<Acceptance>,
    /// The latest scrub that an operator requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scrub: Option<Scrub>,
    /// The pools whose out-of-sync replicas have writes that the in-sync ones lost in a rollback. The volume has no
    /// primary until an operator chooses a side (PROTOCOL R33).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub newer_pools: BTreeSet<PoolId>,
    /// The segments whose in-sync replicas were restored from an image. They stop the volume too (PROTOCOL R40).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub restored_segments: BTreeMap<u32, RestoredSegment>,
    /// The last time that a remedy may have changed the contents of the volume, or of a snapshot that it inherits from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alteration: Option<Alteration>,
    /// What the last restore has left out, until an operator acknowledges it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unrestored: Option<Unrestored>,
}

/// What is known about the age of the image from which the in-sync replica of a segment was restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestoredSegment {
    /// The first layer whose snapshot the image lacks.
    pub missed: Option<Layer>,
    /// The pool of a stale replica that was in sync when the image was taken, or later.
    pub newer: Option<PoolId>,
    /// A membership epoch in which the replica of the image was in sync.
    pub epoch: Option<MembershipEpoch>,
}

impl RestoredSegment {
    /// Returns whether a stale replica had already left the in-sync set when the image was taken.
    pub(crate) fn is_newer_than(self, stale: &Replica) -> bool {
        stale.left_at.is_some() && stale.left_at < self.epoch
    }

    /// Returns what is certain after two reports. The records of the first image may have been updated in between.
    pub(crate) fn and(self, later: Self) -> Self {
        Self {
            missed: self.missed.into_iter().chain(later.missed).min(),
            newer: later.newer.or(self.newer),
            epoch: self.epoch.min(later.epoch),
        }
    }
}

/// A change of contents that no write has made, so that no list of changed ranges has it (BACKUP B15).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Alteration {
    /// The revision at the time, which distinguishes it from an earlier one.
    pub id: StateRevision,
    /// The head at the time. The snapshots below it may differ from what was read from them before.
    pub head: Layer,
}

/// A range of blocks in one layer, some or all of which have no valid data on any in-sync replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "(Layer, u64, u64, u64)", into = "(Layer, u64, u64, u64)")]
pub struct LostRange {
    /// A layer of the delta that holds the blocks.
    pub layer: Layer,
    /// The first block, counted from the start of the volume.
    pub start: u64,
    /// The block after the last.
    pub end: u64,
    /// Number of lost blocks. Less than the length if the range was merged from several.
    pub lost_blocks: u64,
}

/// An operator's decision to make lost blocks readable as they are (CONTROL C43).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Acceptance {
    /// The revision at the time of the request, which distinguishes it from an earlier one that it has replaced.
    pub id: StateRevision,
    /// The requested part of the ranges that were lost at the time. Blocks that are lost later elsewhere stay lost.
    pub ranges: Vec<LostRange>,
    /// The pools whose replicas may supply the data, or none to leave the choice to the primary.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub sources: BTreeSet<PoolId>,
}

/// A scrub that an operator requested (CONTROL C43).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scrub {
    /// The revision at the time of the request, which distinguishes it from an earlier one.
    pub id: StateRevision,
    /// Whether it has ended, and how.
    pub stage: ScrubStage,
    /// Time of the request, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// Time of the last checkpoint or of the end, in milliseconds since the Unix epoch.
    pub updated_ms: u64,
    /// The byte offset below which the volume has been verified. A new primary resumes there.
    pub offset: u64,
    /// The findings up to the last checkpoint.
    pub counts: ScrubCounts,
}

/// The life cycle of a requested scrub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ScrubStage {
    /// The primary is verifying the volume, or is about to.
    Running,
    /// The pass has reached the end of the volume.
    Finished,
    /// An operator has ended the pass.
    Canceled,
}

/// The findings of a scrub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ScrubCounts {
    /// Bytes read, summed over replicas.
    pub verified_bytes: u64,
    /// Blocks whose first read failed, counted per replica.
    pub bad_blocks: u64,
    /// Blocks that were rewritten from another replica during the pass, counted per replica.
    pub repaired_blocks: u64,
    /// Blocks that were valid on several replicas, but differed between them.
    pub divergent_blocks: u64,
    /// Blocks without valid data on any in-sync replica.
    pub lost_blocks: u64,
    /// Blocks that were not verified because the last replica failed.
    pub unread_blocks: u64,
}

/// Event types for scrubs and lost blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum IntegrityEvent {
    /// An operator requested a scrub.
    ScrubStarted,
    /// An operator canceled a scrub.
    ScrubCanceled,
    /// A requested scrub finished.
    ScrubFinished(ScrubCounts),
    /// An operator decided to accept the lost blocks between two byte offsets.
    AcceptanceRequested {
        /// The first byte of the first lost range.
        start: u64,
        /// The byte after the last lost range.
        end: u64,
    },
    /// The primary made this many lost blocks readable.
    LostBlocksAccepted(u64),
}

impl From<(Layer, u64, u64, u64)> for LostRange {
    fn from(fields: (Layer, u64, u64, u64)) -> Self {
        let (layer, start, end, lost_blocks) = fields;
        Self { layer, start, end, lost_blocks }
    }
}

impl From<LostRange> for (Layer, u64, u64, u64) {
    fn from(LostRange { layer, start, end, lost_blocks }: LostRange) -> Self {
        (layer, start, end, lost_blocks)
    }
}

impl LostRange {
    pub fn bytes(&self) -> Range<u64> {
        self.start.saturating_mul(BLOCK_BYTES)..self.end.saturating_mul(BLOCK_BYTES)
    }

    /// Returns whether `other` lies within this range, in the same layer.
    pub fn contains(&self, other: &Self) -> bool {
        self.layer == other.layer && self.start <= other.start && other.end <= self.end
    }

    /// Returns the part within `blocks`, if there is one. Its number of lost blocks is an upper bound.
    pub fn clip(self, blocks: &Range<u64>) -> Option<Self> {
        let start = self.start.max(blocks.start);
        let end = self.end.min(blocks.end);
        (start < end).then(|| Self { start, end, lost_blocks: self.lost_blocks.min(end - start), ..self })
    }

    /// Extends the range to the end of `next`, which does not start before it.
    fn extend(&mut self, next: &Self) {
        self.end = self.end.max(next.end);
        let length = self.end.saturating_sub(self.start);
        self.lost_blocks = self.lost_blocks.saturating_add(next.lost_blocks).min(length);
    }
}

/// Sorts ranges by layer and address, and joins those that touch. While more than [`LOST_RANGES_MAX`] remain, the two
/// closest ones of a layer are merged. Nothing is dropped, so the result can be as long as the number of layers.
pub fn merge_lost_ranges(mut ranges: Vec<LostRange>) -> Vec<LostRange> {
    ranges.sort_unstable();
    let ranges = join_neighbors(ranges, |range, next| range.layer == next.layer && next.start <= range.end);
    let pairs = ranges.iter().zip(ranges.iter().skip(1)).filter(|(range, next)| range.layer == next.layer);
    let mut gaps = Vec::from_iter(pairs.map(|(range, next)| (next.start.saturating_sub(range.end), *next)));
    gaps.sort_unstable();
    gaps.truncate(ranges.len().saturating_sub(LOST_RANGES_MAX));
    let absorbed = BTreeSet::from_iter(gaps.into_iter().map(|(_, next)| next));
    join_neighbors(ranges, |_, next| absorbed.contains(next))
}

/// Extends each range over the following ones, for as long as `should_join` accepts the next.
fn join_neighbors(
    ranges: Vec<LostRange>,
    should_join: impl Fn(&LostRange, &LostRange) -> bool,
) -> Vec<LostRange> {
    let mut joined = Vec::<LostRange>::new();
    for next in ranges {
        if let Some(range) = joined.last_mut()
            && should_join(range, &next)
        {
            range.extend(&next);
        } else {
            joined.push(next);
        }
    }
    joined
}

impl Integrity {
    /// Returns the number of lost blocks in all layers.
    pub fn lost_blocks(&self) -> u64 {
        self.lost.iter().map(|range| range.lost_blocks).fold(0, u64::saturating_add)
    }

    /// Returns whether the snapshot in `layer` may have changed since it was taken.
    pub fn is_altered(&self, layer: Layer) -> bool {
        self.alteration.is_some_and(|alteration| layer < alteration.head)
    }

    /// Returns the requested scrub, unless it has ended.
    pub fn running_scrub(&self) -> Option<Scrub> {
        self.scrub.filter(|scrub| scrub.stage == ScrubStage::Running)
    }
}

impl ScrubCounts {
    /// Applies `operation` to each pair of counts.
    #[must_use]
    pub fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            verified_bytes: operation(self.verified_bytes, other.verified_bytes),
            bad_blocks: operation(self.bad_blocks, other.bad_blocks),
            repaired_blocks: operation(self.repaired_blocks, other.repaired_blocks),
            divergent_blocks: operation(self.divergent_blocks, other.divergent_blocks),
            lost_blocks: operation(self.lost_blocks, other.lost_blocks),
            unread_blocks: operation(self.unread_blocks, other.unread_blocks),
        }
    }
}

impl IntegrityEvent {
    pub(crate) fn describe(self, volume: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ScrubStarted => write!(f, "scrub of volume {volume} was requested"),
            Self::ScrubCanceled => write!(f, "scrub of volume {volume} was canceled"),
            Self::ScrubFinished(counts) => write!(
                f,
                "scrub of volume {volume} finished: {} bad, {} repaired, {} divergent, {} lost and {} unread blocks",
                counts.bad_blocks,
                counts.repaired_blocks,
                counts.divergent_blocks,
                counts.lost_blocks,
                counts.unread_blocks
            ),
            Self::AcceptanceRequested { start, end } => write!(
                f,
                "an operator accepted the lost blocks of volume {volume} in bytes {start}-{}",
                end.saturating_sub(1)
            ),
            Self::LostBlocksAccepted(blocks) => {
                write!(
                    f,
                    "{blocks} lost blocks of volume {volume} were made readable and may hold wrong data"
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(layer: u32, start: u64) -> LostRange {
        (Layer(layer), start, start + 1, 1).into()
    }

    #[test]
    fn touching_ranges_of_one_layer_are_joined() {
        let merged = merge_lost_ranges(vec![block(1, 2), block(0, 1), block(0, 3), block(0, 0), block(0, 1)]);
        assert_eq!(merged, [(Layer(0), 0, 2, 2).into(), block(0, 3), block(1, 2)]);
    }

    #[test]
    fn excess_ranges_are_merged_across_the_smallest_gaps() {
        let far = (1..LOST_RANGES_MAX as u64 - 1).map(|index| block(0, index << 20));
        let all = Vec::from_iter(far.chain((0..1000).map(|index| block(0, index * 3))).chain([block(1, 0)]));
        let merged = merge_lost_ranges(all.clone());
        assert_eq!(merged.len(), LOST_RANGES_MAX);
        assert_eq!(merged[0], LostRange { layer: Layer(0), start: 0, end: 2998, lost_blocks: 1000 });
        assert!(all.iter().all(|range| merged.iter().any(|outer| outer.contains(range))));
        let layers = Vec::from_iter((0..1000).map(|layer| block(layer, 0)));
        assert_eq!(merge_lost_ranges(layers.clone()), layers, "no layer is dropped");
    }
}
