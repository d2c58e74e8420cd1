//! A worker that issues random requests one at a time and checks them against the model.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, World};
use ashlar_sim::forge::forge;
use ashlar_sim::model::Violation;
use ashlar_sim::random::Random;
use ashlar_sim::value::Value;
use ashlar_sim::world::SimWorld;
use ashlar_store::Checksummer;
use ashlar_store::checksum::Checksum;
use ashlar_store::ids::{Blocks, Version};
use ashlar_store::lane::{Change, Lane, LaneError, Order, Origin, ReadData, Write};

use super::Engine;
use super::addresses::{BLOCKS, EXTENTS, address, addresses};
use super::media_faults::{Damage, Medium};
use super::shard::{Acknowledged, Shard};
use super::state::{ProcessState, State};

/// Maximum request size in blocks.
const RANGE_MAX: u64 = 6;

/// Returns the reserved checksum value to forge for `block`, before remapping (PROTOCOL S4).
fn reserved_checksum(block: u32) -> Checksum {
    Checksum(block % (Checksum::LOST.0 + 1))
}

pub(super) struct Worker {
    engine: Engine,
    world: SimWorld,
    lanes: Vec<Lane<SimWorld>>,
    process_state: Rc<ProcessState>,
    random: RefCell<Random>,
}

impl Worker {
    pub(super) fn new(
        engine: &Engine,
        world: &SimWorld,
        lanes: &[Lane<SimWorld>],
        process_state: &Rc<ProcessState>,
        random: Random,
    ) -> Self {
        Self {
            engine: engine.clone(),
            world: world.clone(),
            lanes: lanes.to_vec(),
            process_state: Rc::clone(process_state),
            random: RefCell::new(random),
        }
    }

    fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    fn state(&self) -> std::cell::RefMut<'_, State> {
        self.engine.state.borrow_mut()
    }

    fn fail(&self, message: impl Into<String>) {
        self.world.simulation().fail(message);
    }

    fn check(&self, result: Result<(), Violation>) {
        if let Err(violation) = result {
            self.fail(violation.to_string());
        }
    }

    fn lane(&self, extent: u32) -> &Lane<SimWorld> {
        &self.lanes[self.engine.state.borrow().shards[Shard::index_of(extent)].lane]
    }

    fn range(&self) -> (u32, Blocks) {
        let mut random = self.random.borrow_mut();
        let extent = random.below(u64::from(EXTENTS)) as u32;
        let count = random.between(1, RANGE_MAX) as u32;
        let first = random.below(u64::from(BLOCKS - count + 1)) as u32;
        (extent, Blocks::new(first, count).expect("block range fits in an extent"))
    }

    /// Issues requests until the process dies or the workload is stopped.
    pub(super) async fn work(self) {
        while !self.process_state.closing.get() {
            let (extent, blocks) = self.range();
            match self.below(100) {
                0..55 => self.write(extent, blocks).await,
                55..63 => self.zero(extent, blocks).await,
                63..67 => self.free(extent).await,
                67..69 => self.lane(extent).request_checkpoint(),
                69..90 => self.read(extent, blocks).await,
                90..94 => self.flush().await,
                94..98 => self.commit(extent),
                _ => self.world.sleep(Duration::from_millis(self.below(700))).await,
            }
        }
        self.process_state.workers.set(self.process_state.workers.get() - 1);
        self.process_state.changed.notify_all();
    }

    /// Waits for overlapping updates, then assigns a version.
    async fn start(&self, extent: u32, blocks: Blocks) -> (Change, Order) {
        loop {
            let ended = {
                let mut state = self.state();
                let shard = &mut state.shards[Shard::index_of(extent)];
                if !shard.is_busy(extent, blocks) {
                    let version = shard.start(extent, blocks, self.world.simulation().now_ns());
                    let order = shard.order;
                    let shard = shard.slot;
                    let extent = Shard::extent(extent);
                    return (Change { shard, extent, version, origin: Origin::Shard }, order);
                }
                Rc::clone(&shard.ended)
            };
            ended.notified().await;
        }
    }

    fn end(&self, extent: u32, version: Version, wrote: Option<Blocks>) {
        self.process_state.acknowledged.notify_all();
        let durable = !self.engine.volatile;
        let acknowledged = Acknowledged { extent, wrote, durable };
        self.state().shards[Shard::index_of(extent)].end(version, Some(acknowledged));
    }

    async fn write(&self, extent: u32, blocks: Blocks) {
        let mut buffer = self.world.buffer(blocks.count() as usize).await;
        let (change, order) = self.start(extent, blocks).await;
        let forges = addresses(extent, blocks).all(|address| self.state().should_forge(address));
        let new_value = if forges { Value::forged } else { Value::new };
        let value = new_value(&mut self.random.borrow_mut());
        let checksummer = Checksummer::new(change.extent);
        for (block, bytes) in (blocks.first()..).zip(buffer.chunks_exact_mut(BLOCK_BYTES)) {
            value.fill(address(extent, block), bytes);
            if forges {
                forge(change.extent, block, bytes, reserved_checksum(block).0);
            }
        }
        let checksums: Vec<Checksum> = if forges && self.world.bug(Bug::ChecksumCodeNotRemapped) {
            (blocks.first()..blocks.end()).map(reserved_checksum).collect()
        } else {
            checksummer.checksums(blocks.first(), &buffer).collect()
        };
        let write = self.state().model.write(addresses(extent, blocks).map(|address| (address, value)));
        let data = buffer.freeze();
        self.note(&change, blocks, &format!("{value:x?}"));
        let request = Write { change, blocks, checksums: &checksums, data: &data, order };
        match self.lane(extent).write(&request).await {
            Ok(()) => {
                self.state().model.acknowledge(write);
                self.end(extent, change.version, Some(blocks));
            }
            Err(LaneError::NoSpace { .. }) => {
                self.state().model.reject(write);
                // Fill the assigned sequence number (PROTOCOL S3).
                if let Err(error) = self.lane(extent).empty(change.shard, change.version).await {
                    self.fail(format!("failed to record unused sequence number: {error}"));
                }
                self.end(extent, change.version, None);
            }
            Err(error) => self.fail(format!("write failed: {error}")),
        }
    }

    fn note(&self, change: &Change, blocks: Blocks, message: &str) {
        let Change { extent, version, .. } = change;
        self.world.simulation().note(format!("{message} {version} extent {} blocks {blocks}", extent.index));
    }

    async fn zero(&self, extent: u32, blocks: Blocks) {
        let (change, _) = self.start(extent, blocks).await;
        self.note(&change, blocks, "zero");
        let write = self.state().model.write(addresses(extent, blocks).map(|address| (address, Value::Zero)));
        match self.lane(extent).zero(change, blocks).await {
            Ok(()) => {
                self.state().model.acknowledge(write);
                self.end(extent, change.version, None);
            }
            Err(error) => self.fail(format!("zeroing failed: {error}")),
        }
    }

    async fn free(&self, extent: u32) {
        let (change, _) = self.start(extent, Blocks::ALL).await;
        self.note(&change, Blocks::ALL, "free");
        let all = (0..BLOCKS).map(|block| (address(extent, block), Value::Zero));
        let write = self.state().model.write(all);
        match self.lane(extent).free(change).await {
            Ok(()) => {
                self.state().model.acknowledge(write);
                self.end(extent, change.version, None);
            }
            Err(error) => self.fail(format!("freeing failed: {error}")),
        }
    }

    async fn flush(&self) {
        let flush = self.state().model.flush();
        let through: Vec<Vec<Version>> =
            self.state().shards.iter().map(|shard| shard.acknowledged.keys().copied().collect()).collect();
        for lane in &self.lanes {
            if let Err(error) = lane.flush().await {
                return self.fail(format!("flush failed: {error}"));
            }
        }
        let mut state = self.state();
        state.model.flushed(flush);
        for (shard, through) in state.shards.iter_mut().zip(&through) {
            shard.flushed(through);
        }
    }

    /// Advances the commit watermark over updates that are complete and durable.
    fn commit(&self, extent: u32) {
        let mut state = self.state();
        let shard = &mut state.shards[Shard::index_of(extent)];
        let complete = shard.complete();
        let volatile = shard.acknowledged.iter().find(|(_, acknowledged)| !acknowledged.durable);
        let durable = match volatile {
            Some((first, _)) => shard.assigned.range(..first).next_back().copied().unwrap_or(Version::ZERO),
            None => complete,
        };
        let version = complete.min(durable);
        if version > shard.committed {
            shard.committed = version;
            let slot = shard.slot;
            drop(state);
            self.lane(extent).mark_committed(slot, version);
        }
    }

    /// Reads like a shard: waits for overlapping updates, and retries a mismatch if an update started concurrently
    /// (PROTOCOL R11, S8).
    pub(super) async fn read(&self, extent: u32, blocks: Blocks) {
        self.wait_idle(extent, blocks).await;
        let read = self.state().model.read(addresses(extent, blocks));
        loop {
            let next = {
                let newest = self.state().shards[Shard::index_of(extent)].newest();
                Version { sequence: newest.sequence + 1, ..newest }
            };
            let result = self.lane(extent).read(Shard::extent(extent), blocks).await;
            let raced = self.state().shards[Shard::index_of(extent)].newest() >= next;
            if raced {
                // Do not expose an update before it is complete.
                self.wait_idle(extent, blocks).await;
            }
            match result {
                Ok(ReadData::Zeroes) => {
                    self.world.simulation().note(format!("read extent {extent} blocks {blocks}: zeroes"));
                    let result = self.state().model.check_zero_read(read);
                    return self.check(result);
                }
                Ok(ReadData::Buffer(bytes)) => {
                    let found = addresses(extent, blocks).zip(bytes.chunks_exact(BLOCK_BYTES));
                    let found: Vec<_> = found.map(|(address, bytes)| Value::decode(address, bytes)).collect();
                    self.world.simulation().note(format!("read extent {extent} blocks {blocks}: {found:x?}"));
                    let result = self.state().model.check_read(read, &bytes);
                    return self.check(result);
                }
                Err(LaneError::Mismatch { .. }) if raced => {}
                Err(LaneError::Mismatch { blocks: bad, suspect: true, .. }) if !self.root_is_lost() => {
                    if self.engine.state.borrow().shards[Shard::index_of(extent)].always_single {
                        self.state().model.read_failed(read);
                        return self.fail(format!(
                            "blocks {bad:?} of extent {extent} are suspect in single mode (S2)"
                        ));
                    }
                    for block in bad {
                        self.arbitrate(extent, block).await;
                    }
                    // Other workers may have started writes during arbitration.
                    self.wait_idle(extent, blocks).await;
                }
                Err(LaneError::Disk(_)) if self.engine.medium == Medium::TransientErrors => {}
                Err(error) => {
                    self.state().model.read_failed(read);
                    let message = format!("read of extent {extent} blocks {blocks} failed: {error}");
                    if self.engine.medium.permits(&error, &mut self.state()) {
                        self.world.simulation().note(message);
                    } else {
                        self.fail(message);
                    }
                    return;
                }
            }
        }
    }

    /// Returns whether the newest root was destroyed. Suspect blocks may then contain garbage and must not be
    /// arbitrated.
    fn root_is_lost(&self) -> bool {
        self.engine.medium == Medium::Damaged(Damage::Root) && self.state().damaged
    }

    async fn wait_idle(&self, extent: u32, blocks: Blocks) {
        loop {
            let ended = {
                let state = self.state();
                let shard = &state.shards[Shard::index_of(extent)];
                if !shard.is_busy(extent, blocks) {
                    return;
                }
                Rc::clone(&shard.ended)
            };
            ended.notified().await;
        }
    }

    /// Rewrites the stored data of a suspect block that fails its checksum, as replication does when another replica
    /// confirms it (PROTOCOL R26).
    async fn arbitrate(&self, extent: u32, block: u32) {
        let blocks = Blocks::new(block, 1).expect("block is within the extent");
        let (change, _) = self.start(extent, blocks).await;
        let id = Shard::extent(extent);
        match self.lane(extent).read_unverified(id, blocks).await {
            Ok(Some(found)) if found.checksums.iter().all(|sum| sum.has_data()) => {
                let sum = Checksummer::new(id).checksum(block, &found.buffer);
                let model_address = address(extent, block);
                let value = Value::decode(model_address, &found.buffer);
                let possible = self.state().model.possible(model_address);
                self.note(&change, blocks, "arbitrate");
                if value.is_none_or(|value| !possible.contains(&value)) {
                    self.fail(format!(
                        "suspect block {model_address} holds {value:?}, expected one of {possible:?}"
                    ));
                }
                self.state().shards[Shard::index_of(extent)].arbitrated.insert((extent, block));
                let copy = Change { origin: Origin::Copy, ..change };
                let data = found.buffer.freeze();
                let write =
                    Write { change: copy, blocks, checksums: &[sum], data: &data, order: Order::RecordFirst };
                if let Err(error) = self.lane(extent).write(&write).await {
                    self.fail(format!("failed to accept suspect block: {error}"));
                }
            }
            // Overwritten or freed meanwhile.
            Ok(_) => {}
            Err(error) => self.fail(format!("failed to read suspect block: {error}")),
        }
        // Arbitration does not consume the sequence number, so fill it.
        if let Err(error) = self.lane(extent).empty(change.shard, change.version).await {
            self.fail(format!("failed to record unused sequence number: {error}"));
        }
        self.end(extent, change.version, None);
    }

    /// Reads and checks every block that the workload uses.
    pub(super) async fn read_all(&self) {
        for extent in 0..EXTENTS {
            for first in (0..BLOCKS).step_by(RANGE_MAX as usize) {
                let blocks = Blocks::new(first, RANGE_MAX as u32).expect("block range fits in an extent");
                self.read(extent, blocks).await;
            }
        }
    }
}
