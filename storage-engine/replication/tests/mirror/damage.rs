//! Replicas that have lost metadata (PROTOCOL S23).

use ashlar_io::{BLOCK_BYTES, Buffer, SegmentIndex, VolumeId, World};
use ashlar_replication::{LostRange, ShardError};
use ashlar_sim::disk::Content;
use ashlar_sim::world::SimWorld;
use ashlar_store::lane::{Change, Lane, Origin, Write};
use ashlar_store::{Blocks, Checksum, ExtentId, ExtentIndex, Layer, SegmentId, ShardId, ShardIndex, Version};
use uuid::Uuid;

use crate::mirror::devices;
use crate::mirror::fixture::{EXTENTS, Fixture, OpenVolume, fill_byte, replica, run};

const FIRST: Blocks = Blocks::new(0, 1).expect("valid range");

/// The first block of each extent after [`populate`].
const EXPECTED: [Option<u8>; 4] = [Some(1), Some(2), Some(3), Some(4)];

async fn write(fixture: &Fixture, open: &OpenVolume, extent: u32, value: u8) {
    let mut buffer = fixture.world.borrow().spare_buffer(1);
    buffer.fill(value);
    let shard = open.volume.shard(SegmentIndex::FIRST, ShardIndex(extent % 2)).expect("shard is open");
    shard.write(ExtentIndex(extent), FIRST, buffer.freeze()).await.expect("write block");
}

async fn contents(open: &OpenVolume) -> Vec<Option<u8>> {
    let mut contents = Vec::new();
    for extent in 0..EXTENTS {
        let shard = open.volume.shard(SegmentIndex::FIRST, ShardIndex(extent % 2)).expect("shard is open");
        let content = match shard.read(ExtentIndex(extent), FIRST).await {
            Ok(data) => Some(fill_byte(data)),
            Err(ShardError::Unrecovered { .. }) => None,
            Err(error) => panic!("unexpected error: {error}"),
        };
        contents.push(content);
    }
    contents
}

fn crash(fixture: &Fixture, open: impl Sized) {
    fixture.simulation.kill(fixture.world.borrow().process());
    drop(open);
    fixture.restart();
}

/// Writes the extents in order, so that each is in the slab with its index, and shuts down.
async fn populate(fixture: &Fixture) {
    let lanes = [(0, fixture.lane(0).await), (1, fixture.lane(1).await)];
    let open = fixture.open_on(&lanes).await;
    for extent in 0..EXTENTS {
        write(fixture, &open, extent, extent as u8 + 1).await;
    }
    open.volume.flush().await.expect("flush");
    for (_, lane) in &lanes {
        lane.close().await.expect("close lane");
    }
    crash(fixture, (open, lanes));
}

fn damaged_shards(open: &OpenVolume) -> usize {
    open.peers
        .iter()
        .filter(|(shard, ..)| *shard == ShardIndex(0))
        .map(|(.., peer)| peer.lane().damage().shards.len())
        .sum()
}

#[test]
fn damaged_replica_is_repaired_in_place() {
    run(1, devices(), async |fixture: Fixture| {
        populate(&fixture).await;
        fixture.lose_table_page(0, 0);
        let open = fixture.open(&[0, 1]).await;
        assert_eq!(damaged_shards(&open), 2);
        open.volume.repair_damage().await.expect("repair damage");
        assert_eq!(damaged_shards(&open), 0);
        assert_eq!(fixture.members().len(), 2);
        crash(&fixture, open);
        assert_eq!(contents(&fixture.open(&[0]).await).await, EXPECTED);
    });
}

#[test]
fn only_the_unreadable_block_of_a_read_counts_as_corrupt() {
    run(1, devices(), async |fixture: Fixture| {
        let open = fixture.open(&[0]).await;
        let shard = open.volume.shard(SegmentIndex::FIRST, ShardIndex(0)).expect("shard is open");
        let range = Blocks::new(0, 8).expect("valid range");
        let mut buffer = fixture.world.borrow().spare_buffer(8);
        buffer.fill(1);
        buffer[..BLOCK_BYTES].fill(2);
        shard.write(ExtentIndex(0), range, buffer.freeze()).await.expect("write blocks");
        let device = &fixture.devices[0];
        let first = Content::new(vec![2; BLOCK_BYTES]);
        let address = (0..device.disk_state().blocks).find(|&address| device.peek(address) == first);
        device.make_unreadable(address.expect("the block was written"));
        assert!(shard.read(ExtentIndex(0), range).await.is_err());
        assert_eq!(shard.counters().repaired.get(), 0);
    });
}

#[test]
fn replicas_with_different_damage_complement_each_other() {
    run(1, devices(), async |fixture: Fixture| {
        populate(&fixture).await;
        // Each replica loses two extents, and the operator accepts the others while it is alone.
        for (index, lost, kept) in [(0, [0, 1], [2, 3]), (1, [2, 3], [0, 1])] {
            for slab in lost {
                fixture.lose_table_page(index, slab);
            }
            let lane = fixture.lane(index).await;
            for shard in lane.shards().into_values() {
                let extent = ExtentIndex(kept[shard.index.0 as usize]);
                lane.mark_repaired(shard, None, extent, Blocks::ALL).await.expect("accept extent");
            }
            crash(&fixture, lane);
        }
        let open = fixture.open(&[0, 1]).await;
        assert_eq!(contents(&open).await, EXPECTED);
        assert_eq!(fixture.members().len(), 2);
    });
}

#[test]
fn only_replica_serves_what_is_written_after_the_loss() {
    run(1, devices(), async |fixture: Fixture| {
        populate(&fixture).await;
        fixture.lose_table_page(0, 0);
        let open = fixture.open(&[0]).await;
        assert_eq!(contents(&open).await, [None; 4]);
        write(&fixture, &open, 0, 1).await;
        crash(&fixture, open);
        let open = fixture.open(&[0]).await;
        assert_eq!(contents(&open).await, [Some(1), None, None, None]);
        let shard = open.volume.shard(SegmentIndex::FIRST, ShardIndex(0)).expect("shard is open");
        assert!(
            shard.read(ExtentIndex(4), FIRST).await.is_err(),
            "the page may have described any missing extent"
        );
        shard.clear(ExtentIndex(4), Blocks::ALL).await.expect("deallocate extent");
        assert_eq!(shard.read(ExtentIndex(4), FIRST).await.map(fill_byte), Ok(0));
    });
}

/// Gives all free extents of a lane to a shard of another volume, and returns that.
async fn fill_lane(fixture: &Fixture, lane: &Lane<SimWorld>) -> ShardId {
    let segment = SegmentId { volume: VolumeId(Uuid::max()), index: SegmentIndex::FIRST };
    let id = ShardId { segment, index: ShardIndex::FIRST };
    let shard = lane.shard(id).await.expect("add shard");
    let data = fixture.world.borrow().spare_buffer(1).freeze();
    while lane.space().free > 0 {
        let extent = ExtentId { segment, index: ExtentIndex(lane.extent_count(shard) as u32) };
        let change = Change { shard, extent, version: Version::ZERO, origin: Origin::Copy };
        let write = Write { change, blocks: FIRST, checksums: &[Checksum::LOST], data: &data };
        lane.write(&write).await.expect("allocate extent");
    }
    id
}

#[test]
fn full_damaged_replica_reports_a_lack_of_space_and_zeroes_nothing() {
    run(1, devices(), async |fixture: Fixture| {
        populate(&fixture).await;
        fixture.lose_table_page(0, 0);
        let open = fixture.open(&[0]).await;
        let lane = open.peers[0].2.lane();
        let filler = fill_lane(&fixture, lane).await;
        let shard = open.volume.shard(SegmentIndex::FIRST, ShardIndex(0)).expect("shard is open");
        let data = fixture.world.borrow().spare_buffer(1).freeze();
        let refused = shard.write(ExtentIndex(0), FIRST, data).await.map(drop);
        assert!(
            matches!(&refused, Err(ShardError::Failed { cause, .. }) if cause.is_out_of_space()),
            "{refused:?}"
        );
        assert_eq!(contents(&open).await, [None; 4]);
        lane.delete_shard(filler).await.expect("free space");
        write(&fixture, &open, 0, 9).await;
        assert_eq!(contents(&open).await, [Some(9), None, None, None]);
    });
}

#[test]
fn damaged_replica_is_repaired_by_its_resync() {
    run(1, devices(), async |fixture: Fixture| {
        populate(&fixture).await;
        fixture.lose_table_page(0, 0);
        let open = fixture.resync(&fixture.open(&[1]).await, 0).await;
        assert_eq!(damaged_shards(&open), 0);
        crash(&fixture, open);
        assert_eq!(contents(&fixture.open(&[0]).await).await, EXPECTED);
    });
}

#[test]
fn damaged_source_never_erases_a_returning_replica() {
    run(1, devices(), async |fixture: Fixture| {
        populate(&fixture).await;
        fixture.lose_table_page(0, 0);
        let open = fixture.resync(&fixture.open(&[0]).await, 1).await;
        assert_eq!(fixture.members(), [replica(0), replica(1)]);
        assert_eq!(contents(&open).await, EXPECTED);
        assert_eq!(damaged_shards(&open), 0);
        let hole = open
            .volume
            .shard(SegmentIndex::FIRST, ShardIndex(0))
            .expect("shard is open")
            .read(ExtentIndex(4), FIRST)
            .await;
        assert_eq!(hole.map(fill_byte), Ok(0), "the returning replica knows that the extent is unwritten");
    });
}

#[test]
fn accepted_blocks_take_no_space_and_end_the_damage() {
    run(1, devices(), async |fixture: Fixture| {
        populate(&fixture).await;
        fixture.lose_table_page(0, 0);
        let open = fixture.open(&[0]).await;
        let range = LostRange { layer: Layer::BASE, first_block: 0, blocks: 16 * 1024 };
        assert_eq!(open.volume.accept(range, &[replica(0)], None).await, Ok(16 * 1024));
        assert_eq!(contents(&open).await, [Some(0), Some(2), Some(3), Some(4)]);
        assert_eq!(damaged_shards(&open), 0);
        assert_eq!(open.peers[0].2.extent_count(), 1);
    });
}
