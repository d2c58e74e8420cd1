//! Copying a shard between lanes (PROTOCOL V1).

use ashlar_sim::Simulation;
use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::world::SimWorld;
use ashlar_store::format::PhysicalExtent;
use ashlar_store::lane::{BadSectors, Lane, LaneConfig, LaneError, ReadData, ShardStage, TransferError};
use ashlar_store::{ShardId, ShardIndex};

use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, extent, filled, run, run_in};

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
