//! Tests of a two-lane mirror on simulated disks: process kills, power loss, and device failure and recovery.

mod damage;
mod fixture;
mod power_cuts;

use std::future::pending;
use std::time::Duration;

use ashlar_io::World;
use ashlar_replication::Peer as _;
use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::random::Random;

use fixture::{Fixture, replica, run};

const DEVICE_BLOCKS: u64 = 1 << 18;
const WORKERS: u32 = 8;
const SEEDS: std::ops::RangeInclusive<u64> = 1..=6;

/// Returns settings for fast devices whose in-flight writes finish soon after a process dies.
fn devices() -> DeviceSettings {
    DeviceSettings { late_max: Duration::from_millis(5), ..DeviceSettings::durable(DEVICE_BLOCKS) }
}

async fn sleep_random(fixture: &Fixture, random: &mut Random, micros: u64) {
    fixture.simulation.world().sleep(Duration::from_micros(random.below(micros))).await;
}

#[test]
fn crashes_preserve_acknowledged_writes_and_replica_equality() {
    for seed in SEEDS {
        run(seed, devices(), async move |fixture: Fixture| {
            let mut random = Random::new(seed);
            for round in 0..4 {
                let open = fixture.open(&[0, 1]).await;
                fixture.check(&open).await;
                assert_eq!(fixture.members().len(), 2, "round {round}: both replicas are in sync");
                fixture.spawn_workers(&open, WORKERS, &mut random);
                sleep_random(&fixture, &mut random, 5_000).await;
                let process = fixture.world.borrow().process();
                if random.below(2) == 0 {
                    fixture.simulation.kill(process);
                } else {
                    fixture.simulation.power_loss(&[process], &fixture.devices);
                }
                drop(open);
                fixture.restart();
            }
            let open = fixture.open(&[0, 1]).await;
            fixture.check(&open).await;
        });
    }
}

#[test]
fn reopened_replica_reports_current_watermark() {
    run(1, devices(), async move |fixture: Fixture| {
        let lanes = [(0, fixture.lane(0).await), (1, fixture.lane(1).await)];
        let open = fixture.open_on(&lanes).await;
        fixture.write_some(&open, &mut Random::new(1)).await;
        open.volume.flush().await.expect("flush");
        open.volume.drained(async |_| pending().await).await;
        // A peer reopened on a running lane must report the current watermark, not the one from lane recovery.
        for (shard, index, before) in &open.peers {
            let after = fixture.peer(&lanes[*index].1, *shard).await;
            let before = before.report().await.expect("get replica report").committed;
            let after = after.report().await.expect("get replica report").committed;
            assert!(before.sequence > 0 && after == before, "{before:?}, {after:?}");
        }
        let reopened = fixture.open_on(&lanes).await;
        assert_eq!(fixture.members().len(), 2);
        fixture.check(&reopened).await;
    });
}

#[test]
fn drain_returns_when_hung_device_is_failed() {
    run(1, devices(), async move |fixture: Fixture| {
        let lanes = [(0, fixture.lane(0).await), (1, fixture.lane(1).await)];
        let open = fixture.open_on(&lanes).await;
        fixture.devices[1].hang();
        fixture.write_some(&open, &mut Random::new(1)).await;
        assert_eq!(fixture.members(), [replica(0)], "hung replica is removed");
        let world = fixture.world.borrow().clone();
        let hanging = lanes[1].1.clone();
        fixture.world.borrow().spawn(async move {
            world.sleep(Duration::from_millis(1)).await;
            hanging.stop("device timed out");
        });
        open.volume.drained(async |peer| drop(peer.lane().failure().await)).await;
        assert!(lanes[1].1.stopped().is_some(), "drain waits until the lane has stopped");
        let reopened = fixture.open_on(&lanes[..1]).await;
        fixture.check(&reopened).await;
    });
}

#[test]
fn offline_device_resyncs_before_serving_reads() {
    for seed in SEEDS {
        run(seed, devices(), async move |fixture: Fixture| {
            let mut random = Random::new(seed);
            let offline = random.below(2) as usize;
            let mut open = fixture.open(&[0, 1]).await;
            fixture.spawn_workers(&open, WORKERS, &mut random);
            sleep_random(&fixture, &mut random, 5_000).await;
            for available in [&[1 - offline][..], &[1 - offline]] {
                fixture.simulation.kill(fixture.world.borrow().process());
                fixture.restart();
                open = fixture.open(available).await;
                assert_eq!(fixture.members(), [replica(1 - offline)]);
                fixture.spawn_workers(&open, WORKERS, &mut random);
                sleep_random(&fixture, &mut random, 3_000).await;
            }
            // Resync while the workers keep running.
            let open = fixture.resync(&open, offline).await;
            assert_eq!(fixture.members().len(), 2);
            sleep_random(&fixture, &mut random, 5_000).await;
            drop(open);
            fixture.simulation.kill(fixture.world.borrow().process());
            fixture.restart();
            let open = fixture.open(&[0, 1]).await;
            assert_eq!(fixture.members().len(), 2, "resynced replica has no sequence gap");
            fixture.check(&open).await;
        });
    }
}

#[test]
fn device_failure_under_load_causes_no_io_errors() {
    for seed in SEEDS {
        run(seed, devices(), async move |fixture: Fixture| {
            let mut random = Random::new(seed);
            let failing = random.below(2) as usize;
            let open = fixture.open(&[0, 1]).await;
            fixture.spawn_workers(&open, WORKERS, &mut random);
            sleep_random(&fixture, &mut random, 3_000).await;
            // The workers panic on any I/O error.
            if random.below(2) == 0 {
                fixture.devices[failing].fail()
            } else {
                fixture.devices[failing].hang()
            }
            while fixture.members().len() == 2 {
                sleep_random(&fixture, &mut random, 1_000).await;
            }
            assert_eq!(fixture.members(), [replica(1 - failing)]);
            sleep_random(&fixture, &mut random, 3_000).await;
            drop(open);
            fixture.simulation.kill(fixture.world.borrow().process());
            fixture.devices[failing].recover();
            fixture.restart();
            let open = fixture.open(&[0, 1]).await;
            assert_eq!(fixture.members(), [replica(1 - failing)], "replica is out of sync until resynced");
            fixture.spawn_workers(&open, WORKERS, &mut random);
            let open = fixture.resync(&open, failing).await;
            assert_eq!(fixture.members().len(), 2);
            drop(open);
            fixture.simulation.kill(fixture.world.borrow().process());
            fixture.restart();
            let open = fixture.open(&[0, 1]).await;
            fixture.check(&open).await;
        });
    }
}
