//! What thin and reserved volumes may allocate once the unreserved space is used up (SNAPSHOTS F9).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use ashlar_store::lane::{LaneError, SpaceLimit};

use super::volume::{SimLane, Volume, chunks};
use crate::lane::fixture::{Fixture, run};

/// Writes a whole logical extent.
async fn fill(fixture: &Fixture, lane: &SimLane, volume: &Volume, index: u32) -> Result<(), LaneError> {
    for blocks in chunks(ashlar_store::EXTENT_BLOCKS) {
        volume.write(fixture, lane, index, blocks, 1).await?;
    }
    Ok(())
}

#[test]
fn reserved_volume_writes_new_extents_after_its_overwrites_have_run_out_of_space() {
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let mut volume = Volume::new(0);
        let limit =
            SpaceLimit { reserved: Arc::new([volume.shard.segment.volume].into()), ..SpaceLimit::default() };
        limit.remaining_extents.store(1, Relaxed);
        lane.set_space_limit(Some(limit.clone()));
        fill(&fixture, &lane, &volume, 0).await.expect("write home");
        assert_eq!(limit.remaining_extents.load(Relaxed), 1);
        volume.snapshot();
        // An extent needs slightly more than one pack.
        assert!(matches!(fill(&fixture, &lane, &volume, 0).await, Err(LaneError::NoSpace { .. })));
        for index in [1, 2] {
            fill(&fixture, &lane, &volume, index).await.expect("write new extent");
        }
        let slot = lane.slot(volume.shard).expect("shard exists");
        assert_eq!(lane.excess_extents(slot), 1);
        assert_eq!(lane.extent_count(slot), 3 + 1 + 1, "the written extents, the excess and the margin");
        volume.snapshot();
        assert!(matches!(fill(&fixture, &lane, &volume, 1).await, Err(LaneError::NoSpace { .. })));
    });
}

#[test]
fn thin_volume_takes_every_extent_from_the_limit() {
    run(async |fixture: Fixture| {
        let lane = fixture.layered_lane().await;
        let volume = Volume::new(0);
        let limit =
            SpaceLimit { thin: Arc::new([volume.shard.segment.volume].into()), ..SpaceLimit::default() };
        limit.remaining_extents.store(1, Relaxed);
        lane.set_space_limit(Some(limit));
        fill(&fixture, &lane, &volume, 0).await.expect("write first extent");
        assert!(matches!(fill(&fixture, &lane, &volume, 1).await, Err(LaneError::NoSpace { .. })));
        fill(&fixture, &lane, &volume, 0).await.expect("overwrite first extent");
    });
}
