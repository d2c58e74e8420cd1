//! Writes that the device refuses: for a few blocks, or for all (PROTOCOL S34, S35).

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::SimWorld;
use ashlar_sim::disk::Refusal;
use ashlar_store::format::{Slot, SpareIndex};
use ashlar_store::lane::{Access, Lane, LaneConfig, LaneError, LaneLocation, ReadData, ShardSlot, SlabMap};
use futures_util::future::{join, join_all};

use super::setup::{Crcs, Drive, OLD, Part, Setup, run_all, run_seed};
use crate::lane::blocks;
use crate::lane::fixture::{DEVICE, Fixture, extent, filled, run};

const NEW: u8 = 2;

impl Setup {
    async fn reopen_read_only(&mut self) {
        let Fixture { layout, .. } = self.fixture;
        let world = self.fixture.world();
        let disk = self.fixture.open_disk().await;
        let slabs = SlabMap::open(&world, &disk, DEVICE, &layout, Access::ReadOnly { is_flushed: true })
            .await
            .expect("read slab headers");
        let site = LaneLocation { device: DEVICE, layout, lane: 0 };
        self.lane =
            Lane::open(world, disk, site, Arc::new(slabs), LaneConfig::default()).await.expect("open lane");
    }

    /// Leaves an acknowledged and flushed overwrite of blocks 4 to 6 only in the log, and cuts the power.
    async fn crash_before_write_back(&self) {
        let image = self.wait_until_idle().await;
        self.write(blocks(4, 3), NEW).await;
        self.lane.flush().await.expect("flush lane");
        // Later journal blocks could say that the write is in place.
        let writes = self.take_writes().into_iter().take_while(|write| write.part != Part::InPlace);
        self.crash_to(image, writes);
    }
}

#[test]
fn unwritable_block_survives_power_cuts() {
    run_all(async |mut setup: Setup| {
        setup.fixture.device.set_unwritable([setup.home + 5]);
        setup.write(blocks(4, 3), NEW).await;
        setup.wait_until_idle().await;
        assert_eq!(setup.read_from(extent(0), blocks(3, 5)).await, Ok(vec![OLD, NEW, NEW, NEW, OLD]));
        assert_eq!(setup.lane.counters().unwritable_blocks, 1);
        for value in NEW + 1..NEW + 4 {
            setup.fixture.lose_power();
            setup.reopen().await;
            assert_eq!(setup.read_from(extent(0), blocks(4, 3)).await, Ok(vec![NEW, value - 1, NEW]));
            assert_eq!(setup.lane.counters().unwritable_blocks, 1, "the device stays failing");
            setup.write(blocks(5, 1), value).await;
            setup.lane.flush().await.expect("flush lane");
        }
        setup.lane.close().await.expect("close lane");
        setup.fixture.lose_power();
        setup.reopen_read_only().await;
        assert_eq!(setup.read(5).await, Ok(NEW + 3));
    });
}

/// Both logged and direct writes go to the spares, and the power fails at any step.
#[test]
fn flushed_write_to_an_unwritable_block_is_never_lost() {
    for seed in 0..60 {
        let drive = Drive::ALL[seed as usize % Drive::ALL.len()];
        run_seed(seed, drive, Crcs::Distinct, async move |mut setup: Setup| {
            setup.fixture.device.set_unwritable([setup.home + 5, setup.home + 9]);
            let flushed = Rc::new(Cell::new(OLD));
            let progress = Rc::clone(&flushed);
            let writer = setup.clone();
            setup.fixture.world().spawn(async move {
                for value in NEW..=u8::MAX {
                    writer.write_concurrently(blocks(0, 16), value).await;
                    writer.lane.flush().await.expect("flush lane");
                    progress.set(value);
                }
            });
            let simulation = &setup.fixture.simulation;
            simulation.after_steps(simulation.random().below(3000)).await;
            setup.fixture.lose_power();
            setup.reopen().await;
            let values = setup.read_from(extent(0), blocks(0, 16)).await.expect("read blocks");
            assert!(values.iter().all(|value| *value >= flushed.get()), "seed {seed}: {values:?}");
        });
    }
}

#[test]
fn write_is_not_lost_if_its_spare_is_unwritable_too() {
    run_all(async |mut setup: Setup| {
        let layout = setup.fixture.layout;
        let spare = SpareIndex::area(&layout, 0).expect("the lane has spares").first + 1;
        setup.fixture.device.set_unwritable(layout.copies(spare).into_iter().chain([setup.home + 5]));
        setup.write(blocks(5, 1), NEW).await;
        setup.lane.flush().await.expect("flush lane");
        setup.lane.failure().await;
        setup.fixture.lose_power();
        setup.reopen_read_only().await;
        assert_eq!(setup.read(5).await, Ok(NEW));
    });
}

/// The writes around the bad block are in flight together, so the device merges them, and their retries (S36).
#[test]
fn unwritable_block_does_not_take_its_neighbors() {
    for is_concurrent in [false, true] {
        for drive in Drive::ALL {
            run_seed(1, drive, Crcs::Distinct, async move |mut setup: Setup| {
                setup.fixture.device.set_unwritable([setup.home + 5]);
                if is_concurrent {
                    setup.write_concurrently(blocks(0, 32), NEW).await;
                } else {
                    setup.write(blocks(0, 32), NEW).await;
                }
                setup.wait_until_idle().await;
                setup.wait_until_idle().await;
                assert_eq!(setup.lane.counters().unwritable_blocks, 1);
                setup.fixture.lose_power();
                setup.reopen().await;
                assert_eq!(setup.read_from(extent(0), blocks(0, 5)).await, Ok(vec![NEW; 5]));
                assert_eq!(setup.read_from(extent(0), blocks(6, 26)).await, Ok(vec![NEW; 26]));
            });
        }
    }
}

#[test]
fn unreadable_block_fails_no_concurrent_read_of_its_neighbors() {
    run_all(async |setup: Setup| {
        setup.fixture.device.make_unreadable(setup.home + 5);
        let reads = join_all((0..16).map(|block| setup.read(block))).await;
        let failed = Vec::from_iter((0..16).filter(|&block| reads[block] != Ok(OLD)));
        assert_eq!(failed, [5]);
    });
}

/// The successor of a journal block has its copy, so it must not count as unreadable too.
#[test]
fn unreadable_journal_block_does_not_take_its_neighbors() {
    for offset in [-4, 1] {
        run_seed(1, Drive::Protected, Crcs::Distinct, async move |mut setup: Setup| {
            for block in 0..8 {
                setup.write(blocks(block, 1), NEW).await;
            }
            let newest = setup.take_writes().into_iter().rfind(|write| write.part == Part::Record);
            let newest = newest.expect("a record was written").address;
            setup.fixture.lose_power();
            setup.fixture.device.make_unreadable(newest.saturating_add_signed(offset));
            setup.reopen().await;
            assert_eq!(setup.read_from(extent(0), blocks(0, 8)).await, Ok(vec![NEW; 8]));
        });
    }
}

#[test]
fn lane_keeps_running_with_one_readable_copy_of_its_root() {
    run_seed(1, Drive::Protected, Crcs::Distinct, async |setup: Setup| {
        let layout = setup.fixture.layout;
        let roots = Slot::BOTH.map(|slot| layout.copies(layout.root(0, slot).first)).concat();
        for &address in &roots[..3] {
            setup.fixture.device.make_unreadable(address);
        }
        // A failed read probes the device.
        setup.fixture.device.make_unreadable(setup.home);
        assert!(matches!(setup.read(0).await, Err(LaneError::Disk(_))));
        assert_eq!(setup.read(1).await, Ok(OLD));
    });
}

#[test]
fn block_that_becomes_writable_again_needs_its_spare_no_more() {
    run_all(async |mut setup: Setup| {
        setup.fixture.device.set_unwritable([setup.home + 5]);
        setup.write(blocks(5, 1), NEW).await;
        setup.wait_until_idle().await;
        setup.fixture.device.set_unwritable([]);
        setup.write(blocks(5, 1), NEW + 1).await;
        setup.wait_until_idle().await;
        assert_eq!(setup.read(5).await, Ok(NEW + 1));
        setup.fixture.lose_power();
        setup.reopen().await;
        assert_eq!(setup.read(5).await, Ok(NEW + 1));
        assert_eq!(setup.lane.counters().unwritable_blocks, 0);
    });
}

#[test]
fn recovery_completes_although_it_cannot_redo_a_block() {
    run_all(async |mut setup: Setup| {
        setup.crash_before_write_back().await;
        setup.fixture.device.set_unwritable([setup.home + 5]);
        setup.reopen().await;
        assert_eq!(setup.read_from(extent(0), blocks(4, 3)).await, Ok(vec![NEW; 3]));
        setup.fixture.lose_power();
        setup.reopen().await;
        assert_eq!(setup.read(5).await, Ok(NEW));
    });
}

#[test]
fn unwritable_block_of_the_log_loses_nothing() {
    run_all(async |mut setup: Setup| {
        setup.write(blocks(0, 1), OLD).await;
        let copy = setup.take_writes().into_iter().find(|write| write.part == Part::Copy);
        setup.wait_until_idle().await;
        setup.fixture.device.set_unwritable([copy.expect("the write was logged").address + 1]);
        setup.write(blocks(5, 1), NEW).await;
        assert_eq!(setup.lane.counters().unwritable_blocks, 1);
        setup.lane.flush().await.expect("flush lane");
        setup.fixture.lose_power();
        setup.reopen().await;
        assert_eq!(setup.read(5).await, Ok(NEW));
    });
}

#[test]
fn unwritable_journal_blocks_lose_nothing() {
    run_all(async |mut setup: Setup| {
        for (value, offsets) in (NEW..).zip([&[1][..], &[1, 2, 3], &[1, 3], &[2, 5, 6]]) {
            setup.wait_until_idle().await;
            setup
                .fixture
                .zero(&setup.lane, setup.shard, extent(0), blocks(999, 1))
                .await
                .expect("zero block");
            let newest = setup.take_writes().into_iter().rfind(|write| write.part == Part::Record);
            let newest = newest.expect("a record was written").address;
            setup.fixture.device.set_unwritable(offsets.iter().map(|offset| newest + offset));
            setup.write_concurrently(blocks(0, if offsets.len() > 1 { 64 } else { 1 }), value).await;
            setup.lane.flush().await.expect("flush lane");
            setup.fixture.lose_power();
            setup.reopen().await;
            assert_eq!(setup.read(0).await, Ok(value), "{offsets:?}");
            assert!(setup.lane.damage().shards.is_empty(), "{offsets:?}");
        }
    });
}

/// Each block that checkpoints write is unwritable in turn.
#[test]
fn unwritable_copy_of_metadata_loses_nothing() {
    run_seed(1, Drive::Protected, Crcs::Distinct, async |mut setup: Setup| {
        for _ in 0..2 {
            setup.write(blocks(0, 1), OLD).await;
            setup.fixture.checkpoint(&setup.lane).await;
        }
        let writes = setup.take_writes().into_iter().filter(|write| write.part == Part::Copy);
        for (value, write) in (NEW..).zip(writes) {
            setup.fixture.device.set_unwritable([write.address]);
            for _ in 0..2 {
                setup.write(blocks(0, 1), value).await;
                setup.commit().await;
                setup.fixture.checkpoint(&setup.lane).await;
            }
            setup.fixture.lose_power();
            setup.reopen().await;
            assert_eq!(setup.read_from(extent(0), blocks(0, 2)).await, Ok(vec![value, OLD]));
        }
    });
}

/// The first overwrite of a lane bypasses the log.
#[test]
fn old_contents_do_not_return_after_a_crash_that_follows_at_once() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 1), OLD).await.expect("write block");
        fixture.device.set_unwritable(fixture.find(&filled(1, OLD)));
        fixture.write(&lane, shard, extent(0), blocks(0, 1), NEW).await.expect("overwrite block");
        fixture.kill(lane).await;
        let read = fixture.open().await.read(extent(0), blocks(0, 1)).await;
        assert!(matches!(read, Ok(ReadData::Buffer(data)) if data[0] == NEW));
    });
}

/// Runs `action` while an overwrite is being retried, and returns the journal blocks that the lane has written by the
/// time that both have ended.
async fn journal_writes_during_retries(
    fixture: &Fixture,
    action: impl AsyncFnOnce(&Lane<SimWorld>, ShardSlot),
) -> u64 {
    let lane = fixture.open().await;
    let shard = fixture.shard(&lane).await;
    fixture.write(&lane, shard, extent(0), blocks(0, 1), OLD).await.expect("write block");
    fixture.device.set_unwritable(fixture.find(&filled(1, OLD)));
    let before = lane.counters().journal_writes;
    let meanwhile = async {
        fixture.world().sleep(Duration::from_millis(1)).await;
        action(&lane, shard).await;
    };
    let (written, ()) = join(fixture.write(&lane, shard, extent(0), blocks(0, 1), NEW), meanwhile).await;
    written.expect("overwrite block");
    lane.counters().journal_writes - before
}

#[test]
fn waiting_for_a_retried_write_does_not_fill_the_journal() {
    run(async |fixture: Fixture| {
        let settle = async |lane: &Lane<SimWorld>, _| lane.settle().await.expect("settle lane");
        let written = journal_writes_during_retries(&fixture, settle).await;
        assert!(written <= 12, "{written} journal blocks");
    });
}

#[test]
fn checkpoints_do_not_fill_a_journal_that_a_retried_write_pins() {
    run(async |fixture: Fixture| {
        let writes = fixture.layout.journal(0).blocks / 2;
        let fill = async |lane: &Lane<SimWorld>, shard| {
            for block in 0..writes as u32 {
                fixture.write(lane, shard, extent(1), blocks(block, 1), NEW).await.expect("write block");
            }
        };
        let written = journal_writes_during_retries(&fixture, fill).await;
        assert!(written <= writes + 12, "{written} journal blocks for {writes} writes");
    });
}

#[test]
fn device_that_takes_no_writes_has_no_bad_blocks_and_keeps_its_log() {
    run_all(async |mut setup: Setup| {
        setup.write(blocks(4, 3), NEW).await;
        setup.lane.flush().await.expect("flush lane");
        setup.fixture.device.set_refusal(Some(Refusal::Writes));
        assert!(setup.write_to(extent(0), blocks(9, 1), NEW).await.is_err());
        setup.fixture.world().sleep(Duration::from_secs(2)).await;
        assert_eq!(setup.lane.counters().unwritable_blocks, 0);
        setup.fixture.lose_power();
        setup.reopen_read_only().await;
        assert_eq!(setup.read_from(extent(0), blocks(4, 3)).await, Ok(vec![NEW; 3]));
    });
}

#[test]
fn read_only_lane_serves_its_log_and_never_writes() {
    run_all(async |mut setup: Setup| {
        setup.crash_before_write_back().await;
        let before = setup.fixture.device.fingerprint();
        setup.reopen_read_only().await;
        assert_eq!(setup.read_from(extent(0), blocks(3, 3)).await, Ok(vec![OLD, NEW, NEW]));
        assert_eq!(setup.write_to(extent(0), blocks(0, 1), NEW).await, Err(LaneError::ReadOnly));
        let (_, id) = setup.lane.shards().pop_first().expect("the shard exists");
        setup.lane.delete_shard(id).await.expect("delete shard");
        setup.wait_until_idle().await;
        assert_eq!(setup.fixture.device.fingerprint(), before);
        setup.fixture.lose_power();
        setup.reopen().await;
        assert_eq!(setup.read(5).await, Ok(NEW));
    });
}
