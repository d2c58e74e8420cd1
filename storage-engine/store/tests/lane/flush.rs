//! Tests for flushes that the lanes of a device share (PROTOCOL S6).

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::{SimWorld, Simulation};
use ashlar_store::lane::{Lane, LaneConfig, ReadData};
use futures_util::future::{Either, join, join_all, poll_immediate, select};

use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, extent, run_in};

fn run_volatile<T: 'static>(
    count: u32,
    test: impl AsyncFnOnce(Fixture, Vec<Lane<SimWorld>>) -> T + 'static,
) -> T {
    let settings = DeviceSettings::volatile(DEVICE_BLOCKS);
    run_in(&Simulation::new(1), settings, count, async move |fixture: Fixture| {
        let lanes = fixture.open_lanes(&Vec::from_iter(0..count), LaneConfig::default()).await;
        test(fixture, lanes).await
    })
}

/// Writes a block that has no data yet, so that the lane has something to flush. Each `block` can be used once.
async fn write(fixture: &Fixture, lane: &Lane<SimWorld>, block: u32) {
    let shard = fixture.shard(lane).await;
    fixture.write(lane, shard, extent(0), blocks(block, 1), 1).await.expect("write block");
}

/// Gives each lane an extent and an unflushed write.
async fn write_all(fixture: &Fixture, lanes: &[Lane<SimWorld>]) {
    for lane in lanes {
        write(fixture, lane, 0).await;
    }
    // Claiming a slab flushes the writes of the lanes before.
    join_all(lanes.iter().map(|lane| write(fixture, lane, 1))).await;
}

/// Starts a flush on an idle device and cancels the caller, which must not affect the flush. The lane must have an
/// unflushed write.
async fn start_flush(fixture: &Fixture, lane: &Lane<SimWorld>) {
    assert_eq!(fixture.device.in_flight(), 0);
    assert_eq!(poll_immediate(lane.flush()).await, None);
    while fixture.device.in_flight() == 0 {
        fixture.world().yield_now().await;
    }
}

async fn flush_all(lanes: &[Lane<SimWorld>]) {
    join_all(lanes.iter().map(async |lane| lane.flush().await.expect("flush"))).await;
}

#[test]
fn writes_of_16_lanes_during_a_flush_cause_one_more() {
    run_volatile(16, async |fixture, lanes| {
        write_all(&fixture, &lanes).await;
        let before = fixture.device.flushes();
        start_flush(&fixture, &lanes[0]).await;
        join_all(lanes.iter().map(|lane| write(&fixture, lane, 2))).await;
        let mut flushes = pin!(flush_all(&lanes));
        while poll_immediate(flushes.as_mut()).await.is_none() {
            assert!(fixture.device.in_flight() <= 1);
            fixture.world().sleep(Duration::from_micros(10)).await;
        }
        assert_eq!(fixture.device.flushes() - before, 2);
    });
}

/// A host's Flush takes longer to reach some cores than others.
#[test]
fn requests_during_and_after_a_flush_that_covers_their_writes_cause_no_other() {
    run_volatile(16, async |fixture, lanes| {
        write_all(&fixture, &lanes).await;
        let before = fixture.device.flushes();
        start_flush(&fixture, &lanes[0]).await;
        assert_eq!(poll_immediate(lanes[1].flush()).await, None, "the flush is still running");
        flush_all(&lanes[..8]).await;
        flush_all(&lanes[8..]).await;
        assert_eq!(fixture.device.flushes() - before, 1);
    });
}

/// Lets another lane flush while `delay` holds back one half of a write, and returns the flushes that the write needs.
fn flushes_after_overtaken_write(delay: fn(&Fixture)) -> u64 {
    run_volatile(2, async move |fixture, lanes| {
        write_all(&fixture, &lanes).await;
        delay(&fixture);
        let mut overtaken = pin!(write(&fixture, &lanes[0], 2));
        let world = fixture.world();
        let half_written = world.sleep(Duration::from_millis(1));
        let is_delayed = matches!(select(overtaken.as_mut(), pin!(half_written)).await, Either::Right(_));
        assert!(is_delayed);
        lanes[1].flush().await.expect("flush other lane");
        overtaken.await;
        let before = fixture.device.flushes();
        lanes[0].flush().await.expect("flush");
        fixture.device.flushes() - before
    })
}

#[test]
fn flush_between_a_record_and_its_data_does_not_cover_the_write() {
    assert_eq!(flushes_after_overtaken_write(|fixture| fixture.delay_data(1)), 1);
}

#[test]
fn flush_between_data_and_its_record_does_not_cover_the_write() {
    assert_eq!(flushes_after_overtaken_write(Fixture::delay_journal), 1);
}

#[test]
fn failed_flush_stops_waiting_and_idle_lanes() {
    run_volatile(3, async |fixture, lanes| {
        write_all(&fixture, &lanes).await;
        start_flush(&fixture, &lanes[0]).await;
        let mut waiting = pin!(lanes[1].flush());
        assert_eq!(poll_immediate(waiting.as_mut()).await, None);
        fixture.device.fail();
        waiting.await.expect_err("the shared flush failed");
        fixture.device.recover();
        for lane in &lanes {
            assert!(lane.stopped().is_some());
            lane.flush().await.expect_err("a later flush proves nothing");
        }
    });
}

#[test]
fn each_lane_knows_that_another_has_stopped() {
    run_volatile(2, async |_, lanes| {
        assert_eq!(lanes[0].any_stopped(), None);
        lanes[1].stop("test");
        assert_eq!(lanes[0].stopped(), None);
        assert_eq!(lanes[0].any_stopped().expect("a lane has stopped").to_string(), "lane stopped: test");
    });
}

#[test]
fn lane_that_stops_and_closes_completes_the_flush_that_others_share() {
    run_volatile(2, async |fixture, mut lanes| {
        write_all(&fixture, &lanes).await;
        let flushing = lanes.remove(0);
        start_flush(&fixture, &flushing).await;
        flushing.stop("the test has stopped it");
        let (closed, flushed) = join(flushing.close(), lanes[0].flush()).await;
        closed.expect_err("the lane has stopped");
        flushed.expect("flush other lane");
        drop(flushing);
        write(&fixture, &lanes[0], 2).await;
        lanes[0].flush().await.expect("flush without the closed lane");
    });
}

/// Writes and flushes on each lane during another flush, and cuts the power after `steps`. Returns the number of
/// flushes that had completed, and whether their writes survived.
fn cut_power_after(steps: u64) -> (usize, bool) {
    run_volatile(2, async move |fixture, lanes| {
        let mut shards = Vec::new();
        for (index, lane) in (0..).zip(&lanes) {
            let shard = fixture.shard(lane).await;
            fixture.write(lane, shard, extent(index), blocks(0, 1), 1).await.expect("allocate extent");
            shards.push((index, lane.clone(), shard));
        }
        write(&fixture, &lanes[0], 9).await;
        start_flush(&fixture, &lanes[0]).await;
        let flushed = Rc::new(RefCell::new(Vec::new()));
        for (index, lane, shard) in shards {
            let writer = fixture.clone();
            let flushed = Rc::clone(&flushed);
            fixture.world().spawn(async move {
                writer.write(&lane, shard, extent(index), blocks(1, 8), 2).await.expect("write blocks");
                lane.flush().await.expect("flush");
                flushed.borrow_mut().push(index);
            });
        }
        fixture.simulation.after_steps(steps).await;
        fixture.simulation.power_loss(&[fixture.world().process()], std::slice::from_ref(&fixture.device));
        fixture.kill(lanes).await;
        let lanes = fixture.open_lanes(&[0, 1], LaneConfig::default()).await;
        let flushed = flushed.take();
        let mut survived = true;
        for index in &flushed {
            let read = lanes[*index as usize].read(extent(*index), blocks(1, 8)).await;
            survived &= matches!(read, Ok(ReadData::Buffer(data)) if data.iter().all(|byte| *byte == 2));
        }
        (flushed.len(), survived)
    })
}

#[test]
fn flushed_writes_survive_power_loss_at_every_step() {
    let last = (1..).map(cut_power_after).find(|(flushed, survived)| *flushed == 2 || !survived);
    assert_eq!(last, Some((2, true)));
}

#[test]
fn force_unit_access_replaces_the_flush_of_a_record_that_precedes_its_data() {
    for (fua, expected) in [(false, 50..=60), (true, 0..=5)] {
        let mut settings = DeviceSettings::volatile(DEVICE_BLOCKS);
        settings.geometry.fua = fua;
        run_in(&Simulation::new(1), settings, 1, async move |fixture: Fixture| {
            let lane = fixture.open().await;
            let shard = fixture.shard(&lane).await;
            // This leaves no room for a write log.
            fixture.fill(&lane, shard).await;
            fixture.checkpoint(&lane).await;
            let before = fixture.device.flushes();
            for byte in 2..52 {
                fixture.write(&lane, shard, extent(0), blocks(0, 1), byte).await.expect("write block");
            }
            let flushes = fixture.device.flushes() - before;
            assert_eq!(lane.counters().record_first_writes, 50);
            assert!(expected.contains(&flushes), "{flushes} flushes with FUA {fua}");
            fixture.lose_power();
            fixture.open().await.read(extent(0), blocks(0, 1)).await.expect("the data matches a record");
        });
    }
}
