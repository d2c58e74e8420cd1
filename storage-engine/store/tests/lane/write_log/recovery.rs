//! Recovery from chosen subsets of the device writes that a request consists of.

use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, World};
use ashlar_sim::disk::Content;
use ashlar_store::device::Severity;
use ashlar_store::format::JournalBlock;
use ashlar_store::lane::{LaneError, TailKind, Verdict};
use futures_util::future::join;

use super::setup::{Crcs, DeviceWrite, Drive, OLD, Part, Setup, run, run_all};
use crate::lane::blocks;
use crate::lane::fixture::{DEVICE, extent, filled};

const NEW: u8 = 2;

fn only(parts: &[Part], mut writes: Vec<DeviceWrite>) -> Vec<DeviceWrite> {
    writes.retain(|write| parts.contains(&write.part));
    writes
}

fn copy_address(writes: &[DeviceWrite]) -> u64 {
    writes.iter().rfind(|write| write.part == Part::Copy).expect("the write was logged").address
}

/// Returns a block whose first half is new, and whose second half is old.
fn torn(old: &Content, new: &[u8]) -> Content {
    let mut bytes = old.bytes().map_or(vec![0; BLOCK_BYTES], <[u8]>::to_vec);
    bytes[..BLOCK_BYTES / 2].copy_from_slice(&new[..BLOCK_BYTES / 2]);
    Content::new(bytes)
}

impl Setup {
    /// Overwrites block 0, and crashes with only some parts of that write. Returns the address of the copy.
    async fn crash_during_overwrite(&self, survivors: &[Part]) -> u64 {
        let image = self.wait_until_idle().await;
        self.write(blocks(0, 1), NEW).await;
        let writes = self.take_writes();
        let copy = copy_address(&writes);
        self.crash_to(image, only(survivors, writes));
        copy
    }

    /// Returns the verdict of recovery on the first block of the newest uncommitted write.
    fn verdict(&self) -> Option<Verdict> {
        let TailKind::Write { checksums, .. } = &self.lane.reports()[0].tail.last()?.kind else {
            return None;
        };
        Some(checksums[0].1)
    }

    /// Runs the offline check. The lane must have crashed.
    async fn check_offline(&self, severity: Severity) -> usize {
        let findings = self.fixture.findings(severity).await.expect("check device");
        println!("{findings:?}");
        findings.len()
    }

    /// Asserts that block 0 has `value` after recovery and further power losses, and that the offline check agrees.
    async fn assert_recovers(&mut self, value: u8) {
        for _ in 0..3 {
            assert_eq!(self.check_offline(Severity::Error).await, 0);
            self.reopen().await;
            assert_eq!(self.read(0).await, Ok(value));
            self.fixture.lose_power();
        }
    }

    /// Like [`Self::assert_recovers`], for a block that must fail until it is written again.
    async fn assert_damaged(&mut self) {
        assert_eq!(self.check_offline(Severity::Error).await, 1);
        for _ in 0..3 {
            self.fixture.lose_power();
            self.reopen().await;
            assert_eq!(self.read(0).await, Err(LaneError::Mismatch { extent: extent(0), blocks: vec![0] }));
            assert_eq!(self.read(1).await, Ok(OLD));
        }
        self.write(blocks(0, 1), 9).await;
        assert_eq!(self.read(0).await, Ok(9));
    }
}

#[test]
fn acknowledged_write_survives_the_end_of_the_process() {
    run_all(async |mut setup: Setup| {
        setup.write(blocks(0, 1), NEW).await;
        setup.fixture.kill(()).await;
        setup.reopen().await;
        assert_eq!(setup.read(0).await, Ok(NEW));
        assert_eq!(setup.verdict(), Some(Verdict::Valid));
    });
}

#[test]
fn record_and_copy_restore_the_write() {
    run_all(async |mut setup: Setup| {
        setup.crash_during_overwrite(&[Part::Record, Part::Copy]).await;
        assert_eq!(setup.in_place(0), OLD);
        setup.assert_recovers(NEW).await;
        assert_eq!(setup.in_place(0), NEW);
    });
}

#[test]
fn record_without_its_copy_is_a_write_that_did_not_land() {
    run_all(async |mut setup: Setup| {
        setup.crash_during_overwrite(&[Part::Record]).await;
        setup.reopen().await;
        assert_eq!(setup.verdict(), Some(Verdict::NotLanded));
        setup.fixture.lose_power();
        setup.assert_recovers(OLD).await;
    });
}

#[test]
fn copy_without_its_record_is_ignored() {
    run_all(async |mut setup: Setup| {
        setup.crash_during_overwrite(&[Part::Copy]).await;
        setup.assert_recovers(OLD).await;
    });
}

#[test]
fn torn_copy_is_ignored() {
    run_all(async |mut setup: Setup| {
        let copy = setup.crash_during_overwrite(&[Part::Record]).await;
        let device = &setup.fixture.device;
        device.poke(copy, torn(&device.peek(copy), &setup.crcs.block(NEW)));
        setup.assert_recovers(OLD).await;
    });
}

#[test]
fn unreadable_copy_is_damage() {
    for drive in Drive::ALL {
        for crcs in Crcs::ALL {
            run(drive, crcs, async move |mut setup: Setup| {
                let copy = setup.crash_during_overwrite(&[Part::Record, Part::Copy]).await;
                setup.fixture.device.make_unreadable(copy);
                setup.assert_damaged().await;
            });
        }
    }
}

/// The journal block of the second write survives, but neither its data nor the write-back of the first one.
#[test]
fn unflushed_write_back_is_repeated_despite_a_later_record() {
    for crcs in Crcs::ALL {
        run(Drive::Consumer, crcs, async move |mut setup: Setup| {
            setup.write(blocks(0, 1), NEW).await;
            setup.commit().await;
            setup.fixture.sleep_until(|| setup.lane.counters().log_blocks == 0).await;
            assert!(setup.fixture.device.is_cached(setup.home), "the write-back is not flushed");
            let image = setup.fixture.device.image();
            setup.take_writes();
            // In a queue this deep, a write bypasses the log unless its block is still in there.
            join(setup.write_concurrently(blocks(100, 256), 3), setup.write(blocks(0, 1), 3)).await;
            let writes = only(&[Part::Record], setup.take_writes());
            // A block that was written after a flush would prove that the write-back is durable.
            let acked_through = |write: &DeviceWrite| {
                let bytes = write.content.bytes().expect("a journal block has contents");
                let block = JournalBlock::open(bytes, &setup.fixture.layout, DEVICE, 0, write.address);
                block.expect("open journal block").header.acked_through
            };
            let first = acked_through(&writes[0]);
            assert!(writes.iter().all(|write| acked_through(write) == first), "no block follows a flush");
            setup.crash_to(image, writes);
            setup.assert_recovers(NEW).await;
        });
    }
}

#[test]
fn earlier_contents_of_the_log_are_ignored_despite_an_equal_crc() {
    run(Drive::Consumer, Crcs::Equal, async |mut setup: Setup| {
        let copy = setup.crash_during_overwrite(&[Part::Record]).await;
        setup.fixture.device.poke(copy, Content::new(setup.crcs.block(77)));
        setup.assert_recovers(OLD).await;
    });
}

#[test]
fn block_that_write_back_has_torn_is_restored() {
    run_all(async |mut setup: Setup| {
        setup.crash_during_overwrite(&[Part::Record, Part::Copy]).await;
        let device = &setup.fixture.device;
        device.poke(setup.home, torn(&device.peek(setup.home), &setup.crcs.block(NEW)));
        assert_eq!(setup.check_offline(Severity::Warning).await, 1);
        setup.assert_recovers(NEW).await;
    });
}

/// A power failure in the middle of a write can leave the sector unreadable.
#[test]
fn unreadable_block_is_restored() {
    run_all(async |mut setup: Setup| {
        setup.crash_during_overwrite(&[Part::Record, Part::Copy]).await;
        setup.fixture.device.make_unreadable(setup.home);
        setup.assert_recovers(NEW).await;
    });
}

#[test]
fn torn_block_without_an_intact_copy_is_damaged() {
    run_all(async |mut setup: Setup| {
        let copy = setup.crash_during_overwrite(&[Part::Record, Part::Copy]).await;
        let device = &setup.fixture.device;
        device.poke(setup.home, torn(&device.peek(setup.home), &setup.crcs.block(NEW)));
        device.make_unreadable(copy);
        setup.assert_damaged().await;
    });
}

#[test]
fn newest_intact_copy_wins() {
    for crcs in Crcs::ALL {
        for newest in OLD..=4 {
            run(Drive::Consumer, crcs, async move |mut setup: Setup| {
                let image = setup.wait_until_idle().await;
                for value in 2..=4 {
                    setup.write(blocks(0, 1), value).await;
                }
                let mut writes = setup.take_writes();
                writes.retain(|write| {
                    write.part == Part::Record
                        || write.content.bytes().is_some_and(|bytes| bytes[0] <= newest)
                });
                setup.crash_to(image, writes);
                setup.assert_recovers(newest).await;
            });
        }
    }
}

#[test]
fn damaged_copy_below_the_commit_watermark_fails_the_block() {
    for crcs in Crcs::ALL {
        run(Drive::Consumer, crcs, async move |mut setup: Setup| {
            let image = setup.wait_until_idle().await;
            let version = setup.write(blocks(0, 1), NEW).await;
            let mut writes = setup.take_writes();
            let copy = copy_address(&writes);
            setup.lane.flush().await.expect("flush lane");
            setup.lane.mark_committed(setup.shard, version);
            // Its journal block has the watermark.
            setup.write(blocks(5, 1), NEW).await;
            writes.extend(setup.take_writes());
            setup.crash_to(image, only(&[Part::Record, Part::Copy], writes));
            setup.fixture.device.poke(copy, Content::new(filled(1, 77)));
            setup.assert_damaged().await;
        });
    }
}

#[test]
fn discarded_data_does_not_reappear_as_a_write_with_an_equal_crc() {
    for drive in Drive::ALL {
        run(drive, Crcs::Equal, async |mut setup: Setup| {
            setup.fixture.zero(&setup.lane, setup.shard, extent(0), blocks(0, 1)).await.expect("zero block");
            let image = setup.wait_until_idle().await;
            setup.write(blocks(0, 1), NEW).await;
            setup.crash_to(image, only(&[Part::Record], setup.take_writes()));
            // A discard may leave the data as it was.
            setup.fixture.device.poke(setup.home, Content::new(setup.crcs.block(OLD)));
            setup.assert_recovers(0).await;
        });
    }
}

#[test]
fn record_first_write_with_an_equal_crc_is_valid_only_if_it_landed() {
    for (survivors, verdict) in
        [(&[Part::Record][..], Verdict::NotLanded), (&[Part::Record, Part::InPlace], Verdict::Valid)]
    {
        run(Drive::Protected, Crcs::Equal, async move |mut setup: Setup| {
            let image = setup.wait_until_idle().await;
            setup.write(blocks(0, 32), NEW).await;
            setup.crash_to(image, only(survivors, setup.take_writes()));
            setup.reopen().await;
            assert_eq!(setup.verdict(), Some(verdict));
        });
    }
}

/// The log of one incarnation is free space in the next, so nothing may still depend on its contents.
#[test]
fn recovery_does_not_need_the_log_twice() {
    run_all(async |mut setup: Setup| {
        let copy = setup.crash_during_overwrite(&[Part::Record, Part::Copy]).await;
        setup.reopen().await;
        setup.fixture.lose_power();
        setup.fixture.device.poke(copy, Content::new(setup.crcs.block(77)));
        setup.assert_recovers(NEW).await;
    });
}

#[test]
fn landed_write_does_not_need_its_copy() {
    run_all(async |mut setup: Setup| {
        setup.write(blocks(0, 1), NEW).await;
        let copy = copy_address(&setup.take_writes());
        setup.fixture.world().sleep(Duration::from_secs(2)).await;
        setup.fixture.lose_power();
        setup.fixture.device.poke(copy, Content::ZERO);
        setup.assert_recovers(NEW).await;
    });
}
