//! A lane with one written extent, on a device whose writes are recorded.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Tearing, World};
use ashlar_sim::disk::{Content, DeviceSettings, Image};
use ashlar_sim::{SimWorld, Simulation};
use ashlar_store::lane::{Lane, LaneError, ReadData, ShardSlot};
use ashlar_store::{Blocks, EXTENT_BLOCKS, ExtentId, Version};
use futures_util::future::join_all;

use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, embed_crc, extent, filled, run_in};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Drive {
    /// Writes blocks atomically, and has no volatile cache.
    Protected,
    /// Writes blocks atomically, and has a volatile cache.
    Consumer,
    /// Has a volatile cache, and can tear a block.
    Tearing,
}

impl Drive {
    pub(super) const ALL: [Self; 3] = [Self::Protected, Self::Consumer, Self::Tearing];

    pub(super) fn settings(self) -> DeviceSettings {
        let mut settings = match self {
            Self::Protected => DeviceSettings::durable(DEVICE_BLOCKS),
            Self::Consumer | Self::Tearing => DeviceSettings::volatile(DEVICE_BLOCKS),
        };
        if self == Self::Tearing {
            settings.geometry.tearing = Tearing::Torn;
        }
        settings
    }
}

/// How the versions of a block relate to each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Crcs {
    Distinct,
    /// Each version embeds its own CRC.
    Equal,
}

impl Crcs {
    pub(super) const ALL: [Self; 2] = [Self::Distinct, Self::Equal];

    /// Returns the block that stands for `value`. That of 0 is all zeroes.
    pub(super) fn block(self, value: u8) -> Vec<u8> {
        let mut block = filled(1, value);
        if self == Self::Equal && value != 0 {
            embed_crc(&mut block);
        }
        block
    }
}

/// The value of all blocks of extent 0 at the start of a test.
pub(super) const OLD: u8 = 1;

/// The purpose of a device write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Record,
    /// Data in extent 0.
    InPlace,
    /// Anything else. Between checkpoints and allocations, that is the write log.
    Copy,
}

#[derive(Debug, Clone)]
pub(super) struct DeviceWrite {
    pub(super) part: Part,
    pub(super) address: u64,
    pub(super) content: Content,
}

#[derive(Clone)]
pub(super) struct Setup {
    pub(super) fixture: Fixture,
    pub(super) lane: Lane<SimWorld>,
    pub(super) shard: ShardSlot,
    pub(super) crcs: Crcs,
    /// The address of block 0 of extent 0.
    pub(super) home: u64,
    writes: Rc<RefCell<Vec<DeviceWrite>>>,
}

/// Runs a test on a lane whose extent 0 is durable and committed, and which has an empty write log.
pub(super) fn run(drive: Drive, crcs: Crcs, test: impl AsyncFnOnce(Setup) + 'static) {
    run_seed(1, drive, crcs, test);
}

pub(super) fn run_seed<T: 'static>(
    seed: u64,
    drive: Drive,
    crcs: Crcs,
    test: impl AsyncFnOnce(Setup) -> T + 'static,
) -> T {
    run_in(&Simulation::new(seed), drive.settings(), 2, async move |fixture: Fixture| {
        test(Setup::new(fixture, crcs).await).await
    })
}

/// Runs a test for each kind of drive and of CRCs.
pub(super) fn run_all(test: impl AsyncFnOnce(Setup) + Copy + 'static) {
    for drive in Drive::ALL {
        for crcs in Crcs::ALL {
            println!("{drive:?} drive, {crcs:?} CRCs");
            run(drive, crcs, test);
        }
    }
}

impl Setup {
    async fn new(fixture: Fixture, crcs: Crcs) -> Self {
        fixture.add_superblocks();
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let mut setup = Self { fixture, lane, shard, crcs, home: 0, writes: Rc::default() };
        setup.record_writes();
        setup.write(blocks(0, 1), OLD).await;
        let old = Content::new(crcs.block(OLD));
        let first = setup.take_writes().into_iter().find(|write| write.content == old);
        setup.home = first.expect("the data was written").address;
        // The first overwrite makes the lane take its log.
        setup.write(blocks(0, 1), OLD).await;
        setup.wait_until_idle().await;
        for first in (0..EXTENT_BLOCKS).step_by(32) {
            setup.write(blocks(first, 32), OLD).await;
        }
        // The lane averages its queue depth over the recent writes.
        for _ in 0..32 {
            setup.write(blocks(0, 1), OLD).await;
        }
        setup.commit().await;
        setup.record_writes();
        setup.wait_until_idle().await;
        setup
    }

    fn record_writes(&self) {
        let writes = Rc::clone(&self.writes);
        let journal = self.fixture.layout.journal(0).range();
        let home = self.home..self.home + u64::from(EXTENT_BLOCKS);
        self.fixture.device.observe_writes(Box::new(move |address, _, content| {
            let part = if journal.contains(&address) {
                Part::Record
            } else if home.contains(&address) {
                Part::InPlace
            } else {
                Part::Copy
            };
            writes.borrow_mut().push(DeviceWrite { part, address, content: content.clone() });
        }));
    }

    /// Flushes and commits all changes so far.
    pub(super) async fn commit(&self) {
        let version = self.fixture.change(self.shard, extent(0)).version;
        self.lane.flush().await.expect("flush lane");
        self.lane.mark_committed(self.shard, version);
    }

    /// Returns the writes that were submitted since the last call.
    pub(super) fn take_writes(&self) -> Vec<DeviceWrite> {
        self.writes.take()
    }

    /// Waits until all writes are durably in place and the journal says so. Returns the state of the device.
    pub(super) async fn wait_until_idle(&self) -> Image {
        // Not a multiple of the lane's tick, which would then interrupt what the test does next.
        self.fixture.world().sleep(Duration::from_millis(2100)).await;
        self.lane.flush().await.expect("flush lane");
        assert_eq!(self.lane.counters().log_blocks, 0, "an idle lane empties its log");
        self.take_writes();
        self.fixture.device.image()
    }

    /// Writes `value` to blocks of extent 0.
    pub(super) async fn write(&self, range: Blocks, value: u8) -> Version {
        self.write_to(extent(0), range, value).await.expect("write blocks")
    }

    pub(super) async fn write_to(
        &self,
        id: ExtentId,
        range: Blocks,
        value: u8,
    ) -> Result<Version, LaneError> {
        let bytes = self.crcs.block(value).repeat(range.count() as usize);
        self.fixture.write_bytes(&self.lane, self.shard, id, range, &bytes).await
    }

    /// Writes each of `range` with a request of its own, all at once.
    pub(super) async fn write_concurrently(&self, range: Blocks, value: u8) {
        join_all(range.singles().map(|block| self.write(block, value))).await;
    }

    /// Returns the value of a block of extent 0.
    pub(super) async fn read(&self, block: u32) -> Result<u8, LaneError> {
        Ok(self.read_from(extent(0), blocks(block, 1)).await?[0])
    }

    pub(super) async fn read_from(&self, id: ExtentId, range: Blocks) -> Result<Vec<u8>, LaneError> {
        let ReadData::Buffer(buffer) = self.lane.read(id, range).await? else {
            return Ok(vec![0; range.count() as usize]);
        };
        let value = |block: &[u8; BLOCK_BYTES]| {
            assert!(block[..] == self.crcs.block(block[0]), "the block is one that was written");
            block[0]
        };
        Ok(buffer.as_chunks::<BLOCK_BYTES>().0.iter().map(value).collect())
    }

    /// Returns the first byte that the device has in place for a block of extent 0.
    pub(super) fn in_place(&self, block: u32) -> u8 {
        self.fixture.device.peek(self.home + u64::from(block)).bytes().map_or(0, |bytes| bytes[0])
    }

    /// Cuts the power, and leaves the device with `image` and the writes that `survivors` yields.
    pub(super) fn crash_to(&self, image: Image, survivors: impl IntoIterator<Item = DeviceWrite>) {
        self.fixture.lose_power();
        self.fixture.device.roll_back(image);
        for write in survivors {
            self.fixture.device.poke(write.address, write.content);
        }
    }

    /// Opens the lane after a crash.
    pub(super) async fn reopen(&mut self) {
        self.lane = self.fixture.open().await;
    }
}
