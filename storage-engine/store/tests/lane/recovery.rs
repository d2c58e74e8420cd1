//! Tests for recovery without a checkpoint, and on large journals (PROTOCOL S1, S2, S5).

use ashlar_io::Bug;
use ashlar_sim::disk::{Content, DeviceSettings};
use ashlar_sim::fault_matrix::Zone;
use ashlar_sim::{Bugs, Simulation};
use ashlar_store::lane::{LaneConfig, OpenError, ReadData};

use crate::blocks;
use crate::fixture::{Fixture, extent, filled, run, run_in, run_with_bug};

#[test]
fn recovery_result_survives_a_second_crash_before_any_checkpoint() {
    let expect = |is_readable| {
        async move |fixture: Fixture| {
            let lane = fixture.open().await;
            let shard = fixture.shard(&lane).await;
            for byte in [1, 2] {
                fixture.write(&lane, shard, extent(0), blocks(0, 1), byte).await.expect("write block");
            }
            fixture.kill(lane).await;
            // The overwrite's record is on the device, but its data is not.
            fixture.device.overwrite(fixture.find(&filled(1, 2))[0], Content::new(filled(1, 1)));
            let lane = fixture.open().await;
            // In this mode, the next recovery does not mark the extent by itself.
            lane.set_single(shard, true).await.expect("enter single-replica mode");
            assert_eq!(lane.counters().metadata_writes, 0);
            fixture.kill(lane).await;
            let lane = fixture.open().await;
            assert_eq!(lane.suspects(), [extent(0)]);
            let read = lane.read(extent(0), blocks(0, 1)).await;
            assert_eq!(matches!(read, Ok(ReadData::Buffer(data)) if data[0] == 1), is_readable);
        }
    };
    run(expect(true));
    run_with_bug(Bug::ForgetRecoveryResult, expect(false));
}

#[test]
fn large_journal_is_not_read_in_full_but_a_long_gap_is_detected() {
    let four_tib = DeviceSettings::durable(1 << 30);
    run_in(&Simulation::new(1, Bugs::NONE), four_tib, 4, async |fixture: Fixture| {
        let lane = fixture.open().await;
        let read = fixture.device.counts()[&Zone::Journal].blocks_read;
        assert!(read < fixture.layout.journal(0).blocks / 40, "{read} blocks");
        let shard = fixture.shard(&lane).await;
        while lane.counters().journal_writes < 5000 {
            fixture.zero(&lane, shard, extent(0), blocks(0, 1)).await.expect("append a record");
        }
        fixture.kill(lane).await;
        for sequence in 100..4700 {
            fixture.device.poke(fixture.layout.journal_block(0, sequence), Content::ZERO);
        }
        let opened = fixture.try_open(&[0], LaneConfig::default()).await;
        assert!(matches!(opened, Err(OpenError::Gap { missing: 100, .. })), "{opened:?}");
    });
}
