//! Lost journal blocks, table pages and roots (PROTOCOL S5, S22).

use std::time::Duration;

use ashlar_io::{SegmentIndex, World};
use ashlar_sim::disk::Content;
use ashlar_sim::world::SimWorld;
use ashlar_store::format::{JournalBlock, PhysicalExtent, Record, Root, RootHeader, Slab, Slot};
use ashlar_store::lane::{
    JournalPosition, Lane, LaneConfig, LaneError, ReadData, ShardCondition, ShardSlot, TransferError,
};
use ashlar_store::{Blocks, Checksum, ExtentId, ExtentIndex, SegmentId, ShardId, ShardIndex};
use futures_util::future::join_all;

use crate::lane::blocks;
use crate::lane::fixture::{DEVICE, Fixture, extent, filled, run};

/// Extents of each shard. Extent 0 holds ones, and extent 1 held twos until it was zeroed. Extent 2 is unwritten.
const EXTENTS: std::ops::Range<u32> = 0..3;
const EXPECTED: [Option<u8>; 3] = [Some(1), Some(0), Some(0)];

fn shard(number: u32) -> ShardId {
    ShardId { segment: SegmentId { index: SegmentIndex(number), ..extent(0).segment }, index: ShardIndex(0) }
}

fn id(number: u32, index: u32) -> ExtentId {
    ExtentId { segment: shard(number).segment, index: ExtentIndex(index) }
}

/// Returns the first byte of each extent of a shard, or `None` where the read fails.
async fn contents(lane: &Lane<SimWorld>, number: u32) -> Vec<Option<u8>> {
    let read = async |index| match lane.read(id(number, index), blocks(0, 1)).await {
        Ok(ReadData::Zeroes) => Some(0),
        Ok(ReadData::Buffer(data)) => Some(data[0]),
        Err(LaneError::Mismatch { .. }) => None,
        Err(error) => panic!("unexpected error: {error}"),
    };
    join_all(EXTENTS.map(read)).await
}

impl Fixture {
    /// Writes two shards, and zeroes extent 1 of each with `records` records that are appended at once.
    async fn populate(&self, records: u32) -> Lane<SimWorld> {
        let lane = self.open().await;
        for number in 0..2 {
            let slot = lane.shard(shard(number)).await.expect("add shard");
            for (index, byte) in [(0, 1), (1, 2)] {
                self.write(&lane, slot, id(number, index), blocks(0, 1), byte).await.expect("write block");
            }
            let zeroes = (0..records).map(|block| self.zero(&lane, slot, id(number, 1), blocks(block, 1)));
            for zeroed in join_all(zeroes).await {
                zeroed.expect("zero block");
            }
            self.world().sleep(Duration::from_secs(1)).await;
        }
        lane
    }

    /// Opens lane 0 and lists the extents of its shards.
    async fn reopen(&self, lane: impl Sized) -> Lane<SimWorld> {
        self.reopen_at(lane, JournalPosition::default()).await
    }

    /// Like [`Self::reopen`], for a lane that is known to have reached a position.
    async fn reopen_at(&self, lane: impl Sized, reached: JournalPosition) -> Lane<SimWorld> {
        self.kill(lane).await;
        let lane = self.open_with(LaneConfig { reached, ..LaneConfig::default() }).await;
        for shard in lane.shards().into_values() {
            lane.limit_damaged_extents(shard, EXTENTS.map(ExtentIndex));
        }
        lane
    }

    /// Returns the sequence numbers of the journal blocks of lane 0 that satisfy `select`.
    fn journal_blocks(&self, select: impl Fn(&JournalBlock<'_>) -> bool) -> Vec<u64> {
        let sequence = |address| {
            let content = self.device.peek(address);
            let block = JournalBlock::open(content.bytes()?, &self.layout, DEVICE, 0, address).ok()?;
            select(&block).then_some(block.header.sequence)
        };
        self.layout.journal(0).range().filter_map(sequence).collect()
    }

    /// Returns the first journal block that zeroes a block of shard 0.
    fn zeroing_block(&self) -> u64 {
        let is_zero = |record: Record<'_>| match record {
            Record::Zero { subject, .. } => subject.shard == ShardSlot(0),
            _ => false,
        };
        self.journal_blocks(|block| block.records().any(|(_, record)| is_zero(record)))[0]
    }

    fn newest_root(&self) -> Root {
        let read = |slot| {
            let first = self.layout.root(0, slot).first;
            let header = RootHeader::decode(self.device.peek(first).bytes()?, &self.layout, DEVICE, 0, slot);
            header.ok()?.decode_body(self.device.peek(first + 1).bytes()?, &self.layout).ok()
        };
        Slot::BOTH.into_iter().filter_map(read).max_by_key(|root| root.generation).expect("lane has a root")
    }

    /// Closes the lane and corrupts both copies of the first table page. Each slab has one extent.
    pub(super) async fn lose_table_page(&self, lane: Lane<SimWorld>) {
        lane.close().await.expect("close lane");
        for slot in Slot::BOTH {
            self.lose(self.layout.slab(Slab(0)).table_page(0, slot));
        }
        self.kill(lane).await;
    }
}

#[test]
fn any_journal_block_is_restored_from_its_copy() {
    for (is_closed, sequence) in
        [false, true].into_iter().flat_map(|is_closed| (1..16).map(move |at| (is_closed, at)))
    {
        run(async move |fixture: Fixture| {
            let lane = fixture.populate(1).await;
            if is_closed {
                lane.close().await.expect("close lane");
            }
            assert!(fixture.journal_blocks(|_| true).len() < 16);
            let address = fixture.layout.journal_block(0, sequence);
            match sequence % 3 {
                0 => fixture.device.corrupt(address),
                1 => fixture.device.make_unreadable(address),
                _ => fixture.device.overwrite(address, fixture.device.peek(address - 1)),
            }
            let mut lane = lane;
            for _ in 0..2 {
                let reached = lane.position();
                lane = fixture.reopen_at(lane, reached).await;
                assert_eq!([contents(&lane, 0).await, contents(&lane, 1).await], [EXPECTED; 2], "{sequence}");
            }
        });
    }
}

#[test]
fn adjacent_journal_blocks_are_restored() {
    run(async |fixture: Fixture| {
        let lane = fixture.populate(1).await;
        for sequence in 1..=8 {
            fixture.device.corrupt(fixture.layout.journal_block(0, sequence));
        }
        let lane = fixture.reopen(lane).await;
        assert_eq!([contents(&lane, 0).await, contents(&lane, 1).await], [EXPECTED; 2]);
    });
}

#[test]
fn runs_of_bad_sectors_do_not_fail_the_device() {
    run(async |fixture: Fixture| {
        let lane = fixture.populate(1).await;
        let headers = Slot::BOTH.map(|slot| fixture.layout.slab(Slab(0)).header(slot));
        let unused = (100..200).map(|sequence| fixture.layout.journal_block(0, sequence));
        for address in unused.chain(headers.into_iter().flat_map(|header| fixture.layout.copies(header))) {
            fixture.device.make_unreadable(address);
        }
        let lane = fixture.reopen(lane).await;
        assert_eq!([contents(&lane, 0).await, contents(&lane, 1).await], [EXPECTED; 2]);
    });
}

#[test]
fn long_run_of_bad_sectors_is_not_the_end_of_the_journal() {
    run(async |fixture: Fixture| {
        let lane = fixture.populate(1).await;
        for sequence in fixture.zeroing_block()..200 {
            fixture.device.make_unreadable(fixture.layout.journal_block(0, sequence));
        }
        let lane = fixture.reopen(lane).await;
        assert_eq!(contents(&lane, 0).await, [None; 3]);
    });
}

#[test]
fn full_journal_block_is_lost_only_together_with_its_successor() {
    for (count, expected) in [(1, EXPECTED), (2, [None; 3])] {
        run(async move |fixture: Fixture| {
            let lane = fixture.populate(300).await;
            for sequence in (fixture.zeroing_block()..).take(count) {
                fixture.device.corrupt(fixture.layout.journal_block(0, sequence));
            }
            let lane = fixture.reopen(lane).await;
            assert_eq!([contents(&lane, 0).await, contents(&lane, 1).await], [expected; 2]);
        });
    }
}

#[test]
fn shard_that_is_lost_with_its_records_is_recreated_as_damaged() {
    run(async |fixture: Fixture| {
        let lane = fixture.populate(1).await;
        let slot = lane.slot(shard(0)).expect("shard exists");
        let last = fixture.journal_blocks(|_| true).len() as u64;
        for _ in 0..40 {
            fixture.zero(&lane, slot, id(0, 1), blocks(0, 1)).await.expect("append a record");
        }
        for sequence in fixture.zeroing_block() + 1..last + 36 {
            fixture.device.overwrite(fixture.layout.journal_block(0, sequence), Content::ZERO);
        }
        let lane = fixture.reopen(lane).await;
        let lane = fixture.reopen(lane).await;
        assert!(lane.damage().may_lack_shards && lane.slot(shard(1)).is_none());
        lane.set_incomplete_segments([shard(1).segment]);
        for number in [1, 2] {
            lane.shard(shard(number)).await.expect("add shard");
        }
        lane.settle().await.expect("make shards durable");
        let lane = fixture.reopen(lane).await;
        assert_eq!([contents(&lane, 0).await, contents(&lane, 1).await], [[None; 3]; 2]);
        assert_eq!(contents(&lane, 2).await, [Some(0); 3]);

        // A shard without extents has lost nothing, even if it has gained some by the next restart.
        let empty = ShardId { index: ShardIndex(1), ..shard(1) };
        lane.shard(empty).await.expect("add shard");
        lane.limit_damaged_extents(empty, []);
        fixture.world().sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.reopen(lane).await.condition(empty), ShardCondition::Intact);
    });
}

#[test]
fn lost_table_page_makes_the_shards_of_its_lane_uncertain() {
    run(async |fixture: Fixture| {
        fixture.lose_table_page(fixture.populate(1).await).await;
        let mut lane = fixture.reopen(()).await;
        for _ in 0..3 {
            assert_eq!([contents(&lane, 0).await, contents(&lane, 1).await], [[None; 3]; 2]);
            assert!(!lane.damage().may_lack_shards);
            assert_eq!(lane.checksums(id(0, 0)).await.expect("read checksums")[7], Checksum::LOST);
            let slot = lane.slot(shard(0)).expect("shard exists");
            let flags = Vec::from_iter(lane.extents(slot).iter().map(|extent| extent.is_uncertain));
            assert_eq!(flags, [true; 3]);
            assert_eq!(lane.begin_export(shard(0)), Err(TransferError::Damaged));
            fixture.checkpoint(&lane).await;
            lane = fixture.reopen(lane).await;
        }
    });
}

#[test]
fn repairs_survive_restarts_but_not_further_damage() {
    run(async |fixture: Fixture| {
        fixture.lose_table_page(fixture.populate(1).await).await;
        let lane = fixture.reopen(()).await;
        let slot = lane.slot(shard(0)).expect("shard exists");
        fixture.write(&lane, slot, id(0, 0), blocks(0, 1), 9).await.expect("overwrite block");
        lane.mark_repaired(shard(0), None, ExtentIndex(0), blocks(0, 1)).await.expect("repair block");
        let mut lane = lane;
        for _ in 0..2 {
            lane = fixture.reopen(lane).await;
            assert_eq!(contents(&lane, 0).await, [Some(9), None, None]);
            assert!(lane.read(id(0, 0), blocks(1, 1)).await.is_err());
        }
        fixture.lose_table_page(lane).await;
        let lane = fixture.reopen(()).await;
        assert_eq!(contents(&lane, 0).await, [None; 3]);
        for (number, index) in
            (0..2).flat_map(|number| EXTENTS.map(move |index| (number, ExtentIndex(index))))
        {
            lane.mark_repaired(shard(number), None, index, Blocks::ALL).await.expect("repair extent");
        }
        let lane = fixture.reopen(lane).await;
        assert_eq!(contents(&lane, 0).await, [Some(0); 3]);
        assert_eq!(lane.condition(shard(0)), ShardCondition::Intact);
        assert!(fixture.newest_root().damage.is_some());
        lane.close().await.expect("close lane");
        assert_eq!(fixture.newest_root().damage, None);
    });
}

/// Zeroes a block with as many records as `count` returns for the size of the journal, and loses the roots since then.
async fn reopen_with_old_roots(fixture: &Fixture, count: impl Fn(u64) -> u64) -> Lane<SimWorld> {
    let lane = fixture.populate(1).await;
    fixture.checkpoint(&lane).await;
    let roots = Slot::BOTH.map(|slot| fixture.layout.copies(fixture.layout.root(0, slot).first)).concat();
    let old = Vec::from_iter(
        roots.iter().flat_map(|first| [*first, first + 1]).map(|at| (at, fixture.device.peek(at))),
    );
    let slot = lane.slot(shard(0)).expect("shard exists");
    for _ in 0..count(fixture.layout.journal(0).blocks) {
        let change = fixture.change(slot, id(0, 0));
        lane.zero(change, blocks(0, 1)).await.expect("zero block");
        for slot in lane.shards().into_keys() {
            lane.mark_committed(slot, change.version);
        }
    }
    fixture.kill(lane).await;
    for (address, content) in old {
        fixture.device.overwrite(address, content);
    }
    fixture.reopen(()).await
}

#[test]
fn root_whose_journal_was_overwritten_exposes_no_older_data() {
    run(async |fixture: Fixture| {
        let lane = reopen_with_old_roots(&fixture, |ring| ring + 50).await;
        assert_eq!(contents(&lane, 0).await, [None; 3]);
    });
}

#[test]
fn root_that_needs_the_whole_journal_opens() {
    for spare in 0..12 {
        run(async move |fixture: Fixture| {
            let lane = reopen_with_old_roots(&fixture, |ring| ring - spare).await;
            let before = contents(&lane, 0).await;
            assert!(before.iter().flatten().all(|byte| *byte == 0), "{spare}: {before:?}");
            assert_eq!(contents(&fixture.reopen(lane).await, 0).await, before, "{spare}");
        });
    }
}

#[test]
fn lane_with_older_contents_exposes_no_older_data() {
    for restarts in [false, true] {
        run(async move |fixture: Fixture| {
            let mut lane = fixture.populate(1).await;
            let image = fixture.device.image();
            if restarts {
                lane = fixture.reopen(lane).await;
            }
            let before = lane.position();
            let slot = lane.slot(shard(0)).expect("shard exists");
            fixture.write(&lane, slot, id(0, 0), blocks(0, 1), 9).await.expect("overwrite block");
            let reached = if restarts { before } else { lane.position() };
            fixture.kill(lane).await;
            drop(fixture.open_disk().await);
            fixture.device.roll_back(image);
            let lane = fixture.reopen_at((), reached).await;
            assert_eq!(contents(&lane, 0).await, [None; 3]);
            lane.mark_repaired(shard(0), None, ExtentIndex(0), Blocks::ALL).await.expect("repair extent");
            let lane = fixture.reopen_at(lane, reached).await;
            assert_eq!(contents(&lane, 0).await, [Some(1), None, None]);
        });
    }
}

#[test]
fn bad_sector_of_a_zeroed_block_fails_no_read() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let slot = fixture.shard(&lane).await;
        fixture.write(&lane, slot, extent(0), blocks(0, 3), 7).await.expect("write blocks");
        fixture.device.make_unreadable(fixture.layout.extent_block(PhysicalExtent(0), 1));
        assert!(matches!(lane.read(extent(0), blocks(0, 3)).await, Err(LaneError::Disk(_))));
        fixture.zero(&lane, slot, extent(0), blocks(1, 1)).await.expect("zero block");
        let Ok(ReadData::Buffer(data)) = lane.read(extent(0), blocks(0, 3)).await else { panic!("no data") };
        assert!(*data == [filled(1, 7), filled(1, 0), filled(1, 7)].concat());
    });
}
