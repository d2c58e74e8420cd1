//! A worker that issues random requests one at a time and checks them against the model.

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, World};
use ashlar_replication::{ByteRange, LocalPeer, Shard, ShardError};
use ashlar_sim::model::{Violation, WriteId};
use ashlar_sim::random::Random;
use ashlar_sim::value::Value;
use ashlar_sim::world::SimWorld;
use ashlar_store::ids::Blocks;
use ashlar_store::lane::ReadData;

use super::node::{MirrorVolume, Node};
use super::{BLOCKS, EXTENTS, HALF_BLOCK, SHARDS, SUB_BLOCK_WRITE_BLOCKS, halves};

/// Maximum request size in blocks.
pub(super) const RANGE_MAX: u32 = 6;

/// Returns whether `error` reports only blocks that may be lost.
pub(super) fn is_excused(error: &ShardError, losable: &[u32]) -> bool {
    matches!(error, ShardError::Unrecovered { blocks, .. } if blocks.iter().all(|block| losable.contains(block)))
}

pub(super) struct Worker {
    node: Node,
    volume: Rc<MirrorVolume>,
    random: Random,
}

impl Worker {
    pub(super) fn new(node: &Node, volume: &Rc<MirrorVolume>, random: Random) -> Self {
        Self { node: node.clone(), volume: Rc::clone(volume), random }
    }

    fn shard(&self, extent: u32) -> &Shard<SimWorld, LocalPeer<SimWorld>> {
        self.volume.shard(0, extent % SHARDS).expect("all shards are open")
    }

    fn check(&self, result: Result<(), Violation>) {
        if let Err(violation) = result {
            self.node.fail(violation.to_string());
        }
    }

    fn note(&self, message: &str, extent: u32, blocks: Blocks) {
        self.node.world.simulation().note(format!("{message} extent {extent} blocks {blocks}"));
    }

    fn range(&mut self) -> (u32, Blocks) {
        let extent = self.random.below(u64::from(EXTENTS)) as u32;
        let count = self.random.between(1, u64::from(RANGE_MAX)) as u32;
        let first = self.random.below(u64::from(BLOCKS - count + 1)) as u32;
        (extent, Blocks::new(first, count).expect("block range fits in an extent"))
    }

    fn value(&mut self) -> Value {
        Value::new(&mut self.random)
    }

    /// Issues requests until the process dies or the workload is stopped.
    pub(super) async fn work(mut self) {
        while !self.node.closing.get() {
            let (extent, blocks) = self.range();
            match self.random.below(100) {
                0..45 => self.write(extent, blocks).await,
                45..55 => self.write_unaligned(extent).await,
                55..63 => self.clear(extent, blocks).await,
                63..66 => self.clear(extent, Blocks::ALL).await,
                66..93 => self.read(extent, blocks).await,
                93..97 => self.flush().await,
                _ => self.node.world.sleep(Duration::from_micros(self.random.below(3_000))).await,
            }
        }
        self.node.workers.set(self.node.workers.get() - 1);
        self.node.changed.notify_all();
    }

    /// Records the result of an update in the model.
    fn record_result(&self, write: WriteId, result: Result<(), ShardError>) {
        let mut model = self.node.mirror.model.borrow_mut();
        match result {
            Ok(()) => model.acknowledge(write),
            Err(ShardError::NoSpace { .. }) => model.reject(write),
            Err(error) => self.node.fail(format!("update failed: {error}")),
        }
    }

    async fn write(&mut self, extent: u32, blocks: Blocks) {
        let mut buffer = self.node.world.buffer(blocks.count() as usize).await;
        let value = self.value();
        for (address, half) in halves(extent, blocks).zip(buffer.chunks_exact_mut(HALF_BLOCK)) {
            value.fill(address, half);
        }
        self.note(&format!("{value:x?}"), extent, blocks);
        let write =
            self.node.mirror.model.borrow_mut().write(halves(extent, blocks).map(|address| (address, value)));
        let _request = self.node.track_request(format!("write of extent {extent} blocks {blocks}"));
        let result = self.shard(extent).write(extent, blocks, buffer.freeze()).await;
        self.record_result(write, result.map(drop));
    }

    /// Writes one to three half blocks near the start of an extent.
    async fn write_unaligned(&mut self, extent: u32) {
        let count = self.random.between(1, 3) as usize;
        let first = self.random.below(u64::from(2 * SUB_BLOCK_WRITE_BLOCKS) - count as u64 + 1) as usize;
        let end = (first + count).div_ceil(2);
        let blocks =
            Blocks::new(first as u32 / 2, (end - first / 2) as u32).expect("block range fits in an extent");
        let range = ByteRange { blocks, skip: first % 2 * HALF_BLOCK, len: count * HALF_BLOCK };
        let value = self.value();
        let changed: Vec<u64> = halves(extent, blocks).skip(first % 2).take(count).collect();
        let mut bytes = vec![0; range.len];
        for (address, half) in changed.iter().zip(bytes.chunks_exact_mut(HALF_BLOCK)) {
            value.fill(*address, half);
        }
        self.note(&format!("{value:x?} at +{} for {}", range.skip, range.len), extent, blocks);
        let values = changed.into_iter().map(|address| (address, value));
        let write = self.node.mirror.model.borrow_mut().write(values);
        let _request = self.node.track_request(format!("partial write of extent {extent} blocks {blocks}"));
        let losable = self.node.mirror.losable(extent, blocks);
        match self.shard(extent).write_unaligned(extent, range, &bytes).await {
            Err(error) if is_excused(&error, &losable) => self.node.mirror.model.borrow_mut().reject(write),
            result => self.record_result(write, result.map(drop)),
        }
    }

    pub(super) async fn clear(&self, extent: u32, blocks: Blocks) {
        self.note("clear", extent, blocks);
        let used = if blocks == Blocks::ALL {
            Blocks::new(0, BLOCKS).expect("block range is nonempty")
        } else {
            blocks
        };
        let values = halves(extent, used).map(|address| (address, Value::Zero));
        let write = self.node.mirror.model.borrow_mut().write(values);
        let _request = self.node.track_request(format!("clearing of extent {extent} blocks {blocks}"));
        let result = self.shard(extent).clear(extent, blocks).await;
        self.record_result(write, result);
    }

    async fn flush(&mut self) {
        let flush = self.node.mirror.model.borrow_mut().flush();
        let _request = self.node.track_request("flush".to_owned());
        match self.volume.flush().await {
            Ok(()) => self.node.mirror.model.borrow_mut().flushed(flush),
            Err(error) => self.node.fail(format!("flush failed: {error}")),
        }
    }

    pub(super) async fn read(&self, extent: u32, blocks: Blocks) {
        let read = self.node.mirror.model.borrow_mut().read(halves(extent, blocks));
        let _request = self.node.track_request(format!("read of extent {extent} blocks {blocks}"));
        let losable = self.node.mirror.losable(extent, blocks);
        let result = self.shard(extent).read(extent, blocks).await;
        let mut model = self.node.mirror.model.borrow_mut();
        match result {
            Ok(ReadData::Zeroes) => {
                self.note("zeroes in", extent, blocks);
                self.check(model.check_zero_read(read));
            }
            Ok(ReadData::Buffer(bytes)) => {
                let found = halves(extent, blocks).zip(bytes.chunks_exact(HALF_BLOCK));
                let found: Vec<_> = found.map(|(address, bytes)| Value::decode(address, bytes)).collect();
                self.note(&format!("read {found:x?}"), extent, blocks);
                let torn = (blocks.first()..blocks.end())
                    .zip(found.chunks_exact(BLOCK_BYTES / HALF_BLOCK))
                    .find(|(block, halves)| *block >= SUB_BLOCK_WRITE_BLOCKS && halves[0] != halves[1]);
                if let Some((block, halves)) = torn {
                    self.node.fail(format!("block {block} of extent {extent} is torn: {halves:x?} (S9)"));
                }
                self.check(model.check_read(read, &bytes));
            }
            Err(error) => {
                model.read_failed(read);
                if !is_excused(&error, &losable) {
                    self.node.fail(format!("read failed: {error}"));
                }
            }
        }
    }
}
