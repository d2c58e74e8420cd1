//! Bodies of the journal records for damaged shards (PROTOCOL S22).

use ashlar_io::{SegmentIndex, VolumeId};
use uuid::Uuid;
use zerocopy::little_endian::{U16, U32};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::ids::{Blocks, Delta, ExtentIndex, Layer, SegmentId, ShardId, ShardIndex};

/// Encodes an unknown [`Repaired::top`].
const TOP_UNKNOWN: u32 = u32::MAX;

/// Blocks that are no longer uncertain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Repaired {
    pub shard: ShardId,
    pub index: ExtentIndex,
    pub blocks: Blocks,
    pub delta: Delta,
    /// See [`super::ShardDamage::top`].
    pub top: Option<Layer>,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct RawShardId {
    volume: [u8; 16],
    segment: U32,
    shard: U32,
}

impl From<ShardId> for RawShardId {
    fn from(ShardId { segment, index }: ShardId) -> Self {
        Self { volume: segment.volume.0.into_bytes(), segment: segment.index.0.into(), shard: index.0.into() }
    }
}

impl RawShardId {
    pub(super) fn get(&self) -> ShardId {
        let segment = SegmentId {
            volume: VolumeId(Uuid::from_bytes(self.volume)),
            index: SegmentIndex(self.segment.get()),
        };
        ShardId { segment, index: ShardIndex(self.shard.get()) }
    }
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct RawRepaired {
    shard: RawShardId,
    index: U32,
    first: U16,
    count: U16,
    first_layer: U32,
    last_layer: U32,
    top: U32,
}

impl From<Repaired> for RawRepaired {
    fn from(Repaired { shard, index, blocks, delta, top }: Repaired) -> Self {
        Self {
            shard: shard.into(),
            index: index.0.into(),
            first: (blocks.first() as u16).into(),
            count: (blocks.count() as u16).into(),
            first_layer: delta.first().0.into(),
            last_layer: delta.last().0.into(),
            top: top.map_or(TOP_UNKNOWN, |top| top.0).into(),
        }
    }
}

impl RawRepaired {
    /// Returns `None` if the extent, the blocks or the layers are invalid.
    pub(super) fn get(&self) -> Option<Repaired> {
        let index = ExtentIndex(self.index.get());
        if index.is_pack() {
            return None;
        }
        Some(Repaired {
            shard: self.shard.get(),
            index,
            blocks: Blocks::new(self.first.get().into(), self.count.get().into())?,
            delta: Delta::new(
                self.first_layer.get().checked_sub(1).map(Layer),
                Layer(self.last_layer.get()),
            )?,
            top: (self.top.get() != TOP_UNKNOWN).then_some(Layer(self.top.get())),
        })
    }
}
