//! Decodes and validates the body of a journal record.

use ashlar_io::{SegmentIndex, VolumeId};
use uuid::Uuid;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, KnownLayout, Unaligned};

use super::{
    BadRecord, ChangeSubject, FLAG_CARRIED, FLAG_COPY, FLAG_LOGGED, HEAD_BYTES, RawAllocate, RawBlocks,
    RawFree, RawImported, RawMark, RawResolved, RawShard, RawSlab, RawVersion, Record, RecordChecksums, kind,
};
use crate::checksum::Checksum;
use crate::format::damage_record::{RawRepaired, RawShardId};
use crate::format::layout::{Layout, PhysicalExtent, Slab};
use crate::format::pack::{RawTag, TagKind};
use crate::format::root::ShardEntry;
use crate::format::shard::{Origin, ShardSlot};
use crate::ids::{Blocks, COUNTER_MAX, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex};

/// Decoder for one record body.
pub(super) struct Body<'a, 'l> {
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) bytes: &'a [u8],
    pub(super) layout: &'l Layout,
}

impl<'a> Body<'a, '_> {
    pub(super) fn decode(&self) -> Result<Record<'a>, BadRecord> {
        let allowed = match self.kind {
            kind::WRITE => FLAG_COPY | FLAG_CARRIED | FLAG_LOGGED,
            kind::ZERO..=kind::FREE => FLAG_COPY | FLAG_CARRIED,
            kind::EMPTY | kind::UPDATED => FLAG_CARRIED,
            kind::PLACED => FLAG_COPY | FLAG_LOGGED,
            _ => 0,
        };
        if self.flags & !allowed != 0 {
            return Err(BadRecord::Flags(self.flags));
        }
        Ok(match self.kind {
            kind::WRITE => self.write()?,
            kind::ZERO => {
                let (subject, blocks) = self.blocks(self.exact()?)?;
                Record::Zero { subject, blocks }
            }
            kind::ALLOCATE => {
                let raw: &RawAllocate = self.exact()?;
                let segment = SegmentId {
                    volume: VolumeId(Uuid::from_bytes(raw.volume)),
                    index: SegmentIndex(raw.segment.get()),
                };
                let subject = self.subject(raw.extent, raw.shard, raw.index, raw.version)?;
                Record::Allocate { subject, extent_id: ExtentId { segment, index: subject.index } }
            }
            kind::FREE => {
                let raw: &RawFree = self.exact()?;
                Record::Free { subject: self.subject(raw.extent, raw.shard, raw.index, raw.version)? }
            }
            kind::COMMITTED => {
                let raw: &RawMark = self.exact()?;
                Record::Committed { shard: ShardSlot(raw.shard.get()), version: raw.version.get() }
            }
            kind::SHARD => self.shard()?,
            kind::SHARD_REMOVED => {
                let raw: &U32 = self.exact()?;
                Record::ShardRemoved { shard: ShardSlot(raw.get()) }
            }
            kind::SLAB_ACQUIRED => {
                let (slab, generation) = self.slab()?;
                Record::SlabAcquired { slab, generation }
            }
            kind::SLAB_RELEASED => {
                let (slab, generation) = self.slab()?;
                Record::SlabReleased { slab, generation }
            }
            kind::EMPTY => {
                let raw: &RawMark = self.exact()?;
                Record::Empty {
                    shard: ShardSlot(raw.shard.get()),
                    version: raw.version.get(),
                    carried: self.flags & FLAG_CARRIED != 0,
                }
            }
            kind::RESOLVED => {
                let raw: &RawResolved = self.exact()?;
                let block = raw.block.get();
                let checksum = Checksum(raw.checksum.get());
                Blocks::new(block.into(), 1).ok_or(BadRecord::Blocks { first: block, count: 1 })?;
                Record::Resolved { extent: self.extent(raw.extent)?, block, checksum }
            }
            kind::IMPORTED => {
                let raw: &RawImported = self.exact()?;
                Record::Imported { extent: self.extent(raw.extent)?, version: raw.version.get() }
            }
            kind::PLACED | kind::UPDATED => self.tagged()?,
            kind::DAMAGED => Record::Damaged { shard: self.exact::<RawShardId>()?.get() },
            kind::REPAIRED => Record::Repaired(self.exact::<RawRepaired>()?.get().ok_or(BadRecord::Tag)?),
            kind => return Err(BadRecord::Kind(kind)),
        })
    }

    fn bad_size(&self) -> BadRecord {
        BadRecord::Size { kind: self.kind, length: HEAD_BYTES + self.bytes.len() }
    }

    /// Interprets the body as a `T`, requiring an exact size match.
    fn exact<T: FromBytes + KnownLayout + Immutable + Unaligned>(&self) -> Result<&'a T, BadRecord> {
        T::ref_from_bytes(self.bytes).map_err(|_| self.bad_size())
    }

    fn extent(&self, raw: U32) -> Result<PhysicalExtent, BadRecord> {
        let extent = PhysicalExtent(raw.get());
        if self.layout.has_extent(extent) { Ok(extent) } else { Err(BadRecord::Extent(extent)) }
    }

    fn subject(
        &self,
        extent: U32,
        shard: U32,
        index: U32,
        version: RawVersion,
    ) -> Result<ChangeSubject, BadRecord> {
        Ok(ChangeSubject {
            extent: self.extent(extent)?,
            shard: ShardSlot(shard.get()),
            index: ExtentIndex(index.get()),
            version: version.get(),
            origin: if self.flags & FLAG_COPY != 0 { Origin::Copy } else { Origin::Shard },
            carried: self.flags & FLAG_CARRIED != 0,
        })
    }

    fn blocks(&self, raw: &RawBlocks) -> Result<(ChangeSubject, Blocks), BadRecord> {
        let first = raw.first.get();
        let count = raw.count.get();
        let blocks = Blocks::new(first.into(), count.into()).ok_or(BadRecord::Blocks { first, count })?;
        Ok((self.subject(raw.extent, raw.shard, raw.index, raw.version)?, blocks))
    }

    /// Splits the checksums of `count` blocks off `bytes`.
    fn checksums(&self, bytes: &'a [u8], count: u32) -> Result<(RecordChecksums<'a>, &'a [u8]), BadRecord> {
        let (values, rest) =
            <[U32]>::ref_from_prefix_with_elems(bytes, count as usize).map_err(|_| self.bad_size())?;
        Ok((RecordChecksums::encoded(values), rest))
    }

    /// Decodes `rest`, which follows the checksums of `count` blocks and ends the record.
    fn log_address(&self, rest: &[u8], count: u32) -> Result<Option<u64>, BadRecord> {
        if self.flags & FLAG_LOGGED == 0 {
            return if rest.is_empty() { Ok(None) } else { Err(self.bad_size()) };
        }
        if count == 0 {
            return Err(BadRecord::Flags(self.flags));
        }
        let address = U64::ref_from_bytes(rest).map_err(|_| self.bad_size())?.get();
        let in_bounds =
            address.checked_add(count.into()).is_some_and(|end| end <= self.layout.device_blocks());
        if in_bounds { Ok(Some(address)) } else { Err(BadRecord::Address { address, count }) }
    }

    fn write(&self) -> Result<Record<'a>, BadRecord> {
        let (raw, rest) = RawBlocks::ref_from_prefix(self.bytes).map_err(|_| self.bad_size())?;
        let (subject, blocks) = self.blocks(raw)?;
        let (checksums, rest) = self.checksums(rest, blocks.count())?;
        let log_address = self.log_address(rest, blocks.count())?;
        Ok(Record::Write { subject, blocks, checksums, log_address })
    }

    fn tagged(&self) -> Result<Record<'a>, BadRecord> {
        let (raw, rest) = RawBlocks::ref_from_prefix(self.bytes).map_err(|_| self.bad_size())?;
        let (tag, rest) = RawTag::ref_from_prefix(rest).map_err(|_| self.bad_size())?;
        let (subject, blocks) = self.blocks(raw)?;
        let tag = tag.decode().ok_or(BadRecord::Tag)?;
        let count = if tag.kind == TagKind::Data { blocks.count() } else { 0 };
        let (checksums, rest) = self.checksums(rest, count)?;
        let log_address = self.log_address(rest, count)?;
        match self.kind {
            kind::UPDATED if tag.index == subject.index && tag.blocks == blocks => {
                Ok(Record::Updated { subject, tag, checksums })
            }
            kind::PLACED if tag.kind != TagKind::Data || tag.blocks.count() == blocks.count() => {
                Ok(Record::Placed { subject, blocks, tag, checksums, log_address })
            }
            _ => Err(BadRecord::Tag),
        }
    }

    fn shard(&self) -> Result<Record<'a>, BadRecord> {
        let raw: &RawShard = self.exact()?;
        let flags = raw.flags.get();
        let stage = ShardEntry::decode_flags(flags).ok_or(BadRecord::Flags(flags as u8))?;
        let segment = SegmentId {
            volume: VolumeId(Uuid::from_bytes(raw.volume)),
            index: SegmentIndex(raw.segment.get()),
        };
        Ok(Record::Shard(ShardEntry {
            slot: ShardSlot(raw.slot.get()),
            shard: ShardId { segment, index: ShardIndex(raw.shard.get()) },
            stage,
            committed: raw.committed.get(),
            base: raw.base.get(),
        }))
    }

    fn slab(&self) -> Result<(Slab, u64), BadRecord> {
        let raw: &RawSlab = self.exact()?;
        let slab = Slab(raw.slab.get());
        if !self.layout.has_slab(slab) {
            return Err(BadRecord::Slab(slab));
        }
        let generation = raw.generation.get();
        if generation <= COUNTER_MAX {
            Ok((slab, generation))
        } else {
            Err(BadRecord::Generation(generation))
        }
    }
}
