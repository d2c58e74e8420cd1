//! A worker that issues random requests one at a time and checks them against the model.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Buffer, World};
use ashlar_sim::buffer::SimBuffer;
use ashlar_sim::model::Violation;
use ashlar_sim::random::Random;
use ashlar_sim::value::Value;
use ashlar_sim::world::SimWorld;
use ashlar_store::Checksummer;
use ashlar_store::checksum::Checksum;
use ashlar_store::ids::{Blocks, Version};
use ashlar_store::lane::{BufferSource, Change, Lane, LaneError, Origin, ReadData, Write};

use super::Engine;
use super::addresses::{EXTENTS, address, addresses};
use super::media_faults::Medium;
use super::shard::{Acknowledged, Shard};
use super::state::{ProcessState, StartedWrite, State};
use super::workload::{Contents, REQUEST_BLOCKS_MAX, Request, Target, Workload};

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

    /// Issues requests until the process dies or the workload is stopped.
    pub(super) async fn work(self, workload: Workload) {
        while !self.process_state.closing.get() {
            let Target { extent, blocks } = workload.target(&mut self.random.borrow_mut());
            let request = workload.request(&mut self.random.borrow_mut());
            let contents = workload.contents(&mut self.random.borrow_mut());
            match request {
                Request::Write => self.write(extent, blocks, contents).await,
                Request::Zero => self.zero(extent, blocks).await,
                Request::Free => self.free(extent).await,
                Request::Checkpoint => self.lane(extent).request_checkpoint(),
                Request::Read => self.read(extent, blocks).await,
                Request::Flush => self.flush().await,
                Request::Commit => self.commit(extent),
                Request::Sleep => self.world.sleep(Duration::from_millis(self.below(700))).await,
            }
        }
        self.process_state.workers.set(self.process_state.workers.get() - 1);
        self.process_state.changed.notify_all();
    }

    /// Waits for overlapping updates, then assigns a version.
    async fn start(&self, extent: u32, blocks: Blocks) -> Change {
        loop {
            let ended = {
                let mut state = self.state();
                let shard = &mut state.shards[Shard::index_of(extent)];
                if !shard.is_locked(extent, blocks) {
                    let version = shard.start(extent, blocks, self.world.simulation().now_ns());
                    let shard = shard.slot;
                    let extent = Shard::extent(extent);
                    return Change { shard, extent, version, origin: Origin::Shard };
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

    async fn write(&self, extent: u32, blocks: Blocks, contents: Contents) {
        let mut buffer = self.world.buffer(blocks.count() as usize).await;
        let change = self.start(extent, blocks).await;
        let value = match contents {
            Contents::Ordinary => Value::new(&mut self.random.borrow_mut()),
            Contents::SelfChecksummed => Value::self_checksummed(&mut self.random.borrow_mut()),
        };
        let started = StartedWrite { target: Target { extent, blocks }, version: change.version };
        self.state().writes.insert(value, started);
        let checksummer = Checksummer::new(change.extent);
        for (block, bytes) in (blocks.first()..).zip(buffer.as_chunks_mut::<BLOCK_BYTES>().0) {
            value.fill(address(extent, block), bytes);
        }
        let checksums: Vec<Checksum> = checksummer.checksums(blocks.first(), &buffer).collect();
        let write = self.state().model.write(addresses(extent, blocks).map(|address| (address, value)));
        let data = buffer.freeze();
        self.note(&change, blocks, &format!("{value:x?}"));
        let request = Write { change, blocks, checksums: &checksums, data: &data };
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

    pub(super) async fn zero(&self, extent: u32, blocks: Blocks) {
        let change = self.start(extent, blocks).await;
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
        let change = self.start(extent, Blocks::ALL).await;
        self.note(&change, Blocks::ALL, "free");
        let all = (0..self.engine.scale.blocks()).map(|block| (address(extent, block), Value::Zero));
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

    /// Reads blocks and checks them against the model.
    pub(super) async fn read(&self, extent: u32, blocks: Blocks) {
        self.wait_idle(extent, blocks).await;
        let read = self.state().model.read(addresses(extent, blocks));
        loop {
            match self.read_in_order(extent, blocks).await {
                Ok(ReadData::Zeroes) => {
                    self.world.simulation().note(format!("read extent {extent} blocks {blocks}: zeroes"));
                    let result = self.state().model.check_zero_read(read);
                    return self.check(result);
                }
                Ok(ReadData::Buffer(bytes)) => {
                    let found = addresses(extent, blocks).zip(bytes.as_chunks::<BLOCK_BYTES>().0);
                    let found: Vec<_> = found.map(|(address, bytes)| Value::decode(address, bytes)).collect();
                    self.world.simulation().note(format!("read extent {extent} blocks {blocks}: {found:x?}"));
                    let result = self.state().model.check_read(read, &bytes);
                    return self.check(result);
                }
                Err(LaneError::Disk(_)) if self.engine.medium == Medium::TransientErrors => {}
                Err(error) => {
                    self.state().model.read_failed(read);
                    let message = format!("read of extent {extent} blocks {blocks} failed: {error}");
                    if self.engine.medium.permits(&error, &self.state()) {
                        self.world.simulation().note(message);
                    } else {
                        self.fail(message);
                    }
                    return;
                }
            }
        }
    }

    /// Reads like a shard: waits for overlapping updates, and repeats the read under a lock if one has started
    /// meanwhile (PROTOCOL R11, S8).
    async fn read_in_order(&self, extent: u32, blocks: Blocks) -> Result<ReadData<SimBuffer>, LaneError> {
        let shard = Shard::index_of(extent);
        self.wait_idle(extent, blocks).await;
        let newest = self.state().shards[shard].newest();
        let result = self.lane(extent).read(Shard::extent(extent), blocks).await;
        if !self.state().shards[shard].has_update_after(newest, extent, blocks) {
            return result;
        }
        drop(result);
        self.state().shards[shard].lock_read(extent, blocks);
        self.wait_idle(extent, blocks).await;
        let result = self.lane(extent).read_into(Shard::extent(extent), blocks, BufferSource::Spare).await;
        self.state().shards[shard].unlock_read(extent, blocks);
        result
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

    /// Overwrites a block in each extent, so that the lane wants a write log before it has allocated all of them.
    pub(super) async fn allocate_all(&self) {
        let blocks = Blocks::new(0, 1).expect("block lies within the extent");
        for extent in 0..EXTENTS {
            self.write(extent, blocks, Contents::Ordinary).await;
            self.write(extent, blocks, Contents::Ordinary).await;
        }
    }

    /// Reads and checks every block that the workload uses.
    pub(super) async fn read_all(&self) {
        let used = self.engine.scale.blocks();
        // A read that may fail hides the other blocks in its range, so use several for each extent.
        let count = REQUEST_BLOCKS_MAX.min(used / 4);
        for extent in 0..EXTENTS {
            for first in (0..used).step_by(count as usize) {
                let blocks = Blocks::new(first, count).expect("block range fits in an extent");
                self.read(extent, blocks).await;
            }
        }
    }
}
