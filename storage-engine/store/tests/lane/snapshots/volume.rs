//! A formatted device, and one shard of a volume on it. Each block holds a number, or 0 for zeroes.

use std::collections::BTreeSet;

use ashlar_io::{BLOCK_BYTES, Buffer, NodeId, PoolId, SegmentIndex, VolumeId, World};
use ashlar_sim::disk::Content;
use ashlar_sim::world::SimWorld;
use ashlar_store::device::{self, Depth, Finding, Severity};
use ashlar_store::format::{BlockLocation, CatalogImage, Slab, SlabHeader, Slot, Superblock};
use ashlar_store::lane::{
    Ancestor, BufferSource, Change, Head, Lane, LaneConfig, LaneError, Lineage, ReadData, Reclaimed,
    Retention, View, Write,
};
use ashlar_store::{
    Blocks, Checksummer, Delta, EXTENT_BLOCKS, ExtentId, ExtentIndex, Layer, SegmentId, ShardId, ShardIndex,
};
use uuid::Uuid;

use super::Outcome;
use crate::lane::fixture::{DEVICE, Fixture, embed_crc};

pub(crate) type SimLane = Lane<SimWorld>;

/// Blocks per request, which is the size of the largest simulated buffer.
pub(super) const CHUNK: u32 = 32;

/// Splits the first `count` blocks of an extent into requests.
pub(super) fn chunks(count: u32) -> impl Iterator<Item = Blocks> {
    (0..count).step_by(CHUNK as usize).map(move |first| crate::lane::blocks(first, CHUNK.min(count - first)))
}

/// Blocks with odd values embed their own CRC, so all of those have the same CRC (PROTOCOL S7).
fn encode(value: u64, block: &mut [u8]) {
    block.fill(value as u8);
    block[..8].copy_from_slice(&value.to_le_bytes());
    block[BLOCK_BYTES - 8..].copy_from_slice(&value.to_le_bytes());
    if value % 2 == 1 {
        embed_crc(block);
    }
}

/// Returns the number in a block, or `u64::MAX` if it holds anything else.
pub(super) fn decode(block: &[u8]) -> u64 {
    let value = u64::from_le_bytes(block[..8].try_into().expect("eight bytes"));
    let mut expected = [0; BLOCK_BYTES];
    encode(value, &mut expected);
    if block == expected { value } else { u64::MAX }
}

impl Fixture {
    /// Adds a catalog and superblocks, which the offline tools need.
    pub(crate) fn add_superblocks(&self) {
        let catalog = CatalogImage::new(&self.layout, DEVICE, 1, &[]).expect("encode empty catalog");
        for address in self.layout.copies(catalog.slot.first) {
            self.device.poke(address, Content::new(catalog.first.clone()));
        }
        for generation in [1, 2] {
            let superblock = Superblock {
                generation,
                device: DEVICE,
                node: NodeId(Uuid::nil()),
                pool: PoolId(Uuid::nil()),
                layout: self.layout,
                formatted_at: 0,
                non_atomic_writes: false,
                label: Default::default(),
            };
            for address in superblock.copies().map(|copy| self.layout.superblocks()[copy]) {
                let mut block = vec![0; BLOCK_BYTES];
                superblock.encode(&mut block, address);
                self.device.poke(address, Content::new(block));
            }
        }
    }

    /// Opens all lanes, and adds the superblocks the first time.
    pub(super) async fn open_layered(&self, config: LaneConfig) -> Outcome<Vec<SimLane>> {
        if self.device.peek(0) == Content::ZERO {
            self.add_superblocks();
        }
        Ok(self.try_open(&Vec::from_iter(0..self.layout.lanes()), config).await?)
    }

    /// Like [`Self::open_layered`], but returns only lane 0.
    pub(crate) async fn layered_lane(&self) -> SimLane {
        self.open_layered(LaneConfig::default()).await.expect("open lanes").remove(0)
    }

    /// Runs the offline check and returns the findings of one severity. No lane may be open.
    pub(crate) async fn findings(&self, severity: Severity) -> Outcome<Vec<Finding>> {
        let report = device::check(&self.world(), &self.open_disk().await, Depth::Data, |_| {}).await?;
        Ok(report.findings.into_iter().filter(|finding| finding.severity == severity).collect())
    }

    /// Corrupts the blocks that hold `value` in the slabs of a lane.
    pub(super) fn corrupt_value(&self, lane: usize, value: u64) {
        let header = |slab, slot| {
            let address = self.layout.slab(slab).header(slot);
            let location = BlockLocation { device: DEVICE, address };
            SlabHeader::decode(self.device.peek(address).bytes()?, location, &self.layout, slab).ok()
        };
        let is_owned = |slab: &Slab| {
            let headers = Slot::BOTH.into_iter().filter_map(|slot| header(*slab, slot));
            headers
                .max_by_key(|header| header.generation)
                .is_some_and(|header| header.owner == Some(lane as u32))
        };
        let holds = |bytes: &[u8]| bytes[..8] == value.to_le_bytes() && decode(bytes) == value;
        for extent in
            (0..self.layout.slabs()).map(Slab).filter(is_owned).flat_map(|slab| self.layout.extents_of(slab))
        {
            for address in (0..EXTENT_BLOCKS).map(|block| self.layout.extent_block(extent, block)) {
                if self.device.peek(address).bytes().is_some_and(holds) {
                    self.device.corrupt(address);
                }
            }
        }
    }
}

/// What the control plane would know about a volume.
#[derive(Debug, Clone)]
pub(crate) struct Volume {
    pub(crate) shard: ShardId,
    pub(super) ancestors: Vec<Ancestor>,
    pub(super) retention: Retention,
}

impl Volume {
    pub(crate) fn new(number: usize) -> Self {
        let segment =
            SegmentId { volume: VolumeId(Uuid::from_u128(100 + number as u128)), index: SegmentIndex::FIRST };
        let retention = Retention {
            snapshots: BTreeSet::new(),
            head: Head::Live(Layer::BASE),
            lineage: Lineage::Original,
        };
        Self { shard: ShardId { segment, index: ShardIndex(3) }, ancestors: Vec::new(), retention }
    }

    /// Returns a new volume that is a clone of a snapshot of this one.
    pub(super) fn clone_at(&self, layer: Layer, number: usize) -> Self {
        let mut clone = Self::new(number);
        clone.ancestors =
            [Ancestor { shard: self.shard, layer }].iter().chain(&self.ancestors).copied().collect();
        clone.retention.lineage = Lineage::Clone;
        clone
    }

    pub(crate) fn head(&self) -> Layer {
        let Head::Live(head) = self.retention.head else { panic!("the volume is deleted") };
        head
    }

    pub(super) fn delta(&self, view: Layer) -> Delta {
        self.retention.delta_of(view).expect("the view exists")
    }

    pub(crate) fn snapshot(&mut self) -> Layer {
        let layer = self.head();
        self.retention.snapshots.insert(layer);
        self.retention.head = Head::Live(Layer(layer.0 + 1));
        layer
    }

    pub(super) async fn change(&self, fixture: &Fixture, lane: &SimLane, index: u32) -> Change {
        let slot = lane.shard(self.shard).await.expect("add shard");
        lane.set_lineage(slot, self.retention.lineage);
        fixture.change(slot, ExtentId { segment: self.shard.segment, index: ExtentIndex(index) })
    }

    /// Writes `value` to blocks of the head.
    pub(crate) async fn write(
        &self,
        fixture: &Fixture,
        lane: &SimLane,
        index: u32,
        blocks: Blocks,
        value: u64,
    ) -> Result<(), LaneError> {
        let change = self.change(fixture, lane, index).await;
        let values = vec![value; blocks.count() as usize];
        write_values(fixture, lane, self.delta(self.head()), change, blocks, &values).await
    }

    /// Writes `value` to a whole extent of the head.
    pub(super) async fn fill(&self, fixture: &Fixture, lane: &SimLane, index: u32, value: u64) {
        for blocks in chunks(EXTENT_BLOCKS) {
            self.write(fixture, lane, index, blocks, value).await.expect("write blocks");
        }
    }

    pub(crate) async fn zero(
        &self,
        fixture: &Fixture,
        lane: &SimLane,
        index: u32,
        blocks: Blocks,
    ) -> Result<(), LaneError> {
        lane.zero_layer(self.delta(self.head()), self.change(fixture, lane, index).await, blocks).await
    }

    pub(crate) async fn read(
        &self,
        lane: &SimLane,
        view: Layer,
        index: u32,
        blocks: Blocks,
    ) -> Result<Vec<u64>, LaneError> {
        let view = View { shard: self.shard, delta: self.delta(view), ancestors: &self.ancestors };
        Ok(match lane.read_view(view, ExtentIndex(index), blocks, BufferSource::Pool).await? {
            ReadData::Zeroes => vec![0; blocks.count() as usize],
            ReadData::Buffer(buffer) => {
                buffer.as_chunks::<BLOCK_BYTES>().0.iter().map(|block| decode(block)).collect()
            }
        })
    }

    pub(super) async fn reclaim(&self, lane: &SimLane) -> Result<Reclaimed, LaneError> {
        lane.reclaim(self.shard, &self.retention, async |_| {}).await
    }
}

/// Writes one value to each of `blocks`.
pub(super) async fn write_values(
    fixture: &Fixture,
    lane: &SimLane,
    delta: Delta,
    change: Change,
    blocks: Blocks,
    values: &[u64],
) -> Result<(), LaneError> {
    let mut buffer = fixture.world().spare_buffer(values.len());
    for (block, value) in buffer.as_chunks_mut::<BLOCK_BYTES>().0.iter_mut().zip(values) {
        encode(*value, block);
    }
    let checksums: Vec<_> = Checksummer::new(change.extent).checksums(blocks.first(), &buffer).collect();
    let write = Write { change, blocks, checksums: &checksums, data: &buffer.freeze() };
    lane.write_layer(delta, &write).await
}
