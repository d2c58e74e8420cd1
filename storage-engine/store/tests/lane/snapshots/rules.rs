//! Rules of `docs/design/snapshots.md` that the random test rarely reaches.

use ashlar_sim::disk::DeviceSettings;
use ashlar_sim::executor::Simulation;
use ashlar_store::format::PhysicalExtent;
use ashlar_store::lane::{Head, LaneConfig, LaneError};
use ashlar_store::{Delta, ExtentIndex};

use super::replica::copy_shard;
use super::volume::Volume;
use crate::lane::blocks;
use crate::lane::fixture::{DEVICE_BLOCKS, Fixture, run, run_in};

#[test]
fn cell_is_reused_only_after_its_release_is_flushed() {
    let survives = |seed| {
        run_in(
            &Simulation::new(seed),
            DeviceSettings::volatile(DEVICE_BLOCKS),
            1,
            async |fixture: Fixture| {
                let lane = fixture.layered_lane().await;
                let mut volume = Volume::new(0);
                volume.snapshot();
                volume.write(&fixture, &lane, 0, blocks(0, 1), 1).await.expect("write block");
                lane.settle().await.expect("settle changes");
                volume.zero(&fixture, &lane, 0, blocks(0, 1)).await.expect("release the cell");
                volume.write(&fixture, &lane, 0, blocks(1, 1), 2).await.expect("reuse the cell");
                fixture.lose_power();
                drop(lane);
                volume.read(&fixture.layered_lane().await, volume.head(), 0, blocks(0, 2)).await.is_ok()
            },
        )
    };
    assert!((0..32).all(survives));
}

/// Replication tells by the checksums whether an update has landed, and 1 and 3 have the same CRC.
#[test]
fn update_that_did_not_land_differs_from_the_stored_checksum() {
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let mut volume = Volume::new(0);
        volume.snapshot();
        volume.write(&fixture, &lane, 0, blocks(64, 32), 1).await.expect("write blocks");
        let cell = fixture.layout.extent_block(PhysicalExtent(0), 1);
        let old = fixture.device.peek(cell);
        volume.write(&fixture, &lane, 0, blocks(64, 32), 3).await.expect("overwrite blocks");
        fixture.kill(lane).await;
        fixture.device.poke(cell, old);
        let lane = fixture.layered_lane().await;
        assert_eq!(volume.read(&lane, volume.head(), 0, blocks(64, 3)).await, Ok(vec![3, 1, 3]));
        let updates = lane.uncommitted_layers(lane.slot(volume.shard).expect("shard exists"));
        let stored = lane
            .delta_checksums(volume.shard, Delta::single(volume.head()), ExtentIndex(0))
            .await
            .expect("read checksums");
        let has_landed = [0, 1, 2].map(|offset| updates[1].checksums[offset] == stored[64 + offset]);
        assert_eq!(has_landed, [true, false, true]);
    });
}

#[test]
fn clone_does_not_read_a_snapshot_whose_blocks_were_reused() {
    #[derive(Debug, Clone, Copy)]
    enum Reuse {
        Write,
        Zero,
        Erase,
        Reclaim,
        ReclaimWithoutHead,
    }
    /// Returns what the clone reads before and after a shard move.
    async fn read_after(fixture: &Fixture, reuse: Reuse) -> [Result<Vec<u64>, LaneError>; 2] {
        let lanes = fixture.open_layered(LaneConfig::default()).await.expect("open lanes");
        let lane = &lanes[0];
        let mut volume = Volume::new(0);
        let block = blocks(0, 1);
        let kept = volume.snapshot();
        volume.write(fixture, lane, 0, block, 1).await.expect("write block");
        let deleted = volume.snapshot();
        if let Reuse::Reclaim = reuse {
            volume.write(fixture, lane, 0, block, 2).await.expect("write block");
        }
        let clone = volume.clone_at(deleted, 1);
        let sibling = volume.clone_at(kept, 2);
        volume.retention.snapshots.remove(&deleted);
        let delta = volume.delta(volume.head());
        let change = volume.change(fixture, lane, 0).await;
        let reused = match reuse {
            Reuse::Write => volume.write(fixture, lane, 0, block, 2).await,
            Reuse::Zero => lane.zero_layer(delta, change, block).await,
            Reuse::Erase => lane.erase_layer(delta, change, block).await,
            Reuse::Reclaim => volume.reclaim(lane).await.map(drop),
            Reuse::ReclaimWithoutHead => {
                volume.retention.head = Head::Deleted;
                volume.reclaim(lane).await.map(drop)
            }
        };
        reused.expect("reuse block");
        copy_shard(fixture, volume.shard, [lane, &lanes[1]], || true).await.expect("copy shard");
        let read = async |clone: &Volume, lane: usize| {
            lanes[lane].shard(clone.shard).await.expect("add shard");
            clone.read(&lanes[lane], clone.head(), 0, block).await
        };
        assert_eq!(read(&sibling, 0).await, Ok(vec![0]));
        [read(&clone, 0).await, read(&clone, 1).await]
    }
    for reuse in [Reuse::Write, Reuse::Zero, Reuse::Erase, Reuse::Reclaim, Reuse::ReclaimWithoutHead] {
        run(async move |fixture: Fixture| {
            for read in read_after(&fixture, reuse).await {
                assert!(matches!(read, Err(LaneError::DeletedAncestor { .. })), "{reuse:?}: {read:?}");
            }
        });
    }
}
