//! Simulated disks with a volatile cache, for tests that run one operation at a time.

#![expect(clippy::disallowed_methods, reason = "a simulation stays on its thread")]

use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_io::{BLOCK_BYTES, Disk, DiskGeometry, Tearing};
use ashlar_sim::disk::{Content, Device, DeviceSettings, SimDisk};
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::{SimWorld, Simulation};

thread_local! {
    static WORLD: SimWorld = Simulation::with_limit(1, Simulation::bugs_from_environment(), u64::MAX).world();
}

pub(crate) fn world() -> SimWorld {
    WORLD.with(SimWorld::clone)
}

pub(crate) fn run<T>(future: impl Future<Output = T>) -> T {
    world().run(future)
}

fn create(geometry: DiskGeometry) -> SimDisk {
    let settings = DeviceSettings { geometry, ..DeviceSettings::volatile(geometry.blocks) };
    Device::new(world().simulation(), "disk", settings, Rc::new(|_| Zone::Data)).open_busy(&world())
}

pub(crate) fn blank_disk(blocks: u64) -> SimDisk {
    create(DiskGeometry { discard: false, ..DeviceSettings::volatile(blocks).geometry })
}

/// The unflushed writes that survive a power loss.
pub(crate) enum Survivors {
    All,
    None,
    Random,
}

pub(crate) trait TestDisk {
    /// Returns an independent copy of the flushed blocks.
    fn duplicate(&self) -> Self;
    /// Returns a blank disk of this size that tears blocks.
    fn tearing(self) -> Self;
    fn resized(self, blocks: u64) -> Self;
    fn power_loss(&self, survivors: Survivors);
    /// Returns the number of blocks written.
    fn writes(&self) -> u64;
    /// Durably overwrites bytes at `offset`, bypassing the I/O path.
    fn poke(&self, offset: u64, bytes: &[u8]);
    fn block(&self, block: u64) -> [u8; BLOCK_BYTES];
    /// Flushes the disk and returns all blocks that are not zero.
    fn content(&self) -> BTreeMap<u64, [u8; BLOCK_BYTES]>;
}

impl TestDisk for SimDisk {
    fn duplicate(&self) -> Self {
        let copy = create(self.geometry());
        copy.device().roll_back(self.device().image());
        copy
    }

    fn tearing(self) -> Self {
        create(DiskGeometry { tearing: Tearing::Torn, ..self.geometry() })
    }

    fn resized(self, blocks: u64) -> Self {
        self.device().resize(blocks);
        self.device().open_busy(&world())
    }

    fn power_loss(&self, survivors: Survivors) {
        self.device().fail_after(u64::MAX);
        match survivors {
            Survivors::All => run(self.flush()).expect("flush disk"),
            Survivors::None => self.device().roll_back(self.device().image()),
            Survivors::Random => self.device().lose_power(),
        }
    }

    fn writes(&self) -> u64 {
        self.device().counts().values().map(|counts| counts.blocks_written).sum()
    }

    fn poke(&self, offset: u64, bytes: &[u8]) {
        let block = offset / BLOCK_BYTES as u64;
        let offset = offset as usize % BLOCK_BYTES;
        let mut content = self.block(block);
        content[offset..][..bytes.len()].copy_from_slice(bytes);
        self.device().poke(block, Content::new(content.to_vec()));
    }

    fn block(&self, block: u64) -> [u8; BLOCK_BYTES] {
        self.device().peek(block).bytes().map_or([0; _], |bytes| bytes.try_into().expect("one block"))
    }

    fn content(&self) -> BTreeMap<u64, [u8; BLOCK_BYTES]> {
        self.power_loss(Survivors::All);
        self.device().image().addresses().map(|block| (block, self.block(block))).collect()
    }
}
