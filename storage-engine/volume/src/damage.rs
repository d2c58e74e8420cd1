//! Protects placement from lanes that have lost the records of whole shards (PROTOCOL S22).

use std::collections::BTreeMap;

use ashlar_store::SegmentId;
use ashlar_store::lane::ShardStage;
use uuid::Uuid;

use crate::engine::Engine;
use crate::error::EngineError;
use crate::placement::PlacementMap;
use crate::platform::Platform;

impl<P: Platform> Engine<P> {
    /// Records which segments may lack shards after a device was attached, and retires damaged copies of moved shards.
    pub(crate) async fn record_damage(&self, map: &mut PlacementMap) -> Result<(), EngineError> {
        let mut segments = BTreeMap::<Uuid, Vec<SegmentId>>::new();
        for (&volume, replicas) in &self.state()?.replicas {
            for (index, replicas) in (0..).zip(replicas) {
                for device in replicas.iter().flat_map(|replica| &replica.devices) {
                    segments.entry(*device).or_default().push(SegmentId { volume, index });
                }
            }
        }
        let segments = std::sync::Arc::new(segments);
        let lanes = self.on_all_cores(move |core| async move { core.damage(&segments) }).await?;
        for (lane, damage) in lanes.into_iter().flatten() {
            let Some(id) = map.core_of(lane) else { continue };
            map.incomplete.extend(damage.incomplete_segments.into_iter().map(|segment| (segment, lane)));
            for shard in damage.shards {
                // The lane has lost the records that ended a move (PROTOCOL V4).
                if !map.is_duplicate(shard, lane) {
                    continue;
                }
                let retire = self.platform.run_on(id, move |core| async move {
                    core.set_stage((id, lane), shard, ShardStage::Retired).await
                });
                // A failure stops the lane, and the next attachment tries again.
                let _ = retire.await?;
                map.record_stage(shard, lane, ShardStage::Retired);
            }
        }
        Ok(())
    }
}
