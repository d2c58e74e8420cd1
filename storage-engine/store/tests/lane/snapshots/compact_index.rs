//! The device reads that an index beyond its memory limit costs (SNAPSHOTS L15).

use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::executor::Simulation;
use ashlar_sim::random::Random;
use ashlar_store::{EXTENT_BLOCKS, Layer};
use futures_util::future::{join, join_all};

use super::volume::{SimLane, Volume, chunks};
use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, run_in};

const SHARDS: usize = 32;
const EXTENTS: u32 = 2;

/// The blocks of a shard that are written, and the number of layers in which each of them is. That takes two packs.
const BLOCKS: u32 = 384;
const VERSIONS: u32 = 3;
const PACKS: u64 = 2;

/// The writes between two snapshots, of which a shard thus has 288.
const WRITES_PER_LAYER: u32 = 4;

/// Returns the extent and block that the write with this number goes to.
fn address(write: u32) -> (u32, u32) {
    let position = write % BLOCKS;
    (position % EXTENTS, position * 37 % EXTENT_BLOCKS)
}

fn value(shard: usize, write: u32) -> u64 {
    (shard as u64 + 1) << 32 | u64::from(write)
}

fn layer(write: u32) -> Layer {
    Layer(1 + write / WRITES_PER_LAYER)
}

/// A lane whose shards have scattered cells in many snapshots.
struct Setup {
    fixture: Fixture,
    lane: SimLane,
    volumes: Vec<Volume>,
    limit_bytes: u64,
}

impl Setup {
    /// Writes the shards, and reopens the lane with a quarter of the memory that their index takes.
    async fn new(fixture: Fixture) -> Self {
        let lane = fixture.layered_lane().await;
        let mut volumes = Vec::from_iter((0..SHARDS).map(Volume::new));
        let fill = async |shard: usize, volume: &mut Volume| {
            for write in 0..BLOCKS * VERSIONS {
                if write.is_multiple_of(WRITES_PER_LAYER) {
                    volume.snapshot();
                }
                let (index, block) = address(write);
                let value = value(shard, write);
                volume.write(&fixture, &lane, index, blocks(block, 1), value).await.expect("write block");
                let change = volume.change(&fixture, &lane, 0).await;
                lane.mark_committed(change.shard, change.version);
            }
        };
        join_all(volumes.iter_mut().enumerate().map(|(shard, volume)| fill(shard, volume))).await;
        let limit_bytes = lane.index_usage().full_bytes / 4;
        lane.close().await.expect("close lane");
        fixture.kill(lane).await;
        let lane = fixture.layered_lane().await;
        lane.set_index_bytes(limit_bytes as usize);
        Self { fixture, lane, volumes, limit_bytes }
    }

    /// Checks that a write is visible in the snapshot that followed it.
    async fn read(&self, shard: usize, write: u32) {
        let (index, block) = address(write);
        let read = self.volumes[shard].read(&self.lane, layer(write), index, blocks(block, 1)).await;
        assert_eq!(read, Ok(vec![value(shard, write)]));
        let usage = self.lane.index_usage();
        assert!(usage.cached_bytes <= self.limit_bytes, "{usage:?} of {}", self.limit_bytes);
    }

    /// Loads each shard and the checksums of its packs.
    async fn warm_up(&self) {
        for shard in 0..SHARDS {
            self.read(shard, 0).await;
            self.read(shard, BLOCKS * VERSIONS - 1).await;
        }
    }

    /// Returns the device reads per read, for concurrent reads of random snapshots of the shards from `first` on.
    async fn random_reads(&self, first: usize) -> f64 {
        const HOSTS: u64 = 8;
        const READS: u64 = 100;
        let before = self.fixture.reads();
        let host = async |seed| {
            let mut random = Random::new(seed);
            for _ in 0..READS {
                let shard = first + random.below((SHARDS - first) as u64) as usize;
                self.read(shard, random.below(u64::from(BLOCKS * VERSIONS)) as u32).await;
            }
        };
        join_all((0..HOSTS).map(host)).await;
        (self.fixture.reads() - before) as f64 / (HOSTS * READS) as f64
    }

    fn loads(&self) -> u64 {
        self.lane.index_usage().loads
    }

    /// Sets the limit to `1 / excess` of the whole index, and waits until the index fits.
    async fn set_excess(&mut self, excess: u64) {
        self.limit_bytes = self.lane.index_usage().full_bytes / excess;
        self.lane.set_index_bytes(self.limit_bytes as usize);
        self.fixture.sleep_until(|| self.lane.index_usage().cached_bytes <= self.limit_bytes).await;
    }
}

/// Runs a test with the index at four times its limit.
fn run(test: impl AsyncFnOnce(Setup) + 'static) {
    run_in(&Simulation::new(1), DeviceSettings::durable(DEVICE_BLOCKS), 1, async move |fixture: Fixture| {
        test(Setup::new(fixture).await).await;
    });
}

#[test]
fn reads_need_no_map_until_the_compact_copies_exceed_the_limit() {
    run(async |mut setup: Setup| {
        let before = setup.fixture.reads();
        join_all((0..16).map(|write| setup.read(0, write))).await;
        // Each read also needs its data and a checksum page.
        assert!(setup.fixture.reads() - before <= PACKS + 2 * 16, "concurrent misses share one load");
        setup.warm_up().await;
        let mut costs = Vec::new();
        for excess in [4, 7, 10, 16] {
            setup.set_excess(excess).await;
            costs.push(setup.random_reads(0).await);
            assert_eq!(setup.loads() == SHARDS as u64, excess <= 7, "at {excess} times the limit");
        }
        println!("device reads per read at 4, 7, 10 and 16 times the limit: {costs:?}");
        assert!(costs[0] < 1.01 && costs[1] < 1.01, "{costs:?}");
        assert!(costs[2] < costs[3] && costs[3] < 1.0 + PACKS as f64, "{costs:?}");
    });
}

#[test]
fn scans_writes_and_deletions_load_only_their_own_shard() {
    run(async |mut setup: Setup| {
        setup.warm_up().await;
        // This leaves only compact copies.
        setup.set_excess(7).await;
        setup.set_excess(4).await;
        let loads = setup.loads();
        let write = async |first_value: u64| {
            let volume = &setup.volumes[0];
            for block in 0..64 {
                let range = blocks(block * 3, 1);
                let value = first_value + u64::from(block);
                volume.write(&setup.fixture, &setup.lane, 0, range, value).await.expect("write block");
                assert_eq!(volume.read(&setup.lane, volume.head(), 0, range).await, Ok(vec![value]));
            }
        };
        // The first write arrives while reads use the compact copy of its shard.
        join(write(100), setup.random_reads(0)).await;
        assert_eq!(setup.loads(), loads + 1);

        for (shard, volume) in setup.volumes.iter().enumerate().skip(1) {
            let mut expected = vec![0; EXTENT_BLOCKS as usize];
            for write in (0..BLOCKS * VERSIONS).filter(|write| address(*write).0 == 0) {
                expected[address(write).1 as usize] = value(shard, write);
            }
            for range in chunks(EXTENT_BLOCKS) {
                let read = volume.read(&setup.lane, volume.head(), 0, range).await.expect("read blocks");
                assert_eq!(read, expected[range.indices()]);
            }
        }
        write(200).await;
        assert_eq!(setup.loads(), loads + 1, "the scan has loaded nothing, and has not evicted the writer");

        setup.volumes[1].retention.snapshots.clear();
        let volume = &setup.volumes[1];
        let (reclaimed, _) = join(volume.reclaim(&setup.lane), setup.random_reads(2)).await;
        assert_eq!(reclaimed.expect("reclaim space").released_cells, u64::from(BLOCKS * VERSIONS));
        assert_eq!(setup.loads(), loads + 2);
        let last = BLOCKS * VERSIONS - 1;
        let (index, block) = address(last);
        assert_eq!(
            volume.read(&setup.lane, volume.head(), index, blocks(block, 1)).await,
            Ok(vec![value(1, last)])
        );
    });
}

#[test]
fn unused_compact_copies_give_way_to_shards_that_are_written() {
    const WRITTEN: usize = 6;
    run(async |setup: Setup| {
        setup.warm_up().await;
        let write_all = async || {
            for _ in 0..200 {
                for volume in &setup.volumes[..WRITTEN] {
                    volume.write(&setup.fixture, &setup.lane, 0, blocks(1, 1), 1).await.expect("write block");
                }
            }
        };
        write_all().await;
        let loads = setup.loads();
        write_all().await;
        assert_eq!(setup.loads(), loads);
    });
}
