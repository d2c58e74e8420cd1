//! The destination side of a shard move, and the deletion of shards (PROTOCOL V1, V2).
//!
//! Data is imported with [`Version::ZERO`], so recovery never reports it as uncommitted. The real versions of the
//! extents, and the source's uncommitted records, follow at the end. One lock serializes imports and deletions, so an
//! import cannot allocate an extent for a shard that has been deleted.

use std::collections::BTreeSet;

use ashlar_io::{Bug, World};
use futures_util::future::join_all;

use super::checkpoint::carried;
use super::concurrency::try_for_each_concurrent;
use super::export::{Batch, Run, ShardMetadata, TransferError};
use super::journal::SpaceClass;
use super::layers::Mark;
use super::shard_guard::ShardGuard;
use super::tables::{OpenState, Uncommitted, UncommittedKind};
use super::types::{Change, DataOf, ExtentReport, LaneError, Order, Origin, ShardSlot, ShardStage, Write};
use super::{Lane, POLL_INTERVAL, ShardCondition};
use crate::format::{ChangeSubject, PhysicalExtent, Record};
use crate::ids::{Blocks, ExtentId, ExtentIndex, ShardId, Version};
use crate::qos::Cost;

fn change(id: ShardId, shard: ShardSlot, index: ExtentIndex) -> Change {
    Change {
        shard,
        extent: ExtentId { segment: id.segment, index },
        version: Version::ZERO,
        origin: Origin::Copy,
    }
}

impl<W: World> Lane<W> {
    /// Adds an empty shard in [`ShardStage::Incoming`].
    ///
    /// # Errors
    /// Fails if the lane already has the shard, has reached its shard limit or has stopped.
    pub async fn begin_import(&self, id: ShardId) -> Result<(), TransferError> {
        let _guard = self.0.import_lock.lock().await;
        if self.slot(id).is_some() {
            return Err(TransferError::Exists);
        }
        self.add_shard(id, ShardStage::Incoming).await?;
        self.0.imports.borrow_mut().insert(id);
        Ok(())
    }

    fn incoming(&self, id: ShardId) -> Result<ShardSlot, TransferError> {
        if !self.0.imports.borrow().contains(&id) || self.stage(id) != Some(ShardStage::Incoming) {
            return Err(TransferError::Canceled);
        }
        self.slot(id).ok_or(TransferError::Canceled)
    }

    /// Pins the index of an incoming shard. A copy that has lost a map must not replace its source.
    async fn pin_incoming(&self, id: ShardId, slot: ShardSlot) -> Result<ShardGuard<'_>, TransferError> {
        let pin = self.0.pin_index(slot).await?;
        if self.condition(id) == ShardCondition::Intact { Ok(pin) } else { Err(TransferError::Damaged) }
    }

    /// Applies a batch from [`Lane::export`]. Batches must be imported in order.
    ///
    /// # Errors
    /// Fails if the shard was deleted, the device is full or the lane has stopped.
    pub async fn import(&self, id: ShardId, batch: &Batch<DataOf<W>>) -> Result<(), TransferError> {
        let _guard = self.0.import_lock.lock().await;
        let slot = self.incoming(id)?;
        let _pin = self.pin_incoming(id, slot).await?;
        for &extent in &batch.freed {
            self.free(change(id, slot, extent)).await?;
        }
        for run in &batch.runs {
            self.ensure_allocated(change(id, slot, run.extent)).await?;
        }
        let changes = batch.runs.iter().map(|&Run { extent, blocks, ref data, tag }| async move {
            let change = change(id, slot, extent);
            let write = data.as_ref().map(|(data, checksums)| Write {
                change,
                blocks,
                checksums,
                data,
                order: Order::Parallel,
            });
            match (write, tag) {
                (Some(write), None) => self.write(&write).await,
                (None, None) => self.zero(change, blocks).await,
                (Some(write), Some(tag)) => self.0.place_data(&write, tag).await,
                (None, Some(tag)) => self.0.place_marks(change, &[Mark { index: extent, blocks, tag }]).await,
            }
        });
        Ok(join_all(changes).await.into_iter().collect::<Result<(), _>>()?)
    }

    pub(super) async fn ensure_allocated(&self, change: Change) -> Result<PhysicalExtent, LaneError> {
        let inner = &self.0;
        if change.extent.is_pack() {
            inner.check_layers_allowed()?;
        }
        if let Some(extent) = inner.tables.borrow().find(change.extent) {
            return Ok(extent);
        }
        let target = inner.begin_write(change, Blocks::ALL).await?;
        if let Some(ticket) = &target.allocation {
            inner.journal.wait_durable(ticket).await?;
        }
        inner.end_write(&target);
        Ok(target.extent)
    }

    /// Applies the source's metadata and makes the whole copy durable. The shard stays incoming, so more batches and
    /// another call may follow.
    ///
    /// # Errors
    /// See [`Lane::import`].
    pub async fn finish_import(&self, id: ShardId, metadata: ShardMetadata) -> Result<(), TransferError> {
        let inner = &self.0;
        let ShardMetadata { marks, extents, uncommitted, deleted, lineage } = metadata;
        let guard = inner.import_lock.lock().await;
        let slot = self.incoming(id)?;
        let _pin = self.pin_incoming(id, slot).await?;
        if let Some(deleted) = deleted {
            inner.layers.deleted.borrow_mut().insert(slot, deleted);
        }
        self.set_lineage(slot, lineage);
        for extent in extents {
            self.import_extent(change(id, slot, extent.index), extent).await?;
        }
        self.mark_committed(slot, marks.committed);
        if !inner.world.bug(Bug::MoveDropsUncommitted) {
            self.import_uncommitted(id, slot, uncommitted).await?;
        }
        inner.journal.wait_for_space(SpaceClass::Ordinary).await?;
        let end = inner.journal.barrier().record;
        self.update(slot, |state| {
            state.base = marks.base;
            state.single = marks.single;
            // Only waiting remains, so shards that move together can share their flushes.
            drop(guard);
        })
        .await?;
        // Recovery would take a corrupt block of an in-doubt first write for one that was never written (S12).
        Ok(self.wait_landed(end).await?)
    }

    /// Waits until the durable landed watermark covers all records below `end`.
    pub(super) async fn wait_landed(&self, end: u64) -> Result<(), LaneError> {
        let inner = &self.0;
        debug_assert!(end <= inner.journal.next_record(), "only appended records can land");
        while inner.journal.landed_durable() < end {
            inner.world.sleep(POLL_INTERVAL).await;
            inner.journal.wait_for_space(SpaceClass::Ordinary).await?;
            inner.sync_journal().await?;
        }
        Ok(())
    }

    /// Journals an extent's version and suspect flag.
    async fn import_extent(&self, change: Change, source: ExtentReport) -> Result<(), LaneError> {
        let inner = &self.0;
        debug_assert!(inner.import_lock.is_locked(), "the shard cannot be deleted during an import");
        let extent = self.ensure_allocated(change).await?;
        inner.journal.wait_for_space(SpaceClass::Ordinary).await?;
        inner.tables.borrow_mut().modify(extent).last = source.last;
        inner.journal.append(&Record::Imported { extent, version: source.last }).done();
        if source.suspect {
            inner.suspects.borrow_mut().remove(extent);
            inner.tables.borrow_mut().set_open(extent, OpenState::Open);
            inner.tables.borrow_mut().modify(extent).suspect = true;
            inner.journal.append(&Record::Open { extent }).done();
            inner.journal.append(&Record::Suspect { extent }).done();
            inner.list_suspect_cells(extent);
            inner.verify_unused_cells(extent);
        }
        Ok(())
    }

    /// Journals records as carried forward, so that recovery reports them but does not apply them (PROTOCOL S1).
    async fn import_uncommitted(
        &self,
        id: ShardId,
        slot: ShardSlot,
        records: Vec<Uncommitted>,
    ) -> Result<(), LaneError> {
        let inner = &self.0;
        debug_assert!(inner.import_lock.is_locked(), "the shard cannot be deleted during an import");
        let known: BTreeSet<_> = self.uncommitted(slot).iter().map(|record| record.version).collect();
        for mut record in records.into_iter().filter(|record| !known.contains(&record.subject.version)) {
            inner.journal.wait_for_space(SpaceClass::Ordinary).await?;
            if matches!(record.kind, UncommittedKind::Layered { .. }) {
                inner.check_layers_allowed()?;
            }
            // If the extent has been freed since, any other has the same effect: the record counts as superseded.
            let extent = inner.tables.borrow().find(change(id, slot, record.subject.index).extent);
            record.subject =
                ChangeSubject { extent: extent.unwrap_or(PhysicalExtent(0)), shard: slot, ..record.subject };
            let ticket = inner.journal.append(&carried(&record));
            ticket.done();
            if let Some(shard) = inner.tables.borrow_mut().shards.get_mut(&slot) {
                shard.track_uncommitted(Uncommitted { record: ticket.record, ..record });
            }
        }
        Ok(())
    }

    /// Returns a shard's stage, if the lane has the shard.
    pub fn stage(&self, id: ShardId) -> Option<ShardStage> {
        Some(self.0.tables.borrow().shards.get(&self.slot(id)?)?.stage)
    }

    /// Durably changes a shard's stage, if the lane has the shard.
    ///
    /// # Errors
    /// Fails if the lane has stopped. The change may still have taken effect.
    pub async fn set_stage(&self, id: ShardId, stage: ShardStage) -> Result<(), LaneError> {
        let Some(slot) = self.slot(id) else { return Ok(()) };
        self.0.imports.borrow_mut().remove(&id);
        self.update(slot, |state| {
            // The slot may have been reused while the journal was full.
            if state.id == id {
                state.stage = stage;
            }
        })
        .await
    }

    /// Durably frees a shard's extents and removes it, if the lane has the shard.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn delete_shard(&self, id: ShardId) -> Result<(), LaneError> {
        // Writes that are still queued must not start after the shard is gone.
        self.0.queue.enter(id.segment.volume.into(), Cost::write(0), self.0.world.now()).await;
        let _guard = self.0.import_lock.lock().await;
        self.delete_locked(id).await
    }

    /// Like [`Lane::delete_shard`], but keeps a live shard.
    ///
    /// # Errors
    /// Fails if the lane has stopped.
    pub async fn delete_remnant(&self, id: ShardId) -> Result<(), LaneError> {
        let _guard = self.0.import_lock.lock().await;
        if self.stage(id) == Some(ShardStage::Live) { Ok(()) } else { self.delete_locked(id).await }
    }

    async fn delete_locked(&self, id: ShardId) -> Result<(), LaneError> {
        debug_assert!(self.0.import_lock.is_locked(), "no import allocates during a deletion");
        let Some(slot) = self.slot(id) else { return self.0.journal.check() };
        self.0.exports.borrow_mut().remove(&slot);
        self.0.imports.borrow_mut().remove(&id);
        // An extent that is allocated after the listing below would outlive its shard.
        while self.0.is_updating(slot) {
            self.0.journal.check()?;
            self.0.world.sleep(POLL_INTERVAL).await;
        }
        try_for_each_concurrent(self.extents_and_packs(slot), async |extent: ExtentReport| {
            self.free(Change { version: extent.last, ..change(id, slot, extent.index) }).await
        })
        .await?;
        self.remove_shard(slot).await
    }
}
