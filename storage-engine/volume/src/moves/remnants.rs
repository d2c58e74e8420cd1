//! Resolves the copies of shards that are not live. The steps are those in the table of `executor` (PROTOCOL V4).

use ashlar_io::Bug;
use ashlar_store::lane::{ShardStage, TransferError};

use super::deferred::defer_step;
use super::family::complete_replica;
use crate::error::{EngineError, MoveError};
use crate::placement::{Placement, PlacementMap, Remnant};
use crate::platform::Platform;
use crate::state::{MetadataStore, MoveStep};

/// Completes the moves that were interrupted between steps 4 and 5. Runs whenever devices have been attached.
pub(crate) async fn recover_moves(
    platform: &impl Platform,
    metadata: &MetadataStore,
    map: &mut PlacementMap,
) -> Result<(), EngineError> {
    let state = metadata.state()?;
    let remnants = map.remnants();
    for incoming in remnants.iter().filter(|remnant| remnant.stage == ShardStage::Incoming) {
        let Remnant { shard, pool, lane: to, .. } = *incoming;
        let source = remnants
            .iter()
            .find(|other| other.shard == shard && other.pool == pool && other.stage == ShardStage::Retired);
        let is_committed = source.is_some() || platform.bug(Bug::ServeIncomingShard);
        if map.lane_in(shard, pool).is_some() || !is_committed {
            continue;
        }
        let mut family = state.family(shard, pool);
        family.retain(|&(depth, member)| {
            remnants.contains(&Remnant { shard: member, ..*incoming })
                && (depth == 0 || !platform.bug(Bug::RecoverySplitsFamily))
        });
        // Retire the source again, because recovery may have seen the flag only in its newest root.
        let retire =
            family.iter().filter_map(|(_, member)| Some((*member, source?.lane, ShardStage::Retired)));
        let activate = family.iter().rev().map(|(_, member)| (*member, to, ShardStage::Live));
        for (shard, lane, stage) in retire.chain(activate) {
            let Some(address) = map.address_of(lane) else { break };
            let step = if stage == ShardStage::Live { MoveStep::Activate } else { MoveStep::Retire };
            defer_step(platform, metadata, map, lane, vec![shard], step).await?;
            let set = platform
                .run_on(address.core, move |core| async move { core.set_stage(address, shard, stage).await });
            if set.await?.is_err() {
                map.detach(lane.device);
                break;
            }
            map.record_stage(shard, lane, stage);
        }
    }
    Ok(())
}

/// Deletes the remnants of shards that have a live copy, and those whose other copy was on a lost device.
pub(super) async fn delete_remnants(
    platform: &impl Platform,
    metadata: &MetadataStore,
    placement: &Placement,
) -> Result<(), MoveError> {
    let map = placement.lock().await;
    let state = metadata.state()?;
    let remnants = map.remnants();
    let mut obsolete = Vec::new();
    for &Remnant { shard, pool, lane, .. } in &remnants {
        let is_alone =
            remnants.iter().filter(|other| other.shard == shard && other.pool == pool).count() == 1;
        let is_complete =
            complete_replica(&map, &state, shard, pool).is_some() || platform.bug(Bug::DeleteUndecidedShard);
        if map.lane_in(shard, pool).is_some() || (is_alone && is_complete) {
            assert_ne!(map.lane_in(shard, pool), Some(lane), "the live copy of {shard} is not a remnant");
            if let Some(address) = map.address_of(lane) {
                defer_step(platform, metadata, &map, lane, vec![shard], MoveStep::Delete).await?;
                obsolete.push((shard, address, map.is_read_only(lane.device)));
            }
        }
    }
    drop(map);
    for (shard, address, is_deferred) in obsolete {
        let delete = platform.run_on(address.core, move |core| async move {
            let delete = core.on_lane(address, move |_, lane| async move {
                // The device may have been opened again since.
                if lane.is_read_only() != is_deferred {
                    return Err(TransferError::Canceled);
                }
                Ok(lane.delete_remnant(shard).await?)
            });
            delete.await
        });
        // A lane that fails reports its remnants again when it is reopened.
        if delete.await?.is_ok() {
            placement.lock().await.forget_remnant(shard, address.lane);
        }
    }
    Ok(())
}
