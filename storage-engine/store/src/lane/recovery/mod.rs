//! Crash recovery, which runs each time a lane is opened (design §6; PROTOCOL S1, S2, S5, S7).
//!
//! A crash can leave a record without its data, but never data that has destroyed a block without its record (S2).
//! Recovery finds out which records have their data, while reading as little as possible. Afterward every block of an
//! undamaged device is valid. The choice between replicas is left to replication.
//!
//! 1. Load the tables from the newest root, and replay the journal from its tail (`scan`, `replay`).
//! 2. Trust the records below the landed watermark, and check the others against their data. Put logged data in
//!    its place (`verify`, `chain`).
//! 3. Start a new incarnation, so that blocks beyond the journal's old end can never continue it. Journal the results,
//!    and only then advance the landed watermark, or the next recovery would trust a write that did not land.
//!
//! For example, with the landed watermark at record 200 and the commit watermark at 3.1040:
//!
//! ```text
//! record   write             data on the device       checksum after recovery   reported to replication as
//! 198      3.1040, block 5   not read                 new                       (committed)
//! 199      3.1041, block 6   not read                 new                       valid
//! 200      3.1042, block 7   matches the record       new                       valid
//! 201      3.1043, block 8   is in the log            new, with the data        valid
//! 202      3.1044, block 9   matches the old checksum old                       not landed
//! 203      3.1045, block 10  is damaged               new, so that reads fail   corrupt
//! ```
//!
//! A checkpoint would have to read and write a page for every recently written extent, so it runs later, while the
//! lane serves I/O. A bad copy of metadata costs nothing (S32). Even the loss of both does not prevent the lane from
//! opening, and `losses` determines what they may have described (S22). Neither does an unwritable block (S34). A
//! read-only lane skips step 3, and keeps in memory what step 2 would have put in place (S35).
//!
//! `docs/design/walkthroughs/crash-recovery.md` follows a crash through both the store and replication.

pub(crate) mod chain;
pub(super) mod error;
mod landed_writes;
mod load;
mod losses;
mod open;
mod replay;
mod rootless;
pub(crate) mod scan;
mod verify;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_io::World;

use self::error::OpenError;
use super::allocator::Allocator;
use super::base::LaneBase;
use super::checkpoint::Checkpointer;
use super::checksums::Checksums;
use super::damage::DamageTracker;
use super::device::LaneDevice;
use super::journal::{Journal, SpaceClass};
use super::journal_sync::JournalSync;
use super::layer_index::LayerIndex;
use super::metadata::LaneMetadata;
use super::slabs::{Owner, SlabMap};
use super::stranded::StrandedBlocks;
use super::tables::Tables;
use super::types::{LaneError, LaneLocation};
use crate::format::journal::RECORD_BYTES;
use crate::format::{Record, Root, Slab, Slot};

/// Records of the recovery result that are appended at once: at most 32 journal blocks.
const RECORDS_IN_FLIGHT: usize = 3500;

/// The steps of recovery that follow the replay of the journal.
struct Recovery<W: World> {
    device: Rc<LaneDevice<W>>,
    slabs: Arc<SlabMap>,
    journal: Rc<Journal<W>>,
    journal_sync: Rc<JournalSync<W>>,
    tables: Rc<RefCell<Tables>>,
    stranded: Rc<StrandedBlocks<W>>,
    checksums: Rc<Checksums<W>>,
    damage: Rc<DamageTracker<W>>,
    index: Rc<LayerIndex<W>>,
    allocator: Rc<Allocator<W>>,
    checkpointer: Rc<Checkpointer<W>>,
}

impl<W: World> Recovery<W> {
    fn new(base: &LaneBase<W>, metadata: &LaneMetadata<W>, checkpointer: &Rc<Checkpointer<W>>) -> Self {
        Self {
            device: Rc::clone(&base.device),
            slabs: Arc::clone(&base.slabs),
            journal: Rc::clone(&base.journal),
            journal_sync: Rc::clone(&base.journal_sync),
            tables: Rc::clone(&base.tables),
            stranded: Rc::clone(&base.stranded),
            checksums: Rc::clone(&metadata.checksums),
            damage: Rc::clone(&metadata.damage),
            index: Rc::clone(&metadata.index),
            allocator: Rc::clone(&metadata.allocator),
            checkpointer: Rc::clone(checkpointer),
        }
    }

    /// Writes checkpoints until both roots have the damage section and need none of the lost metadata. Otherwise the
    /// next recovery would find the same loss, and discard the repairs made in between (PROTOCOL S22).
    async fn replace_roots(&self) -> Result<(), OpenError> {
        while !self.journal.tail_in_current_incarnation() {
            let before = self.journal.tail();
            Box::pin(self.checkpointer.checkpoint()).await?;
            if self.journal.tail() == before {
                return Err(OpenError::JournalFull { lane: self.device.site.lane });
            }
        }
        for _ in Slot::BOTH {
            Box::pin(self.checkpointer.checkpoint()).await?;
        }
        Ok(())
    }

    /// Repeats the acquisition of each slab that the root does not list. The crash may have lost its record, and then
    /// nothing would back up its header (PROTOCOL S7).
    fn list_new_slabs(&self, root: &Root, result: &mut Vec<Record<'_>>) {
        let listed: BTreeSet<_> =
            root.slabs.iter().map(|entry| (entry.slab, entry.owner_generation)).collect();
        let tables = self.tables.borrow();
        let owned = tables.slabs.iter().map(|(slab, state)| (slab, state.generation));
        let new = owned.filter(|slab| !listed.contains(slab));
        result.extend(new.map(|(slab, generation)| Record::SlabAcquired { slab, generation }));
    }

    /// Rewrites lost headers of slabs that the lane owns according to its root or journal (PROTOCOL S7).
    async fn restore_headers(&self, lost_headers: Vec<(Slab, u64)>) -> Result<(), OpenError> {
        let mut restored = 0;
        for (slab, generation) in lost_headers {
            if self.tables.borrow().owns_slab(slab, generation) {
                let owner = Owner { lane: Some(self.device.site.lane), generation };
                self.allocator.write_owner(slab, owner).await?;
                restored += 1;
            }
        }
        if restored > 0 {
            let LaneLocation { device, lane, .. } = self.device.site;
            tracing::warn!(%device, lane, slabs = restored, "repaired corrupt slab headers");
        }
        Ok(())
    }

    /// Journals the result of recovery, then advances the landed watermark past the in-doubt records and that result in
    /// one step (PROTOCOL S1). Returns false if the journal has too little space.
    async fn journal_result(&self, result: &[Record<'_>]) -> Result<bool, LaneError> {
        // A checkpoint must not leave part of the result in the journal, so append all of it or nothing. Blocks are
        // more than half full, apart from the last two.
        let bytes: usize = result.iter().map(Record::encoded_bytes).sum();
        if !self.journal.has_space_for(SpaceClass::Ordinary, (2 * bytes / RECORD_BYTES) as u64 + 2) {
            return Ok(false);
        }
        for records in result.chunks(RECORDS_IN_FLIGHT) {
            for record in records {
                self.journal.append(record).done();
            }
            self.journal_sync.sync().await?;
        }
        self.journal.end_doubt();
        self.journal_sync.sync().await?;
        Ok(true)
    }

    /// Writes the first block of a new incarnation (PROTOCOL S5) and makes the result of recovery durable: in the
    /// journal or, if that is full, by checkpointing until the tail has passed the recovered blocks.
    async fn begin_incarnation(
        &self,
        result: &[Record<'_>],
        released: Vec<(Slab, u64)>,
    ) -> Result<(), OpenError> {
        self.journal_sync.sync().await?;
        let mut is_done = self.journal_result(result).await?;
        while !is_done {
            let before = self.journal.tail();
            Box::pin(self.checkpointer.checkpoint()).await?;
            // A nearly full journal needs several checkpoints to carry all uncommitted records forward. If none fit,
            // stop: space becomes available as records are committed.
            is_done = self.journal.tail_in_current_incarnation() || self.journal.tail() == before;
        }
        // Finish releases that were journaled but not yet written to the slab header (S7).
        for (slab, generation) in released {
            // If both headers were lost, replay also finds releases of slabs that have been acquired again since.
            if self.slabs.owner(slab).generation > generation {
                continue;
            }
            let owner = Owner { lane: None, generation: generation + 1 };
            self.allocator.write_owner(slab, owner).await?;
            self.slabs.release(slab, generation + 1);
        }
        Ok(())
    }
}
