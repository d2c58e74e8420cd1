//! Copying a shard between lanes (PROTOCOL V1).

use std::sync::Arc;

use ashlar_sim::Simulation;
use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::world::SimWorld;
use ashlar_store::format::PhysicalExtent;
use ashlar_store::lane::{
    Access, BadSectors, Lane, LaneConfig, LaneError, LaneLocation, ReadData, ShardStage, SlabMap,
    TransferError,
};
use ashlar_store::{EXTENT_BLOCKS, ExtentIndex, ShardId, ShardIndex};

use crate::lane::blocks;
use crate::lane::fixture::{DEVICE, DEVICE_BLOCKS, Fixture, extent, filled, run, run_in};

type Lanes = [Lane<SimWorld>; 2];

fn id() -> ShardId {
    ShardId { segment: extent(0).segment, index: ShardIndex(0) }
}

async fn open(fixture: &Fixture) -> Lanes {
    fixture.open_lanes(&[0, 1], LaneConfig::default()).await.try_into().expect("two lanes")
}

async fn begin([from, to]: &Lanes) {
    from.begin_export(id()).expect("begin export");
    to.begin_import(id()).await.expect("begin import");
}

async fn copy([from, to]: &Lanes, bad_sectors: BadSectors) -> Result<(), TransferError> {
    while from.export_progress(id())?.pending > 0 {
        to.import(id(), &from.export(id(), bad_sectors).await?).await?;
    }
    to.finish_import(id(), from.export_metadata(id())?).await
}

/// Returns everything that replication can observe.
async fn observe(lane: &Lane<SimWorld>) -> String {
    let slot = lane.slot(id()).expect("shard exists");
    let mut text = format!("{:?}", (lane.marks(slot), lane.extents(slot), lane.uncommitted(slot)));
    for index in 0..4 {
        let read = lane.read(extent(index), blocks(0, 4)).await.map(|data| matches!(data, ReadData::Zeroes));
        let checksums = lane.checksums(extent(index)).await.expect("read checksums");
        text += &format!("\n{read:?} {:?}", &checksums[..40]);
    }
    text
}

#[test]
fn deletion_frees_the_extent_of_a_write_that_waits_for_a_slab() {
    run(async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        let write = fixture.write(&lane, shard, extent(0), blocks(0, 1), 1);
        let (written, deleted) = futures_util::future::join(write, lane.delete_shard(id())).await;
        written.and(deleted).expect("write and delete");
        assert!(!lane.contains(extent(0)));
    });
}

/// Copies a changing shard and cuts the power. Returns what the source had and what the destination recovers.
fn copy_and_crash() -> [String; 2] {
    run_in(&Simulation::new(1), DeviceSettings::volatile(DEVICE_BLOCKS), 2, async |fixture: Fixture| {
        let lanes = open(&fixture).await;
        let shard = fixture.shard(&lanes[0]).await;
        for (index, byte) in [(0, 1), (1, 2), (2, 3), (2, 4)] {
            let version =
                fixture.write(&lanes[0], shard, extent(index), blocks(0, 3), byte).await.expect("write");
            lanes[0].mark_committed(shard, version);
            lanes[0].set_base(shard, version).await.expect("set base");
        }
        fixture.kill(lanes).await;
        let lanes = open(&fixture).await;
        let from = &lanes[0];
        fixture.device.corrupt(fixture.layout.extent_block(PhysicalExtent(2), 0));

        begin(&lanes).await;
        fixture.write(from, shard, extent(3), blocks(30, 4), 5).await.expect("write");
        copy(&lanes, BadSectors::Fail).await.expect("copy");
        fixture.zero(from, shard, extent(0), blocks(1, 1)).await.expect("zero");
        fixture.free(from, shard, extent(1)).await.expect("free");
        fixture.write(from, shard, extent(1), blocks(1, 1), 6).await.expect("write");
        copy(&lanes, BadSectors::Fail).await.expect("copy the changes");
        let expected = observe(from).await;

        fixture.kill(lanes).await;
        fixture.device.lose_power();
        let lanes = open(&fixture).await;
        assert_eq!(lanes[1].stage(id()), Some(ShardStage::Incoming));
        [expected, observe(&lanes[1]).await]
    })
}

#[test]
fn copy_is_exact_and_durable() {
    let [source, copy] = copy_and_crash();
    assert!(source.contains("Mismatch"), "{source}");
    assert_eq!(source, copy);
}

#[test]
fn unreadable_block_is_given_up_only_on_request() {
    run(async |fixture: Fixture| {
        let lanes = open(&fixture).await;
        let shard = fixture.shard(&lanes[0]).await;
        fixture.write(&lanes[0], shard, extent(0), blocks(0, 2), 1).await.expect("write");
        fixture.device.make_unreadable(fixture.find(&filled(1, 1))[0]);
        begin(&lanes).await;
        assert!(matches!(copy(&lanes, BadSectors::Fail).await, Err(TransferError::Lane(LaneError::Disk(_)))));
        lanes[1].delete_shard(id()).await.expect("abort");
        begin(&lanes).await;
        copy(&lanes, BadSectors::MarkLost).await.expect("copy");
        let checksum = async |lane: usize| lanes[lane].checksums(extent(0)).await.expect("read checksums")[0];
        assert_eq!(checksum(1).await, checksum(0).await);
        assert!(matches!(lanes[1].read(extent(0), blocks(0, 1)).await, Err(LaneError::Mismatch { .. })));
        assert!(
            matches!(lanes[1].read(extent(0), blocks(1, 1)).await, Ok(ReadData::Buffer(data)) if data[0] == 1)
        );
    });
}

#[test]
fn acceptance_gives_up_only_the_blocks_that_it_names() {
    run(async |fixture: Fixture| {
        let lanes = open(&fixture).await;
        let shard = fixture.shard(&lanes[0]).await;
        for byte in 1..=3 {
            let range = blocks(byte.into(), 1);
            fixture.write(&lanes[0], shard, extent(1), range, byte).await.expect("write");
        }
        fixture.checkpoint(&lanes[0]).await;
        for address in [1, 2].into_iter().flat_map(|byte| fixture.find(&filled(1, byte))) {
            fixture.device.make_unreadable(address);
        }
        let first = u64::from(EXTENT_BLOCKS) + 1;
        for (count, is_moved) in [(1, false), (2, true)] {
            lanes[1].delete_shard(id()).await.expect("abort");
            begin(&lanes).await;
            let accepted = first..first + count;
            lanes[0].accept_unreadable(id(), vec![accepted]).expect("accept blocks");
            assert_eq!(copy(&lanes, BadSectors::Fail).await.is_ok(), is_moved, "{count} accepted");
        }
        assert_eq!(first_bytes(&lanes[1], 1).await, [Some(0), None, None, Some(3)]);
    });
}

/// Returns the first byte of the first blocks of an extent, or `None` where the read fails.
async fn first_bytes(lane: &Lane<SimWorld>, index: u32) -> Vec<Option<u8>> {
    let mut bytes = Vec::new();
    for block in 0..4 {
        bytes.push(match lane.read(extent(index), blocks(block, 1)).await {
            Ok(ReadData::Zeroes) => Some(0),
            Ok(ReadData::Buffer(data)) => Some(data[0]),
            Err(_) => None,
        });
    }
    bytes
}

#[test]
fn damaged_shard_leaves_a_read_only_lane_with_its_uncertain_blocks() {
    run_in(&Simulation::new(1), DeviceSettings::volatile(DEVICE_BLOCKS), 2, async |fixture: Fixture| {
        let lane = fixture.open().await;
        let shard = fixture.shard(&lane).await;
        for index in 0..2 {
            fixture.write(&lane, shard, extent(index), blocks(0, 4), 1).await.expect("write");
        }
        fixture.lose_table_page(lane).await;
        let lane = fixture.open().await;
        lane.limit_damaged_extents(id(), (0..4).map(ExtentIndex));
        fixture.write(&lane, shard, extent(1), blocks(1, 1), 2).await.expect("overwrite");
        lane.mark_repaired(id(), None, ExtentIndex(1), blocks(1, 1)).await.expect("repair block");
        lane.close().await.expect("close lane");
        fixture.kill(lane).await;

        // The source never writes, so it can share the device with the destination.
        let world = fixture.world();
        let disk = fixture.open_disk().await;
        let mut lanes = Vec::new();
        for (lane, access) in [(0, Access::ReadOnly { is_flushed: true }), (1, Access::ReadWrite)] {
            let slabs =
                SlabMap::open(&world, &disk, DEVICE, &fixture.layout, access).await.expect("read slabs");
            let site = LaneLocation { device: DEVICE, layout: fixture.layout, lane };
            let opened =
                Lane::open(world.clone(), disk.clone(), site, Arc::new(slabs), LaneConfig::default());
            lanes.push(opened.await.expect("open lane"));
        }
        let lanes: Lanes = lanes.try_into().expect("two lanes");
        begin(&lanes).await;
        copy(&lanes, BadSectors::Fail).await.expect("copy");
        let expected = observe(&lanes[0]).await;

        fixture.kill((lanes, disk)).await;
        fixture.device.lose_power();
        let [_, moved] = open(&fixture).await;
        assert_eq!(observe(&moved).await, expected);
        assert_eq!(first_bytes(&moved, 0).await, [None; 4]);
        assert_eq!(first_bytes(&moved, 1).await, [None, Some(2), None, None]);
        moved.mark_repaired(id(), None, ExtentIndex(1), blocks(2, 1)).await.expect("accept block");
        assert_eq!(first_bytes(&moved, 1).await[2], Some(1), "the last known contents have moved too");
    });
}

#[test]
fn import_does_not_continue_in_a_reopened_lane() {
    run(async |fixture: Fixture| {
        let lanes = open(&fixture).await;
        let shard = fixture.shard(&lanes[0]).await;
        fixture.write(&lanes[0], shard, extent(0), blocks(0, 1), 1).await.expect("write");
        begin(&lanes).await;
        copy(&lanes, BadSectors::Fail).await.expect("copy");
        fixture.kill(lanes).await;
        let lanes = open(&fixture).await;
        lanes[0].begin_export(id()).expect("begin export");
        assert_eq!(copy(&lanes, BadSectors::Fail).await, Err(TransferError::Canceled));
    });
}
