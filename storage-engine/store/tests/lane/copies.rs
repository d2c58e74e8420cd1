//! Damages each block of metadata in turn on a device without other replicas (PROTOCOL S32, S33).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::Simulation;
use ashlar_sim::disk::{Content, DeviceSettings, Image};
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::tiny_layout::{first_copy, zone};
use ashlar_store::Layer;
use ashlar_store::device::Severity;
use ashlar_store::format::{PackMap, PhysicalExtent, Slot};
use ashlar_store::lane::LOG_EXTENTS;
use futures_util::future::join_all;

use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, run, run_in};
use crate::lane::snapshots::volume::{SimLane, Volume};

/// The physical extent that the first write after the snapshot allocates. It follows two homes and the write log.
const PACK: PhysicalExtent = PhysicalExtent(2 + LOG_EXTENTS as u32);

/// Long enough for a lane to become idle, and shorter than the delay of its first checkpoint.
const IDLE_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Unreadable,
    Garbage,
    Zeroed,
    LostWrite,
}

const FAULTS: [Fault; 4] = [Fault::Unreadable, Fault::Garbage, Fault::Zeroed, Fault::LostWrite];

/// A device whose data depends on every kind of metadata, after a power cut.
struct Scene {
    fixture: Fixture,
    volume: Volume,
    image: Image,
    /// What each written block had before its last write.
    previous: BTreeMap<u64, Content>,
    unreadable: RefCell<Vec<u64>>,
}

impl Scene {
    async fn new(fixture: Fixture) -> Self {
        let previous = Rc::new(RefCell::new(BTreeMap::new()));
        let observed = Rc::clone(&previous);
        fixture.device.observe_writes(Box::new(move |address, before, _| {
            observed.borrow_mut().insert(address, before);
        }));
        let lane = fixture.layered_lane().await;
        let mut volume = Volume::new(0);
        // Each checkpoint leaves an outdated version of the pages that the next one changes.
        for value in [7, 8, 1] {
            for index in 0..2 {
                volume.write(&fixture, &lane, index, blocks(0, 8), value).await.expect("write blocks");
            }
            fixture.checkpoint(&lane).await;
        }
        volume.snapshot();
        for block in [2, 3] {
            volume.write(&fixture, &lane, 0, blocks(block, 1), 2).await.expect("write block");
            fixture.checkpoint(&lane).await;
        }
        // Only the journal has the rest, partly in full blocks.
        let zeroes = (4..200).map(|block| volume.zero(&fixture, &lane, 1, blocks(block, 1)));
        for zeroed in join_all(zeroes).await {
            zeroed.expect("zero block");
        }
        volume.write(&fixture, &lane, 0, blocks(3, 1), 3).await.expect("overwrite block");
        fixture.world().sleep(IDLE_TIME).await;
        fixture.lose_power();
        drop(lane);
        Self {
            image: fixture.device.image(),
            fixture,
            volume,
            previous: previous.take(),
            unreadable: RefCell::default(),
        }
    }

    /// Returns the device to the state after the power cut.
    async fn reset(&self, lane: SimLane) {
        self.fixture.kill(lane).await;
        drop(self.fixture.open_disk().await);
        self.fixture.device.roll_back(self.image.clone());
        for address in self.unreadable.take() {
            self.fixture.device.make_readable(address);
        }
    }

    /// Returns both copies of each block of the pack's maps.
    fn map_blocks(&self) -> Vec<[u64; 2]> {
        let slots = Slot::BOTH.map(|slot| PackMap::addresses(&self.fixture.layout, PACK, slot));
        let blocks =
            |copies: [u64; 2]| (0..PackMap::BLOCKS as u64).map(move |at| copies.map(|first| first + at));
        slots.into_iter().flat_map(blocks).collect()
    }

    /// Returns both copies of each block of metadata that the lane has written, apart from the journal.
    fn pairs(&self) -> Vec<[u64; 2]> {
        let layout = &self.fixture.layout;
        let written =
            self.previous.keys().filter(|at| !matches!(zone(layout, **at), Zone::Journal | Zone::Data));
        let pairs = BTreeSet::from_iter(written.map(|at| layout.copies(first_copy(layout, *at))));
        pairs.into_iter().chain(self.map_blocks()).collect()
    }

    fn damage(&self, address: u64, fault: Fault) {
        let device = &self.fixture.device;
        match fault {
            Fault::Unreadable => {
                device.make_unreadable(address);
                self.unreadable.borrow_mut().push(address);
            }
            Fault::Garbage => device.corrupt(address),
            Fault::Zeroed => device.poke(address, Content::ZERO),
            Fault::LostWrite => {
                device.poke(address, self.previous.get(&address).cloned().unwrap_or(Content::ZERO))
            }
        }
    }

    async fn assert_intact(&self, lane: &SimLane, context: &str) {
        for (view, index, expected) in [
            (Layer::BASE, 0, [1, 1, 1, 1, 1, 1, 1, 1, 0]),
            (Layer::BASE, 1, [1, 1, 1, 1, 1, 1, 1, 1, 0]),
            (self.volume.head(), 0, [1, 1, 2, 3, 1, 1, 1, 1, 0]),
            (self.volume.head(), 1, [1, 1, 1, 1, 0, 0, 0, 0, 0]),
            (self.volume.head(), 2, [0; 9]),
        ] {
            let read = self.volume.read(lane, view, index, blocks(0, 9)).await;
            assert_eq!(read, Ok(expected.to_vec()), "extent {index} in layer {view}, {context}");
        }
        assert_eq!(lane.damage(), Default::default(), "{context}");
    }

    /// Waits for the repairs that `lane` has begun, and kills it.
    async fn finish_repairs(&self, lane: SimLane) {
        self.fixture.world().sleep(IDLE_TIME).await;
        self.fixture.kill(lane).await;
    }
}

#[test]
fn no_single_bad_block_of_metadata_loses_data() {
    for settings in [DeviceSettings::durable(DEVICE_BLOCKS), DeviceSettings::volatile(DEVICE_BLOCKS)] {
        run_in(
            &Simulation::with_limit(1, Simulation::bugs_from_environment(), u64::MAX),
            settings,
            1,
            async |fixture: Fixture| {
                let scene = Scene::new(fixture.clone()).await;
                let layout = &fixture.layout;
                let mut addresses = scene.pairs().concat();
                addresses.extend(scene.previous.keys().filter(|at| zone(layout, **at) == Zone::Journal));
                addresses.extend(layout.superblocks());
                addresses.extend(layout.copies(layout.catalog(Slot::Odd).first));
                assert_eq!(
                    BTreeSet::from_iter(addresses.iter().map(|at| zone(layout, *at))),
                    Zone::ALL.into()
                );

                for (address, fault) in addresses.into_iter().flat_map(|at| FAULTS.map(|fault| (at, fault))) {
                    let context = format!("{fault:?} at block {address} ({})", zone(layout, address));
                    scene.damage(address, fault);
                    // A lane reads neither of these, but its node does, just like the offline check.
                    if matches!(zone(layout, address), Zone::Superblock | Zone::Catalog) {
                        assert_eq!(
                            fixture.findings(Severity::Error).await.expect("open device"),
                            [],
                            "{context}"
                        );
                    }
                    let lane = fixture.layered_lane().await;
                    scene.assert_intact(&lane, &context).await;
                    scene.reset(lane).await;
                }
            },
        );
    }
}

#[test]
fn bad_copy_is_rewritten_before_the_other_one_fails() {
    run(async |fixture: Fixture| {
        let scene = Scene::new(fixture.clone()).await;
        let mut reported = BTreeSet::new();
        for [first, second] in scene.pairs() {
            scene.damage(first, Fault::Garbage);
            let lane = fixture.layered_lane().await;
            scene.assert_intact(&lane, &format!("bad block {first}")).await;
            if lane.counters().bad_copies > 0 {
                reported.insert(zone(&fixture.layout, first));
            }
            scene.finish_repairs(lane).await;
            scene.damage(second, Fault::Garbage);
            let lane = fixture.layered_lane().await;
            scene.assert_intact(&lane, &format!("bad block {first}, and later {second}")).await;
            scene.reset(lane).await;
        }
        let expected = [Zone::Root, Zone::SlabHeader, Zone::TablePage, Zone::ChecksumPage, Zone::Data];
        assert_eq!(reported, expected.into());
    });
}

#[test]
fn scrub_rewrites_the_copies_that_an_open_lane_does_not_read() {
    run(async |fixture: Fixture| {
        let scene = Scene::new(fixture.clone()).await;
        let mut reported = BTreeSet::new();
        for [first, second] in scene.pairs() {
            let lane = fixture.layered_lane().await;
            scene.damage(second, Fault::Unreadable);
            let found = lane.scrub_metadata(scene.volume.shard).await.expect("scrub metadata");
            assert_eq!(lane.counters().bad_copies, found);
            if found > 0 {
                reported.insert(zone(&fixture.layout, first));
            }
            scene.finish_repairs(lane).await;
            scene.damage(first, Fault::Garbage);
            assert_eq!(fixture.findings(Severity::Error).await.expect("check device"), [], "block {first}");
            let lane = fixture.layered_lane().await;
            scene.assert_intact(&lane, &format!("bad block {second}, and later {first}")).await;
            scene.reset(lane).await;
        }
        let expected = [Zone::Root, Zone::SlabHeader, Zone::TablePage, Zone::ChecksumPage, Zone::Data];
        assert_eq!(reported, expected.into());
    });
}

#[test]
fn one_unwritable_copy_stops_nothing() {
    run(async |fixture: Fixture| {
        let scene = Scene::new(fixture.clone()).await;
        for copy in 0..2 {
            fixture.device.set_unwritable(scene.pairs().into_iter().map(|pair| pair[copy]));
            let lane = fixture.layered_lane().await;
            lane.close().await.expect("write a checkpoint");
            assert!(lane.counters().bad_copies > 0);
            fixture.kill(lane).await;
            let lane = fixture.layered_lane().await;
            scene.assert_intact(&lane, &format!("copy {copy} is unwritable")).await;
            scene.reset(lane).await;
        }
    });
}
