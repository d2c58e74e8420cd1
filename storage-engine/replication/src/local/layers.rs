//! Maps requests that name a delta or view to the lane.

use std::collections::BTreeSet;

use ashlar_io::World;
use ashlar_store::lane::{self, BufferSource, LaneError, Lineage, ReadData, ShardCondition};
use ashlar_store::{Blocks, Delta, ExtentIndex, Layer, SegmentId, ShardId};

use super::{LocalPeer, peer_error};
use crate::peer::{Ancestor, Inventory, PeerError, Scope};

impl<W: World> LocalPeer<W> {
    pub(super) async fn read_scope(
        &self,
        scope: &Scope,
        extent: ExtentIndex,
        blocks: Blocks,
        memory: BufferSource<W::Buffer>,
    ) -> Result<ReadData<W::Buffer>, PeerError> {
        if let Scope::View(view) = scope {
            let ancestors = self.ancestors(scope);
            let view = lane::View { shard: self.id, delta: view.delta, ancestors: &ancestors };
            return self
                .lane
                .read_view(view, extent, blocks, memory)
                .await
                .map_err(|cause| self.layer_error(cause));
        }
        let read = Box::pin(self.lane.read_delta(self.id, own_delta(scope), extent, blocks))
            .await
            .map_err(peer_error)?;
        if !read.corrupt.is_empty() {
            return Err(PeerError::Mismatch { extent, blocks: read.corrupt });
        }
        Ok(read.buffer.map_or(ReadData::Zeroes, ReadData::Buffer))
    }

    pub(super) async fn list(&self, scope: &Scope) -> Result<Inventory, LaneError> {
        let delta = own_delta(scope);
        let mut inherited = BTreeSet::new();
        // A primary lists a view only to see all layers, or to name the highest one (PROTOCOL S23).
        if matches!(scope, Scope::View(_)) && delta.last() < Layer(u32::MAX) {
            self.lane.limit_damaged_layers(self.id, delta.last());
        }
        for lane::Ancestor { shard, layer } in self.ancestors(scope) {
            // Every takeover and resync lists the view before it writes.
            self.lane.set_lineage(self.slot, Lineage::Clone);
            if self.lane.condition(shard) == ShardCondition::Unlisted {
                inherited = [Inventory::ANY_EXTENT].into();
                break;
            }
            inherited.extend(self.lane.view_extents(shard, layer)?.iter().map(|extent| extent.index));
        }
        let extents = match scope {
            // A takeover must not wait for the index.
            Scope::View(_) => self.lane.view_extents(self.id, delta.last())?,
            _ => self.lane.delta_extents(self.id, delta).await?,
        };
        let mut updates = self.lane.uncommitted_layers(self.slot);
        updates.retain(|update| delta.contains(update.tag.layer) && update.version > self.committed.get());
        Ok(Inventory { extents, inherited: inherited.into_iter().collect(), updates })
    }

    /// Returns the shards that correspond to this one in the ancestors of `scope`.
    fn ancestors(&self, scope: &Scope) -> Vec<lane::Ancestor> {
        let Scope::View(view) = scope else { return Vec::new() };
        let in_lane = |&Ancestor { volume, layer }| {
            let segment = SegmentId { volume, ..self.id.segment };
            lane::Ancestor { shard: ShardId { segment, ..self.id }, layer }
        };
        view.ancestors.iter().map(in_lane).collect()
    }

    /// Converts the error of a request that names ancestors.
    pub(super) fn layer_error(&self, cause: LaneError) -> PeerError {
        match cause {
            LaneError::MissingShard { segment } if segment != self.id.segment => {
                PeerError::MissingAncestor { volume: segment.volume }
            }
            cause => peer_error(cause),
        }
    }
}

fn own_delta(scope: &Scope) -> Delta {
    scope.delta().unwrap_or(Delta::single(Layer::BASE))
}
