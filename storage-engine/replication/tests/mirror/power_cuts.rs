//! After a power cut, each replica by itself serves every block (PROTOCOL S2).

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_io::{Buffer, SegmentIndex, World};
use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::random::Random;
use ashlar_store::{Blocks, ExtentIndex, ShardIndex};

use crate::mirror::fixture::{Fixture, OpenVolume, fill_byte, run};
use crate::mirror::{DEVICE_BLOCKS, sleep_random};

const SEEDS: std::ops::RangeInclusive<u64> = 1..=12;
const BLOCKS: u32 = 24;

/// The fill bytes that each block may contain after a power cut.
type Allowed = Rc<RefCell<Vec<Vec<u8>>>>;

/// When the second replica returns after the power cut.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Boot {
    Together,
    /// After the first has served alone and has lost power again.
    Later,
}

fn block(index: u32) -> Blocks {
    Blocks::new(index, 1).expect("block is within the extent")
}

/// Rewrites each block continuously with bytes from `fills`, until the process dies.
fn spawn_writers(
    fixture: &Fixture,
    open: &OpenVolume,
    allowed: &Allowed,
    fills: &'static [u8],
    random: &mut Random,
) {
    let is_volatile = open.peers.iter().any(|(_, _, peer)| peer.lane().is_volatile());
    for index in 0..BLOCKS {
        let world = fixture.world.borrow().clone();
        let allowed = Rc::clone(allowed);
        let mut random = random.fork();
        let shard = open.volume.shard(SegmentIndex::FIRST, ShardIndex(0)).expect("shard is open").clone();
        fixture.world.borrow().spawn(async move {
            loop {
                let mut buffer = world.buffer(1).await;
                let fill = *random.pick(fills);
                buffer.fill(fill);
                allowed.borrow_mut()[index as usize].push(fill);
                shard.write(ExtentIndex(0), block(index), buffer.freeze()).await.expect("write block");
                if !is_volatile {
                    allowed.borrow_mut()[index as usize] = vec![fill];
                }
            }
        });
    }
}

/// Fails the simulation unless each block has an allowed value, which then becomes the only one.
async fn check_blocks(fixture: &Fixture, open: &OpenVolume, allowed: &Allowed) {
    let shard = open.volume.shard(SegmentIndex::FIRST, ShardIndex(0)).expect("shard is open");
    for index in 0..BLOCKS {
        match shard.read(ExtentIndex(0), block(index)).await.map(fill_byte) {
            Ok(fill) if allowed.borrow()[index as usize].contains(&fill) => {
                allowed.borrow_mut()[index as usize] = vec![fill];
            }
            other => fixture.simulation.fail(format!("block {index} read as {other:?}")),
        }
    }
    assert_eq!(open.volume.counts().corrupted, 0, "a power cut is not corruption");
}

fn lose_power(fixture: &Fixture) {
    fixture.simulation.power_loss(&[fixture.world.borrow().process()], &fixture.devices);
    fixture.restart();
}

/// Cuts the power under load a few times, and checks all blocks after each.
async fn cut_power(fixture: &Fixture, boot: Boot, fills: &'static [u8]) {
    let mut random = fixture.simulation.random();
    let allowed: Allowed = Rc::new(RefCell::new(vec![vec![0]; BLOCKS as usize]));
    let mut open = fixture.open(&[0, 1]).await;
    for _ in 0..4 {
        spawn_writers(fixture, &open, &allowed, fills, &mut random);
        fixture.simulation.world().sleep(std::time::Duration::from_millis(10)).await;
        sleep_random(fixture, &mut random, 2_000).await;
        lose_power(fixture);
        open = match boot {
            Boot::Together => fixture.open(&[0, 1]).await,
            Boot::Later => {
                let first = random.below(2) as usize;
                drop(fixture.open(&[first]).await);
                lose_power(fixture);
                let alone = fixture.open(&[first]).await;
                check_blocks(fixture, &alone, &allowed).await;
                fixture.resync(&alone, 1 - first).await
            }
        };
        check_blocks(fixture, &open, &allowed).await;
    }
}

fn check(settings: &DeviceSettings, boot: Boot, fills: &'static [u8]) {
    for seed in SEEDS {
        run(seed, settings.clone(), async move |fixture: Fixture| cut_power(&fixture, boot, fills).await);
    }
}

const DATA: &[u8] = &[1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16];

#[test]
fn hot_blocks_survive_the_loss_of_all_caches() {
    check(&DeviceSettings::volatile(DEVICE_BLOCKS), Boot::Together, DATA);
}

#[test]
fn data_that_looks_erased_survives() {
    let fills = &[0, u8::MAX, 1, 2];
    check(&DeviceSettings::durable(DEVICE_BLOCKS), Boot::Together, fills);
}

#[test]
fn one_replica_serves_every_block_after_repeated_restarts() {
    check(&DeviceSettings::volatile(DEVICE_BLOCKS), Boot::Later, DATA);
    check(&DeviceSettings::durable(DEVICE_BLOCKS), Boot::Later, DATA);
}
