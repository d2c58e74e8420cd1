//! Keeps the steps of moves in the node state if their device cannot store them (PROTOCOL S35).
//!
//! A read-only lane performs each step, but only in memory. The step is therefore recorded first, and repeated whenever
//! the device is attached. The rest of the node then finds the copy in the same stage as on any other device.

use ashlar_io::{Bug, DeviceId};
use ashlar_store::lane::ShardStage;
use ashlar_store::{SegmentId, ShardId};

use crate::error::EngineError;
use crate::ids::LaneId;
use crate::lanes::stop_lanes;
use crate::placement::PlacementMap;
use crate::platform::Platform;
use crate::state::{DeferredStep, MetadataStore, MoveStep, StateError};

/// Must precede a step for `shards` in `lane`. Records it if the lane is read-only, for all shards or none.
pub(super) async fn defer_step(
    platform: &impl Platform,
    metadata: &MetadataStore,
    map: &PlacementMap,
    lane: LaneId,
    shards: Vec<ShardId>,
    step: MoveStep,
) -> Result<(), StateError> {
    if !map.is_read_only(lane.device) || platform.bug(Bug::ForgetDeferredSteps) {
        return Ok(());
    }
    let update = metadata.update(move |state| {
        for shard in shards {
            state.defer_step(lane, shard, step);
        }
    });
    update.await
}

/// Repeats the deferred steps of a device that has just been added to `map`, and forgets them if it has stored them.
pub(crate) async fn repeat_deferred_steps(
    platform: &impl Platform,
    metadata: &MetadataStore,
    map: &mut PlacementMap,
    device: DeviceId,
) -> Result<(), EngineError> {
    let Some(steps) = metadata.state()?.deferred_steps.get(&device).cloned() else { return Ok(()) };
    for DeferredStep { lane, shard: (volume, segment, index), step } in steps {
        let shard = ShardId { segment: SegmentId { volume, index: segment }, index };
        let id = LaneId::new(device, lane);
        let Some(address) = map.address_of(id) else { continue };
        let stage = if step == MoveStep::Activate { ShardStage::Live } else { ShardStage::Retired };
        let repeat = platform.run_on(address.core, move |core| async move {
            let repeat = core.on_lane(address, move |_, lane| async move {
                if step == MoveStep::Retire && lane.stage(shard).is_none() {
                    // The shard was empty, and existed only in memory. Its retired copy still decides the move.
                    lane.shard(shard).await?;
                }
                lane.set_stage(shard, stage).await?;
                if step == MoveStep::Delete {
                    lane.delete_remnant(shard).await?;
                }
                Ok(lane.stage(shard))
            });
            repeat.await
        });
        match repeat.await? {
            Ok(Some(stage)) => map.record_stage(shard, id, stage),
            Ok(None) => map.forget_copy(shard, id),
            Err(error) => {
                // The device still has live copies of shards that have moved. The next poll detaches it.
                map.detach(device);
                return Ok(
                    stop_lanes(platform, device, format!("failed to complete shard moves: {error}")).await?
                );
            }
        }
    }
    if map.is_usable(&device) && !map.is_read_only(device) {
        metadata.update(move |state| state.deferred_steps.remove(&device)).await?;
    }
    Ok(())
}
