//! Reconciles the contents of newly opened devices with what has happened in their absence (PROTOCOL R4, S22, V4).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::{DeviceId, SegmentIndex};
use ashlar_store::SegmentId;
use ashlar_store::lane::ShardStage;

use crate::data_core::Deletion;
use crate::error::EngineError;
use crate::lanes::{free_on_device, stop_lanes};
use crate::moves::{Mover, recover_moves, repeat_deferred_steps};
use crate::placement::PlacementMap;
use crate::platform::Platform;
use crate::state::MetadataStore;
use crate::task::until;

/// Timeout for deleting a stale segment from a returning device.
const FREE_TIMEOUT: Duration = Duration::from_secs(30);

/// The steps between opening the lanes of a device and using them.
pub(crate) struct Recovery<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    mover: Rc<Mover<P>>,
}

impl<P: Platform> Recovery<P> {
    pub(crate) fn new(platform: P, metadata: MetadataStore, mover: Rc<Mover<P>>) -> Self {
        Self { platform, metadata, mover }
    }

    /// Runs for each device, as soon as its shards are in `map`.
    pub(super) async fn recover_device(
        &self,
        map: &mut PlacementMap,
        device: DeviceId,
    ) -> Result<(), EngineError> {
        self.mover.record_attached(device);
        repeat_deferred_steps(&self.platform, &self.metadata, map, device).await?;
        if let Err(error) = self.delete_stale_segments(map, device).await {
            // New replicas must not mistake the stale data for their own. The next poll detaches the device.
            map.detach(device);
            stop_lanes(&self.platform, device, format!("failed to delete stale segments: {error}")).await?;
        }
        // Only now, or a damaged shard would be retired in favor of its stale predecessor.
        self.record_damage(map).await
    }

    /// Runs once all devices that were found together are in `map`.
    pub(super) async fn finish(&self, map: &mut PlacementMap) -> Result<(), EngineError> {
        recover_moves(&self.platform, &self.metadata, map).await
    }

    /// Deletes from a returning device the segments that were reassigned to other devices of its pool.
    async fn delete_stale_segments(
        &self,
        map: &mut PlacementMap,
        device: DeviceId,
    ) -> Result<(), EngineError> {
        let Some(stale) = self.metadata.state()?.stale_segments.get(&device).cloned() else { return Ok(()) };
        for &(volume, index) in &stale {
            map.remove_segment_from_device(device, SegmentId { volume, index });
        }
        for (volume, index) in stale {
            // This task also does the health probes, so it needs its own timeout to detect a hang.
            let free = free_on_device(&self.platform, device, Deletion::Segment(SegmentId { volume, index }));
            until(self.platform.sleep(FREE_TIMEOUT), free).await.ok_or(EngineError::Busy)??;
        }
        if map.is_usable(&device) && !map.is_read_only(device) {
            self.metadata.update(move |state| state.stale_segments.remove(&device)).await?;
        }
        Ok(())
    }

    /// Records which segments may lack shards or have been revived after a device was attached, and retires damaged
    /// copies of moved shards.
    async fn record_damage(&self, map: &mut PlacementMap) -> Result<(), EngineError> {
        let mut segments = BTreeMap::<DeviceId, Vec<SegmentId>>::new();
        let state = self.metadata.state()?;
        for (&volume, replicas) in &state.replicas {
            for (index, replicas) in (0..).map(SegmentIndex).zip(replicas) {
                for device in replicas.iter().flat_map(|replica| &replica.devices) {
                    segments.entry(*device).or_default().push(SegmentId { volume, index });
                }
            }
        }
        let segments = Arc::new(segments);
        let lanes = self.platform.on_all_cores(move |core| async move { core.damage(&segments) }).await?;
        for (lane, damage) in lanes.into_iter().flatten() {
            let Some(address) = map.address_of(lane) else { continue };
            for segment in damage.incomplete_segments {
                map.record_incomplete(segment, lane);
            }
            let pool = map.devices()[&lane.device].pool;
            for shard in damage.shards {
                if state.replica_in(shard.segment, pool).is_none() {
                    map.record_revived(shard.segment, lane.device);
                }
                // The lane has lost the records that ended a move (PROTOCOL V4).
                if !map.is_duplicate(shard, lane) {
                    continue;
                }
                let retire = self.platform.run_on(address.core, move |core| async move {
                    core.set_stage(address, shard, ShardStage::Retired).await
                });
                // A failure stops the lane, and the next attachment tries again.
                let _ = retire.await?;
                map.record_stage(shard, lane, ShardStage::Retired);
            }
        }
        Ok(())
    }
}
