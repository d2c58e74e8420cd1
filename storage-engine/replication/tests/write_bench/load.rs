//! Write loads with a constant queue depth.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_io::sync::Notify;
use ashlar_io::{BLOCK_BYTES, Buffer, Data, World};
use ashlar_sim::buffer::SimData;
use ashlar_sim::{Random, SimWorld};
use futures_util::future::join_all;

use super::mirror::{MIB, Mirror, MirrorVolume, VOLUME_BLOCKS};

/// Larger requests are split into parts of this many blocks, which are written in parallel.
const PART_BLOCKS: u64 = SimWorld::MAX_BUFFER_BLOCKS as u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pattern {
    /// Writes of 4 KiB, uniformly distributed over the first `blocks` of the volume.
    Random { blocks: u64 },
    /// This many concurrent random writes of 4 KiB, followed by a flush.
    Commit { writes: u64 },
    /// Consecutive writes of 1 MiB.
    Sequential,
}

impl Pattern {
    /// Random writes to the whole volume.
    pub(super) const RANDOM: Self = Self::Random { blocks: VOLUME_BLOCKS };

    pub(super) fn request_blocks(self) -> u64 {
        match self {
            Self::Random { .. } => 1,
            Self::Commit { writes } => writes,
            Self::Sequential => MIB,
        }
    }
}

/// A load that runs on the primary until it has issued its requests, or the primary dies.
pub(super) struct Load {
    pattern: Pattern,
    volume: Rc<MirrorVolume>,
    /// Random bytes, which no other load writes.
    data: SimData,
    random: RefCell<Random>,
    requests: Cell<u64>,
    started: Cell<u64>,
    completed: Cell<u64>,
    progressed: Notify,
}

impl Load {
    /// Keeps `depth` requests in flight until it has issued `requests`.
    pub(super) fn start(mirror: &Mirror, pattern: Pattern, depth: u64, requests: u64) -> Rc<Self> {
        Self::start_on(mirror, &mirror.volume, pattern, depth, requests)
    }

    /// Like [`Load::start`], for any volume of the mirror's nodes.
    pub(super) fn start_on(
        mirror: &Mirror,
        volume: &Rc<MirrorVolume>,
        pattern: Pattern,
        depth: u64,
        requests: u64,
    ) -> Rc<Self> {
        let mut random = mirror.simulation.random();
        let mut data = mirror.simulation.world().spare_buffer(PART_BLOCKS as usize);
        data.fill_with(|| random.bits() as u8);
        let load = Rc::new(Self {
            pattern,
            volume: Rc::clone(volume),
            data: data.freeze(),
            random: RefCell::new(random),
            requests: Cell::new(requests),
            started: Cell::new(0),
            completed: Cell::new(0),
            progressed: Notify::new(),
        });
        for _ in 0..depth {
            let load = Rc::clone(&load);
            mirror.primary().spawn(async move {
                while load.started.get() < load.requests.get() {
                    let number = load.started.replace(load.started.get() + 1);
                    load.request(number).await;
                    load.completed.update(|completed| completed + 1);
                    load.progressed.notify_all();
                }
            });
        }
        load
    }

    /// Waits until this many requests have completed.
    pub(super) async fn wait_for(&self, requests: u64) {
        while self.completed.get() < requests {
            self.progressed.notified().await;
        }
    }

    pub(super) fn completed(&self) -> u64 {
        self.completed.get()
    }

    /// Issues no more requests, and waits for those in flight.
    pub(super) async fn stop(&self) {
        self.requests.set(self.started.get());
        self.wait_for(self.started.get()).await;
    }

    async fn request(&self, number: u64) {
        match self.pattern {
            Pattern::Random { blocks } => self.write_random_block(blocks).await,
            Pattern::Commit { writes } => {
                join_all((0..writes).map(|_| self.write_random_block(VOLUME_BLOCKS))).await;
                self.volume.flush().await.expect("flush volume");
            }
            Pattern::Sequential => {
                let first = number * MIB % VOLUME_BLOCKS;
                let parts = (first..first + MIB).step_by(PART_BLOCKS as usize);
                join_all(parts.map(|block| self.write(block, self.data.clone()))).await;
            }
        }
    }

    async fn write_random_block(&self, blocks: u64) {
        let block = self.random.borrow_mut().below(blocks);
        let offset = self.random.borrow_mut().below(PART_BLOCKS) as usize * BLOCK_BYTES;
        self.write(block, self.data.slice(offset..offset + BLOCK_BYTES)).await;
    }

    async fn write(&self, block: u64, data: SimData) {
        let piece = self.volume.layout().single_piece(block * BLOCK_BYTES as u64, data.len() as u64);
        self.volume.write(&piece.expect("write lies in one extent"), data).await.expect("write to volume");
    }
}
