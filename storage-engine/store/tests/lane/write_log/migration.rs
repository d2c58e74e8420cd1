//! A device that can tear blocks, but was formatted and filled as an atomic one, logs its writes once it has room.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::{SimWorld, Simulation};
use ashlar_store::lane::{Lane, LaneConfig, LaneError, ReadData, ShardSlot, SpaceLimit};
use futures_util::future::join_all;

use super::setup::Drive;
use crate::lane::blocks;
use crate::lane::fixture::{Fixture, extent, run_in};

/// Long enough for one lane to ask for a slab, another to release it, and the first to take it.
const HANDOVER: Duration = Duration::from_millis(2100);

/// Writes of 32 blocks that are in flight together, which an atomic device would not log.
const DEPTH: u32 = 16;

fn run(seed: u64, test: impl AsyncFnOnce(Fixture) + 'static) {
    run_in(&Simulation::new(seed), Drive::Tearing.settings(), 2, test);
}

async fn open(fixture: &Fixture) -> [(Lane<SimWorld>, ShardSlot); 2] {
    let lanes = fixture.open_lanes(&[0, 1], LaneConfig::default()).await;
    [(lanes[0].clone(), fixture.shard(&lanes[0]).await), (lanes[1].clone(), fixture.shard(&lanes[1]).await)]
}

/// Gives the first four extents to lane 1, and all others to lane 0.
async fn fill(fixture: &Fixture, lanes: &[(Lane<SimWorld>, ShardSlot); 2]) {
    for ((lane, shard), count) in [(&lanes[1], 4), (&lanes[0], fixture.layout.extents() - 4)] {
        for index in 0..count {
            let written = fixture.write(lane, *shard, extent(index), blocks(0, 1), 1).await;
            lane.mark_committed(*shard, written.expect("write to new extent"));
        }
    }
}

async fn overwrite(fixture: &Fixture, opened: &(Lane<SimWorld>, ShardSlot), value: u8) {
    let (lane, shard) = opened;
    let writes =
        (0..DEPTH).map(|index| fixture.write(lane, *shard, extent(0), blocks(32 * index, 32), value));
    for written in join_all(writes).await {
        written.expect("overwrite blocks");
    }
}

#[test]
fn all_space_stays_writable_and_the_log_returns_with_the_space_of_another_lane() {
    run(1, async |fixture: Fixture| {
        let lanes = open(&fixture).await;
        fill(&fixture, &lanes).await;
        fixture.kill(lanes).await;

        let lanes = open(&fixture).await;
        let [(full, _), (other, other_shard)] = &lanes;
        for value in 2..4 {
            overwrite(&fixture, &lanes[0], value).await;
        }
        assert!(full.counters().is_unprotected);
        assert_eq!(full.counters().logged_writes, 0);

        for index in 0..4 {
            fixture.free(other, *other_shard, extent(index)).await.expect("free extent");
        }
        fixture.world().sleep(HANDOVER).await;
        overwrite(&fixture, &lanes[0], 4).await;
        assert!(!full.counters().is_unprotected);
        assert_eq!(full.counters().logged_writes, u64::from(DEPTH));
    });
}

#[test]
fn thin_volume_does_not_take_the_space_of_the_log() {
    run(1, async |fixture: Fixture| {
        let [(lane, shard), _other] = open(&fixture).await;
        lane.set_space_limit(Some(SpaceLimit {
            thin: Arc::new(BTreeSet::from([extent(0).segment.volume])),
            remaining_extents: Arc::new(i64::MAX.into()),
            ..SpaceLimit::default()
        }));
        let mut index = 0;
        let error = loop {
            match fixture.write(&lane, shard, extent(index), blocks(0, 1), 1).await {
                Ok(version) => lane.mark_committed(shard, version),
                Err(error) => break error,
            }
            index += 1;
        };
        assert!(matches!(error, LaneError::NoSpace { .. }), "{error:?}");
        assert!(!lane.counters().is_unprotected);
    });
}

/// The power fails at any moment while the space moves to the log, and then again under load.
#[test]
fn power_cut_tears_nothing_once_the_log_has_room() {
    for seed in 0..24 {
        run(seed, async move |fixture: Fixture| {
            let lanes = open(&fixture).await;
            fill(&fixture, &lanes).await;
            overwrite(&fixture, &lanes[0], 1).await;
            let [(full, _), (other, other_shard)] = &lanes;
            for index in 0..4 {
                fixture.free(other, *other_shard, extent(index)).await.expect("free extent");
            }
            full.flush().await.and(other.flush().await).expect("flush lanes");
            let mut random = fixture.simulation.random();
            fixture.simulation.after_steps(random.below(120)).await;
            fixture.lose_power();
            drop(lanes);

            let lanes = open(&fixture).await;
            fixture.world().sleep(HANDOVER).await;
            let flushed = Rc::new(Cell::new(1));
            let writer = fixture.clone();
            let progress = Rc::clone(&flushed);
            fixture.world().spawn(async move {
                let [full, _other] = lanes;
                for value in 2..=u8::MAX {
                    overwrite(&writer, &full, value).await;
                    full.0.flush().await.expect("flush lane");
                    progress.set(value);
                }
            });
            fixture.sleep_until(|| flushed.get() > 2).await;
            fixture.simulation.after_steps(random.below(200)).await;
            fixture.lose_power();

            let [(lane, _), _other] = open(&fixture).await;
            for block in 0..32 * DEPTH {
                let read = lane.read(extent(0), blocks(block, 1)).await;
                let is_current = matches!(&read, Ok(ReadData::Buffer(data)) if data[0] >= flushed.get());
                assert!(is_current, "seed {seed}, block {block}: {:?}", read.err());
            }
        });
    }
}
