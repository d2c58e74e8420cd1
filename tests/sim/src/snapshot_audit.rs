//! The part of the drive audit for volumes that have layers or ancestors.

use std::collections::BTreeSet;
use std::error::Error;

use ashlar_control::snapshots::SnapshotRef;
use ashlar_control::volumes::Volume;
use ashlar_sim::SimWorld;
use ashlar_store::lane::{Ancestor, BufferSource, Head, Lane, LaneError, Lineage, ReadData, Retention, View};
use ashlar_store::{Blocks, Checksum, Delta, ExtentIndex, Layer, SegmentId, ShardId};

use crate::audit;
use crate::audit::StoredShard;
use crate::cluster::Cluster;

/// One replica of a shard.
pub(crate) struct LayeredShard<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) volume: &'a Volume,
    pub(crate) id: ShardId,
    /// `None` if no drive of the pool has the shard.
    pub(crate) stored: Option<&'a StoredShard>,
}

impl LayeredShard<'_> {
    fn ancestors(&self) -> Vec<Ancestor> {
        let ancestors = self.volume.segments[self.id.segment.index.position()].history.ancestors.iter();
        Vec::from_iter(ancestors.map(|ancestor| Ancestor {
            shard: ShardId { segment: SegmentId { volume: ancestor.volume, ..self.id.segment }, ..self.id },
            layer: Layer(ancestor.layer.0),
        }))
    }

    /// Checks blocks of one extent, which starts at block `first` of the volume, in every snapshot and in the head.
    pub(crate) async fn check_views(
        &self,
        extent: ExtentIndex,
        first: u64,
        blocks: Blocks,
    ) -> Result<(), Box<dyn Error>> {
        let volume = self.id.segment.volume;
        let history = &self.volume.history;
        let ancestors = self.ancestors();
        let mut layers =
            Vec::from_iter(history.snapshots.iter().map(|(layer, snapshot)| (*layer, Some(snapshot.id))));
        if !self.volume.is_hidden() {
            // The head is the only view without a snapshot.
            layers.push((history.head, None));
        }
        for (layer, snapshot) in layers {
            let view = View { shard: self.id, delta: Delta::through(Layer(layer.0)), ancestors: &ancestors };
            let data = match self.stored {
                Some(StoredShard { lane, .. }) => {
                    lane.read_view(view, extent, blocks, BufferSource::Spare).await?
                }
                None => ReadData::Zeroes,
            };
            let Some(snapshot) = snapshot else {
                return audit::compare(self.cluster, volume, first, blocks, &data);
            };
            let snapshot = SnapshotRef { volume, snapshot };
            let model = &self.cluster.snapshots;
            let possible = |block| Vec::from_iter(model.borrow().possible(snapshot, block));
            for (block, value) in audit::decode(self.cluster, volume, first, blocks, &data, possible)? {
                model.borrow_mut().check_block(snapshot, block, value)?;
            }
            self.cluster.simulation.cover(if self.volume.is_hidden() {
                "snapshot extents audited in hidden volumes"
            } else {
                "snapshot extents audited"
            });
        }
        Ok(())
    }

    /// Returns whether a shard's `cells` stem from discards in the head layer. One that covers a whole home, or finds
    /// none, stores a zero range, and later writes to that range take cells as well (SNAPSHOTS L1, L2). They remain
    /// until the next periodic reclamation (A4), which comes after the end of the run.
    async fn stem_from_discards(&self, lane: &Lane<SimWorld>, cells: u64) -> Result<bool, LaneError> {
        let head = Delta::single(Layer(self.volume.history.head.0));
        if let Some(older) = head.previous().and_then(|last| Delta::new(Some(Layer::BASE), last))
            && !lane.delta_extents(self.id, older).await?.is_empty()
        {
            return Ok(false);
        }
        let extents = lane.delta_extents(self.id, head).await?;
        let mut data_cells = 0;
        for extent in &extents {
            let checksums = lane.delta_checksums(self.id, head, extent.index).await?;
            data_cells += checksums.iter().filter(|checksum| checksum.has_data()).count() as u64;
        }
        // Data may hide all of a zero range.
        Ok(!extents.is_empty() && data_cells < cells)
    }

    /// Checks that some view sees each of `blocks` that has data, and that the shard has no needless pack.
    pub(crate) async fn check_space(
        &self,
        extent: ExtentIndex,
        blocks: Blocks,
    ) -> Result<(), Box<dyn Error>> {
        let Some(StoredShard { lane, slot }) = self.stored else { return Ok(()) };
        let history = &self.volume.history;
        let retention = Retention {
            snapshots: history.snapshots.keys().map(|layer| Layer(layer.0)).collect(),
            head: if self.volume.is_hidden() { Head::Deleted } else { Head::Live(Layer(history.head.0)) },
            lineage: if self.ancestors().is_empty() { Lineage::Original } else { Lineage::Clone },
        };
        let mut covered = BTreeSet::new();
        for layer in (0..=history.head.0).rev().map(Layer) {
            let delta = retention.delta_of(layer);
            let stored = lane.read_delta(self.id, Delta::single(layer), extent, blocks).await?.checksums;
            for (block, checksum) in
                blocks.indices().zip(&stored).filter(|(_, sum)| **sum != Checksum::UNWRITTEN)
            {
                let is_visible = delta.is_some() && covered.insert((delta, block));
                if checksum.has_data() && !is_visible {
                    return Err(format!("leaked block {block} in layer {layer}, given {retention:?}").into());
                }
            }
        }
        if retention.snapshots.is_empty() && retention.lineage == Lineage::Original {
            self.cluster.simulation.cover("extents audited after their last snapshot or ancestor");
            let usage = lane.pack_usage(*slot);
            if usage.packs > 0 && !self.stem_from_discards(lane, usage.used_cells).await? {
                return Err(format!("leaked {usage:?}").into());
            }
        }
        Ok(())
    }
}
