//! Recovery tests for crashes that random schedules rarely produce, and for large journals (PROTOCOL S1, S2, S5, S7).

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::Simulation;
use ashlar_sim::disk::{Content, DeviceSettings};
use ashlar_sim::fault_matrix::Zone;
use ashlar_store::format::JournalAnchor;
use ashlar_store::lane::{LaneConfig, ReadData};
use futures_util::future::{Either, join, select};

use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, extent, filled, run, run_in};

#[test]
fn recovery_result_survives_a_second_crash_before_any_checkpoint() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 32), 1).await.expect("write blocks");
        fixture.write(&lane, shard, extent(0), blocks(0, 32), 2).await.expect("overwrite blocks");
        fixture.kill(lane).await;
        // The overwrite's record is on the device, but the data of its first block is not.
        fixture.device.overwrite(fixture.find(&filled(1, 2))[0], Content::new(filled(1, 1)));
        let lane = fixture.open().await;
        assert_eq!(lane.counters().metadata_writes, 0);
        fixture.kill(lane).await;
        let lane = fixture.open().await;
        let read = lane.read(extent(0), blocks(0, 1)).await;
        assert!(matches!(read, Ok(ReadData::Buffer(data)) if data[0] == 1));
    });
}

#[test]
fn large_journal_is_not_read_in_full_but_one_block_after_a_long_gap_is_found() {
    for has_anchor in [true, false] {
        let settings = DeviceSettings::durable(1 << 25);
        run_in(&Simulation::new(1), settings, 4, async move |fixture: Fixture| {
            let blocks_read = || fixture.device.counts()[&Zone::Journal].blocks_read;
            fixture.kill(fixture.open().await).await;
            let before = blocks_read();
            let lane = fixture.open().await;
            assert!(blocks_read() - before < fixture.layout.journal(0).blocks / 3);
            let shard = fixture.shard(&lane).await;
            while lane.counters().journal_writes < 4400 {
                fixture.zero(&lane, shard, extent(0), blocks(0, 1)).await.expect("append a record");
            }
            fixture.kill(lane).await;
            for sequence in (100..4500).filter(|sequence| *sequence != 4333) {
                fixture.device.poke(fixture.layout.journal_block(0, sequence), Content::ZERO);
            }
            if !has_anchor {
                fixture.device.corrupt(JournalAnchor::address(&fixture.layout, 0).expect("journal is large"));
            }
            assert_eq!(fixture.open().await.damage().shards.len(), 1);
        });
    }
}

#[test]
fn extent_is_not_reused_before_its_free_record_is_durable() {
    let is_readable = async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        for index in [0, 1] {
            fixture.write(&lane, shard, extent(index), blocks(0, 1), 1).await.expect("allocate extent");
        }
        fixture.free(&lane, shard, extent(1)).await.expect("free extent");
        fixture.world().sleep(Duration::from_millis(700)).await;
        let writer = fixture.clone();
        fixture.world().spawn(async move {
            drop(
                join(
                    writer.free(&lane, shard, extent(0)),
                    writer.write(&lane, shard, extent(2), blocks(0, 1), 2),
                )
                .await,
            );
        });
        // Of the new data and the journal block, a random subset reaches the medium.
        while fixture.device.in_flight() < 2 {
            fixture.world().yield_now().await;
        }
        fixture.simulation.power_loss(&[fixture.world().process()], std::slice::from_ref(&fixture.device));
        fixture.kill(()).await;
        fixture.open().await.read(extent(0), blocks(0, 1)).await.is_ok()
    };
    for seed in 0..32 {
        assert!(
            run_in(&Simulation::new(seed), DeviceSettings::durable(DEVICE_BLOCKS), 2, is_readable),
            "seed {seed}"
        );
    }
}

/// The incarnation and the predecessor CRC each suffice to reject the leftover blocks.
#[test]
fn blocks_behind_a_lost_one_do_not_reappear_after_a_second_crash() {
    run_in(&Simulation::new(1), DeviceSettings::volatile(DEVICE_BLOCKS), 2, async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let second = lane.counters().journal_writes + 2;
        for _ in 0..10 {
            fixture.zero(&lane, shard, extent(0), blocks(0, 1)).await.expect("append a record");
        }
        fixture.kill(lane).await;
        fixture.device.overwrite(fixture.layout.journal_block(0, second), Content::ZERO);
        fixture.kill(fixture.open().await).await;
        assert_eq!(fixture.open().await.reports()[0].tail.len(), 1);
    });
}

/// A blank replica would otherwise claim the updates of its predecessor, and count as current (PROTOCOL R27).
#[test]
fn recreated_shard_has_no_recovery_report() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let slot = fixture.shard(&lane).await;
        fixture.write(&lane, slot, extent(0), blocks(0, 1), 7).await.expect("write block");
        fixture.kill(lane).await;
        let lane = fixture.open().await;
        let (slot, id) = lane.shards().pop_first().expect("the shard exists");
        assert!(lane.report(id).is_some_and(|report| !report.tail.is_empty()));
        fixture.free(&lane, slot, extent(0)).await.expect("free extent");
        lane.remove_shard(slot).await.expect("remove shard");
        fixture.shard(&lane).await;
        assert!(lane.report(id).is_none());
    });
}

/// Replay ends at the first block that was never written (PROTOCOL S5).
#[test]
fn write_is_not_acknowledged_ahead_of_an_earlier_journal_block() {
    run(async |fixture: Fixture| {
        let lane = fixture.open_with(LaneConfig { early_bytes: 1, ..LaneConfig::default() }).await;
        let shard = fixture.shard(&lane).await;
        fixture.write(&lane, shard, extent(0), blocks(0, 1), 1).await.expect("allocate extent");
        let journal = fixture.layout.journal(0).range();
        let addresses = Rc::new(RefCell::new(Vec::new()));
        let observed = Rc::clone(&addresses);
        fixture.device.observe_writes(Box::new(move |address, _, _| {
            if journal.contains(&address) {
                observed.borrow_mut().push(address);
            }
        }));
        fixture.delay_journal();
        let delayed = fixture.clone();
        let delayed_lane = lane.clone();
        fixture.world().spawn(async move {
            delayed.write(&delayed_lane, shard, extent(0), blocks(1, 1), 2).await.expect("write block");
        });
        fixture.sleep_until(|| !addresses.borrow().is_empty() && fixture.device.in_flight() == 0).await;
        // The failed attempt may have reached the medium.
        let earlier = addresses.borrow()[0];
        fixture.device.poke(earlier, Content::ZERO);
        fixture.write(&lane, shard, extent(0), blocks(2, 1), 3).await.expect("write block");
        assert_eq!(addresses.borrow()[1], earlier + 1, "the later block overtakes the retry");
        fixture.lose_power();
        drop(lane);
        let read = fixture.open().await.read(extent(0), blocks(2, 1)).await;
        assert!(matches!(&read, Ok(ReadData::Buffer(data)) if data[..] == filled(1, 3)), "{read:?}");
    });
}

/// Writes leave a reserve in the journal for the records that release space (PROTOCOL S4).
#[test]
fn extent_is_freed_while_writes_wait_for_a_checkpoint() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        for index in 0..2 {
            fixture.write(&lane, shard, extent(index), blocks(0, 1), 1).await.expect("allocate extent");
        }
        fixture.checkpoint(&lane).await;
        let checkpoints = lane.counters().checkpoints;
        // The next checkpoint needs all retries for both copies of its checksum page, which takes over half a second.
        fixture.delay_data(6);
        let busy = fixture.clone();
        let busy_lane = lane.clone();
        fixture.world().spawn(async move {
            while busy_lane.counters().checkpoints == checkpoints {
                busy.zero(&busy_lane, shard, extent(0), blocks(0, 1)).await.expect("append a record");
            }
        });
        fixture.world().sleep(Duration::from_millis(100)).await;
        let journal_blocks = fixture.layout.journal(0).blocks;
        assert!(lane.counters().journal_writes > journal_blocks * 4 / 5, "the journal is nearly full");
        let world = fixture.world();
        let free = pin!(fixture.free(&lane, shard, extent(1)));
        let timeout = pin!(world.sleep(Duration::from_millis(100)));
        assert!(matches!(select(free, timeout).await, Either::Left((Ok(_), _))), "the free waits too");
        assert_eq!(lane.counters().checkpoints, checkpoints);
    });
}
