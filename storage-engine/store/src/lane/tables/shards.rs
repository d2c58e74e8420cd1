//! The in-memory state of a shard: its watermarks and its uncommitted records (PROTOCOL S1).

use std::collections::VecDeque;

use smallvec::SmallVec;

use crate::checksum::Checksum;
use crate::format::shard::{ShardSlot, ShardStage};
use crate::format::{ChangeSubject, Record, ShardEntry, Tag, TagKind};
use crate::ids::{Blocks, Layer, ShardId, Version};
use crate::lane::layer_types::LayerUpdate;
use crate::lane::types::{TailKind, TailRecord, Verdict};

/// The checksums of one write, stored inline for up to 16 KiB of data.
pub(in crate::lane) type WriteChecksums = SmallVec<Checksum, 4>;

/// Operation of an uncommitted record.
#[derive(Debug, Clone)]
pub(in crate::lane) enum UncommittedKind {
    Write {
        blocks: Blocks,
        checksums: WriteChecksums,
    },
    Zero {
        blocks: Blocks,
    },
    Free,
    /// An unused sequence number. Only the subject's shard and version are meaningful.
    Empty,
    /// A change to a layer. The subject's physical extent is meaningless.
    Layered {
        kind: TagKind,
        layer: Layer,
        blocks: Blocks,
        checksums: WriteChecksums,
    },
}

/// A record above its shard's commit watermark (PROTOCOL S1).
#[derive(Debug, Clone)]
pub(in crate::lane) struct Uncommitted {
    /// Record number, updated when the record is carried forward.
    pub(in crate::lane) record: u64,
    pub(in crate::lane) subject: ChangeSubject,
    pub(in crate::lane) kind: UncommittedKind,
}

impl Uncommitted {
    /// Converts to a [`TailRecord`] with all blocks marked valid.
    pub(in crate::lane) fn report(&self) -> TailRecord {
        let kind = match &self.kind {
            UncommittedKind::Write { blocks, checksums } => {
                let checksums = checksums.iter().map(|checksum| (*checksum, Verdict::Valid)).collect();
                TailKind::Write { blocks: *blocks, checksums }
            }
            UncommittedKind::Zero { blocks } => TailKind::Zero { blocks: *blocks },
            UncommittedKind::Free => TailKind::Free,
            UncommittedKind::Empty | UncommittedKind::Layered { .. } => TailKind::Empty,
        };
        let ChangeSubject { index, version, origin, .. } = self.subject;
        TailRecord { extent: index, version, origin, kind }
    }
}

/// What a shard has taken from the unreserved space of its pool (SNAPSHOTS F9). It is not persisted.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::lane) struct Excess {
    pub(in crate::lane) extents: u64,
    /// The number of the shard's homes and packs for which `extents` is valid.
    pub(in crate::lane) allocated: u64,
}

/// Per-shard state of a lane.
#[derive(Debug)]
pub(in crate::lane) struct ShardState {
    pub(in crate::lane) id: ShardId,
    pub(in crate::lane) committed: Version,
    pub(in crate::lane) base: Version,
    pub(in crate::lane) stage: ShardStage,
    pub(in crate::lane) uncommitted: VecDeque<Uncommitted>,
    /// Whether the shard is queued in [`Tables::pending_marks`].
    ///
    /// [`Tables::pending_marks`]: crate::lane::tables::Tables::pending_marks
    pub(in crate::lane) mark_pending: bool,
    pub(in crate::lane) excess: Excess,
}

impl ShardState {
    pub(in crate::lane) fn new(id: ShardId) -> Self {
        Self {
            id,
            committed: Version::ZERO,
            base: Version::ZERO,
            stage: ShardStage::Live,
            uncommitted: VecDeque::new(),
            mark_pending: false,
            excess: Excess::default(),
        }
    }

    /// Restores a shard from a root entry or journal record.
    pub(in crate::lane) fn from_entry(entry: &ShardEntry) -> Self {
        Self {
            id: entry.shard,
            committed: entry.committed,
            base: entry.base,
            stage: entry.stage,
            uncommitted: VecDeque::new(),
            mark_pending: false,
            excess: Excess::default(),
        }
    }

    /// Returns the shard's on-disk entry.
    pub(in crate::lane) fn entry(&self, slot: ShardSlot) -> ShardEntry {
        ShardEntry { shard: self.id, slot, committed: self.committed, base: self.base, stage: self.stage }
    }

    pub(super) fn assert_consistent(&self) {
        let versions = self.uncommitted.iter().map(|record| record.subject.version);
        debug_assert!(versions.clone().is_sorted(), "uncommitted records are in version order");
        debug_assert!(
            versions.min().is_none_or(|oldest| oldest > self.committed),
            "committed records are dropped"
        );
    }

    /// Returns the version of the newest replicated change.
    #[inline]
    pub(in crate::lane) fn newest_version(&self) -> Version {
        self.uncommitted.back().map_or(self.committed, |record| record.subject.version)
    }

    /// Advances the commit watermark to `version`. Returns whether it moved.
    pub(in crate::lane) fn commit(&mut self, version: Version) -> bool {
        self.commit_with(version, drop)
    }

    /// Like [`ShardState::commit`], and passes the heap-allocated checksums of committed writes to `release`.
    #[inline]
    pub(super) fn commit_with(&mut self, version: Version, mut release: impl FnMut(WriteChecksums)) -> bool {
        if version <= self.committed {
            return false;
        }
        self.committed = version;
        while let Some(record) = self.uncommitted.front_mut()
            && record.subject.version <= version
        {
            // Moving the whole record out can compile to a copy byte by byte, which costs a tenth of a write.
            if let UncommittedKind::Write { checksums, .. } | UncommittedKind::Layered { checksums, .. } =
                &mut record.kind
                && checksums.spilled()
            {
                release(std::mem::take(checksums));
            }
            self.uncommitted.pop_front();
        }
        debug_assert!(
            self.uncommitted.back().is_none_or(|newest| newest.subject.version > version),
            "a commit drops all records up to its version"
        );
        if self.uncommitted.is_empty() {
            // Rewinds the ring, so that the next records reuse memory that is in the CPU cache.
            self.uncommitted.clear();
        }
        true
    }

    /// Retains a record, sorted by version, until it is committed. Records usually arrive in order, except those that
    /// waited for an extent to be allocated.
    #[inline(always)]
    pub(in crate::lane) fn track_uncommitted(&mut self, record: Uncommitted) {
        if record.subject.version > self.newest_version() {
            self.uncommitted.push_back(record);
        } else {
            self.track_out_of_order(record);
        }
    }

    #[cold]
    fn track_out_of_order(&mut self, record: Uncommitted) {
        let version = record.subject.version;
        if version > self.committed {
            let index = self.uncommitted.partition_point(|other| other.subject.version <= version);
            self.uncommitted.insert(index, record);
        }
    }
}

impl Uncommitted {
    /// Returns the change to a layer that the record describes, if any.
    pub(in crate::lane) fn layer_update(&self) -> Option<LayerUpdate> {
        let UncommittedKind::Layered { kind, layer, blocks, ref checksums } = self.kind else { return None };
        let tag = Tag { kind, layer, index: self.subject.index, blocks };
        Some(LayerUpdate { version: self.subject.version, tag, checksums: checksums.to_vec() })
    }
}

/// Builds the carried-forward copy of a record.
pub(in crate::lane) fn carried(old: &Uncommitted) -> Record<'_> {
    let subject = ChangeSubject { carried: true, ..old.subject };
    match &old.kind {
        UncommittedKind::Write { blocks, checksums } => {
            Record::Write { subject, blocks: *blocks, checksums: checksums[..].into(), log_address: None }
        }
        UncommittedKind::Zero { blocks } => Record::Zero { subject, blocks: *blocks },
        UncommittedKind::Free => Record::Free { subject },
        &UncommittedKind::Layered { kind, layer, blocks, ref checksums } => {
            let tag = Tag { kind, layer, index: subject.index, blocks };
            Record::Updated { subject, tag, checksums: checksums[..].into() }
        }
        UncommittedKind::Empty => {
            Record::Empty { shard: subject.shard, version: subject.version, carried: true }
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::{PrimaryEpoch, SegmentIndex, VolumeId};
    use uuid::Uuid;

    use super::*;
    use crate::ids::{SegmentId, ShardIndex};

    #[test]
    fn out_of_order_records_are_kept_until_committed() {
        let segment = SegmentId { volume: VolumeId(Uuid::nil()), index: SegmentIndex::FIRST };
        let mut shard = ShardState::new(ShardId { segment, index: ShardIndex(0) });
        let version = |sequence| Version { epoch: PrimaryEpoch(1), sequence };
        for sequence in [1, 3, 4, 2] {
            let subject = ChangeSubject::empty(ShardSlot(0), version(sequence));
            shard.track_uncommitted(Uncommitted { record: 0, subject, kind: UncommittedKind::Empty });
        }
        assert!(shard.commit(version(2)));
        assert!(!shard.commit(version(2)));
        let left: Vec<_> = shard.uncommitted.iter().map(|record| record.subject.version.sequence).collect();
        assert_eq!(left, [3, 4]);
    }
}
