//! The destination side of a shard move, and the deletion of shards (PROTOCOL V1).
//!
//! Data is imported with [`Version::ZERO`], so recovery never reports it as uncommitted. The real versions of the
//! extents, and the source's uncommitted records, follow at the end. One lock serializes imports and deletions, so an
//! import cannot allocate an extent for a shard that has been deleted.

use std::collections::BTreeSet;

use ashlar_io::{Bug, World};
use futures_util::future::join_all;

use super::{Batch, Run, ShardMetadata, Transfers};
use crate::format::shard::{Origin, ShardSlot, ShardStage};
use crate::format::{ChangeSubject, PhysicalExtent, Record};
use crate::ids::{EXTENT_BLOCKS, ExtentId, ExtentIndex, ShardId, Version};
use crate::lane::concurrency::try_for_each_concurrent;
use crate::lane::damage::ShardCondition;
use crate::lane::exports::TransferError;
use crate::lane::journal::SpaceClass;
use crate::lane::layers::placement::Mark;
use crate::lane::shard_guard::ShardGuard;
use crate::lane::tables::shards::{Uncommitted, carried};
use crate::lane::tasks::POLL_INTERVAL;
use crate::lane::types::{Change, DataOf, ExtentReport, LaneError, ShardReport, Write};

impl<W: World> Transfers<W> {
    /// Implements [`crate::lane::Lane::begin_import`].
    pub(in crate::lane) async fn begin_import(&self, id: ShardId) -> Result<(), TransferError> {
        self.device.check_writable()?;
        let _guard = self.shards.import_lock().lock().await;
        if self.shards.slot(id).is_some() {
            return Err(TransferError::Exists);
        }
        self.shards.add_shard(id, ShardStage::Incoming).await?;
        self.imports.borrow_mut().insert(id);
        Ok(())
    }

    fn incoming(&self, id: ShardId) -> Result<ShardSlot, TransferError> {
        if !self.imports.borrow().contains(&id) || self.shards.stage(id) != Some(ShardStage::Incoming) {
            return Err(TransferError::Canceled);
        }
        self.shards.slot(id).ok_or(TransferError::Canceled)
    }

    /// Pins the index of an incoming shard. A copy that has lost a map must not replace its source.
    async fn pin_incoming(&self, id: ShardId, slot: ShardSlot) -> Result<ShardGuard<'_>, TransferError> {
        let pin = self.index.pin_index(slot).await?;
        if self.damage.condition(id) == ShardCondition::Intact {
            Ok(pin)
        } else {
            Err(TransferError::Damaged)
        }
    }

    /// Implements [`crate::lane::Lane::import`].
    pub(in crate::lane) async fn import(
        &self,
        id: ShardId,
        batch: &Batch<DataOf<W>>,
    ) -> Result<(), TransferError> {
        let _guard = self.shards.import_lock().lock().await;
        let slot = self.incoming(id)?;
        let _pin = self.pin_incoming(id, slot).await?;
        for &extent in &batch.freed {
            self.writer.free(change(id, slot, extent)).await?;
        }
        for run in &batch.runs {
            self.allocator.ensure_allocated(change(id, slot, run.extent)).await?;
        }
        let changes = batch.runs.iter().map(|&Run { extent, blocks, ref data, tag }| async move {
            let change = change(id, slot, extent);
            let write = data.as_ref().map(|(data, checksums)| Write { change, blocks, checksums, data });
            match (write, tag) {
                (Some(write), None) => self.writer.write(&write).await,
                (None, None) => self.writer.zero(change, blocks).await,
                (Some(write), Some(tag)) => self.layers.place_data(&write, tag).await,
                (None, Some(tag)) => {
                    self.layers.place_marks(change, &[Mark { index: extent, blocks, tag }]).await
                }
            }
        });
        Ok(join_all(changes).await.into_iter().collect::<Result<(), _>>()?)
    }

    /// Implements [`crate::lane::Lane::finish_import`].
    pub(in crate::lane) async fn finish_import(
        &self,
        id: ShardId,
        metadata: ShardMetadata,
    ) -> Result<(), TransferError> {
        let ShardMetadata { marks, extents, uncommitted, report, deleted, lineage, damage } = metadata;
        let guard = self.shards.import_lock().lock().await;
        let slot = self.incoming(id)?;
        let _pin = self.pin_incoming(id, slot).await?;
        if let Some(deleted) = deleted {
            self.layers.set_deleted_snapshots(slot, deleted);
        }
        self.layers.set_lineage(slot, lineage);
        for extent in extents {
            self.import_extent(change(id, slot, extent.index), extent).await?;
        }
        self.shards.mark_committed(slot, marks.committed);
        if !self.device.world.bug(Bug::MoveDropsUncommitted) {
            self.import_uncommitted(id, slot, uncommitted).await?;
            if let Some(report) = report {
                self.shards.import_report(ShardReport { slot, ..report });
            }
        }
        self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        let is_damaged = damage.is_some();
        if let Some(damage) = damage {
            self.damage.import_damage(id, damage);
        }
        let end = self.journal.barrier().record;
        self.shards
            .update(slot, |state| {
                state.base = marks.base;
                // Only waiting remains, so shards that move together can share their flushes.
                drop(guard);
            })
            .await?;
        // Recovery would take a corrupt block of an in-doubt first write for one that was never written (S2).
        self.journal_sync.wait_landed(end).await?;
        if is_damaged {
            // Only a root says which blocks are certain, and they include those that hosts have written since the loss.
            self.checkpointer.wait_for_root().await?;
        }
        if self.has_stranded_blocks(id, slot) { Err(TransferError::Unwritable) } else { Ok(()) }
    }

    /// Returns whether the device may lack some data of a shard, which must then not replace its source (PROTOCOL S34).
    fn has_stranded_blocks(&self, id: ShardId, slot: ShardSlot) -> bool {
        let is_affected = |report: &ExtentReport| {
            self.tables.borrow().find(change(id, slot, report.index).extent).is_some_and(|extent| {
                let first = self.device.site.layout.extent_block(extent, 0);
                self.stranded.overlaps(first..first + u64::from(EXTENT_BLOCKS))
            })
        };
        !self.stranded.is_empty() && self.shards.extents_and_packs(slot).iter().any(is_affected)
    }

    /// Journals an extent's version.
    async fn import_extent(&self, change: Change, source: ExtentReport) -> Result<(), LaneError> {
        debug_assert!(self.shards.import_lock().is_locked(), "the shard cannot be deleted during an import");
        let extent = self.allocator.ensure_allocated(change).await?;
        self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        self.tables.borrow_mut().modify(extent).last = source.last;
        self.journal.append(&Record::Imported { extent, version: source.last }).done();
        Ok(())
    }

    /// Journals records as carried forward, so that recovery reports them but does not apply them (PROTOCOL S1).
    async fn import_uncommitted(
        &self,
        id: ShardId,
        slot: ShardSlot,
        records: Vec<Uncommitted>,
    ) -> Result<(), LaneError> {
        debug_assert!(self.shards.import_lock().is_locked(), "the shard cannot be deleted during an import");
        let known: BTreeSet<_> = self.shards.uncommitted(slot).iter().map(|record| record.version).collect();
        for mut record in records.into_iter().filter(|record| !known.contains(&record.subject.version)) {
            self.journal.wait_for_space(SpaceClass::Ordinary).await?;
            // If the extent has been freed since, any other has the same effect: the record counts as superseded.
            let extent = self.tables.borrow().find(change(id, slot, record.subject.index).extent);
            record.subject =
                ChangeSubject { extent: extent.unwrap_or(PhysicalExtent(0)), shard: slot, ..record.subject };
            let ticket = self.journal.append(&carried(&record));
            ticket.done();
            if let Some(shard) = self.tables.borrow_mut().shards.get_mut(&slot) {
                shard.track_uncommitted(Uncommitted { record: ticket.record, ..record });
            }
        }
        Ok(())
    }

    /// Implements [`crate::lane::Lane::set_stage`].
    pub(in crate::lane) async fn set_stage(&self, id: ShardId, stage: ShardStage) -> Result<(), LaneError> {
        let Some(slot) = self.shards.slot(id) else { return Ok(()) };
        self.imports.borrow_mut().remove(&id);
        self.shards
            .update(slot, |state| {
                // The slot may have been reused while the journal was full.
                if state.id == id {
                    state.stage = stage;
                }
            })
            .await
    }

    /// Durably frees a shard's extents and removes it. No write of the shard may start afterward.
    pub(in crate::lane) async fn delete_shard(&self, id: ShardId) -> Result<(), LaneError> {
        let _guard = self.shards.import_lock().lock().await;
        self.delete_locked(id).await
    }

    /// Implements [`crate::lane::Lane::delete_remnant`].
    pub(in crate::lane) async fn delete_remnant(&self, id: ShardId) -> Result<(), LaneError> {
        let _guard = self.shards.import_lock().lock().await;
        if self.shards.stage(id) == Some(ShardStage::Live) { Ok(()) } else { self.delete_locked(id).await }
    }

    async fn delete_locked(&self, id: ShardId) -> Result<(), LaneError> {
        debug_assert!(self.shards.import_lock().is_locked(), "no import allocates during a deletion");
        let Some(slot) = self.shards.slot(id) else { return self.journal.check() };
        self.exports.cancel_export(slot);
        self.imports.borrow_mut().remove(&id);
        // An extent that is allocated after the listing below would outlive its shard.
        while self.index.is_updating(slot) {
            self.journal.check()?;
            self.device.world.sleep(POLL_INTERVAL).await;
        }
        try_for_each_concurrent(self.shards.extents_and_packs(slot), async |extent: ExtentReport| {
            self.writer.free(Change { version: extent.last, ..change(id, slot, extent.index) }).await
        })
        .await?;
        self.remove_shard(slot).await
    }

    /// Implements [`crate::lane::Lane::remove_shard`].
    pub(in crate::lane) async fn remove_shard(&self, shard: ShardSlot) -> Result<(), LaneError> {
        self.journal.wait_for_space(SpaceClass::Reserve).await?;
        self.damage.forget_damage(shard);
        self.shards.forget_report(shard);
        self.tables.borrow_mut().remove_shard(shard);
        self.layers.forget_shard(shard);
        let ticket = self.journal.append(&Record::ShardRemoved { shard });
        ticket.done();
        self.journal.wait_durable(&ticket).await?;
        self.log.flush().await
    }
}

fn change(id: ShardId, shard: ShardSlot, index: ExtentIndex) -> Change {
    Change {
        shard,
        extent: ExtentId { segment: id.segment, index },
        version: Version::ZERO,
        origin: Origin::Copy,
    }
}
