//! Double-write buffer for devices that may tear blocks on power failure (PROTOCOL S9).
//!
//! A torn block destroys previously acknowledged data, so each write first goes to a staging area, with a journal
//! record of its address. It is written in place only when both are durable. Recovery repairs torn blocks from the
//! staged copy.
//!
//! Staging extents are marked free on disk but reserved in memory, and recovery reads them before anything is
//! allocated. They are filled round-robin; one is reused when all writes staged in it are durably marked as landed.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;

use ashlar_io::sync::FifoMutex;
use ashlar_io::{Bug, Disk, World};

use super::journal::Ticket;
use super::tables::ExtentState;
use super::types::{Change, DataOf, LaneError};
use super::{Inner, retry};
use crate::format::{PhysicalExtent, Record};
use crate::ids::{Blocks, EXTENT_BLOCKS};

/// Staging extents per lane: one being filled, one draining and one spare.
pub const STAGING_EXTENTS: usize = 3;

/// Poll interval while waiting for a staging extent to become reusable.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The staging extents of a lane.
#[derive(Default)]
pub(super) struct Staging {
    /// The front extent is being filled.
    extents: RefCell<VecDeque<StagingExtent>>,
    /// Whether the extents are set aside and, on a sparse device, preallocated.
    pub(super) is_reserved: Cell<bool>,
    mutex: FifoMutex,
}

struct StagingExtent {
    extent: PhysicalExtent,
    /// Blocks used.
    used: u32,
    /// Record number of the newest write staged here.
    newest: u64,
}

impl Staging {
    /// Allocates `count` staging blocks, or returns `None` if there is no space. An extent is reusable when all its
    /// records are below `landed`.
    fn allocate(&self, count: u32, landed: u64) -> Option<(PhysicalExtent, u32)> {
        let mut extents = self.extents.borrow_mut();
        if extents.front()?.used + count > EXTENT_BLOCKS {
            if extents.get(1)?.newest >= landed {
                return None;
            }
            extents.rotate_left(1);
            extents.front_mut()?.used = 0;
        }
        let first = extents.front_mut()?;
        let offset = first.used;
        first.used += count;
        assert!(first.used <= EXTENT_BLOCKS, "a staged copy lies within its extent");
        Some((first.extent, offset))
    }

    /// Fails unless there is one extent to fill and one to drain.
    fn check_space(&self, change: Change) -> Result<(), LaneError> {
        if self.extents.borrow().len() < 2 {
            return Err(LaneError::NoSpace { extent: change.extent, is_temporary: false });
        }
        Ok(())
    }

    /// Associates the latest allocation with `record`.
    fn set_newest_record(&self, record: u64) {
        let mut extents = self.extents.borrow_mut();
        let first = extents.front_mut().expect("staging space has been allocated");
        assert!(first.newest < record, "an extent is reused only after its newest write has landed");
        first.newest = record;
    }
}

impl<W: World> Inner<W> {
    /// Reserves staging extents at open, before data can fill the device. Reserves fewer if space is short. If the
    /// backing storage is full, each write retries this first, because a failed staging write would stop the lane.
    pub(super) async fn reserve_staging_extents(&self) -> Result<(), LaneError> {
        let _guard = self.staging.mutex.lock().await;
        if self.staging.is_reserved.get() {
            return Ok(());
        }
        while self.staging.extents.borrow().len() < STAGING_EXTENTS {
            let reserved = self.tables.borrow_mut().reserve_for_staging();
            match reserved {
                Some(extent) => {
                    let staging_extent = StagingExtent { extent, used: 0, newest: 0 };
                    self.staging.extents.borrow_mut().push_back(staging_extent);
                }
                None if self.slabs.unowned() > 0 => {
                    self.claim_slab().await?;
                }
                None => break,
            }
        }
        let extents: Vec<PhysicalExtent> =
            self.staging.extents.borrow().iter().map(|staging| staging.extent).collect();
        for extent in extents {
            let first = self.site.layout.extent_block(extent, 0);
            self.disk.reserve(first..first + u64::from(EXTENT_BLOCKS)).await?;
        }
        self.staging.is_reserved.set(true);
        Ok(())
    }

    /// Fails if a write would fail for lack of staging space.
    pub(super) async fn check_staging(&self, change: Change) -> Result<(), LaneError> {
        if !self.stage_writes {
            return Ok(());
        }
        if !self.staging.is_reserved.get() {
            self.reserve_staging_extents().await?;
        }
        self.staging.check_space(change)
    }

    /// Waits for `count` staging blocks and returns their device address.
    async fn allocate_staging(&self, change: Change, count: u32) -> Result<u64, LaneError> {
        let _guard = self.staging.mutex.lock().await;
        loop {
            self.journal.check()?;
            self.staging.check_space(change)?;
            if let Some((extent, block)) = self.staging.allocate(count, self.journal.landed_durable()) {
                let state = self.tables.borrow().info(extent).state;
                assert_eq!(state, ExtentState::Staging, "a staged copy overwrites no data");
                return Ok(self.site.layout.extent_block(extent, block));
            }
            // Advance the durable landed watermark to free a staging extent.
            self.flush().await?;
            self.journal.mark_idle();
            self.world.sleep(POLL_INTERVAL).await;
        }
    }

    /// Allocates staging space for the next write and journals its address.
    pub(super) async fn begin_staging(
        &self,
        change: Change,
        extent: PhysicalExtent,
        blocks: Blocks,
    ) -> Result<StagedWrite, LaneError> {
        let address = self.allocate_staging(change, blocks.count()).await?;
        let record = self.journal.append(&Record::Staged { extent, blocks, address });
        Ok(StagedWrite { address, record })
    }

    /// Writes the staged copy. The in-place write may start once the copy and the write record are flushed.
    pub(super) async fn copy(
        &self,
        copy: &StagedWrite,
        data: &DataOf<W>,
        write: &Ticket,
    ) -> Result<(), LaneError> {
        debug_assert!(copy.record.record < write.record, "the address of a copy precedes its write record");
        self.staging.set_newest_record(write.record);
        if self.world.bug(Bug::SkipStaging) {
            return Ok(());
        }
        let copied = retry::write(&self.world, &self.disk, copy.address, data).await;
        Ok(copied.inspect_err(|error| self.journal.stop(&error.to_string()))?)
    }
}

/// Address and journal record of a staged copy. The record must stay in the journal as long as the write record.
pub(super) struct StagedWrite {
    address: u64,
    pub(super) record: Ticket,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn staging(extents: u32) -> Staging {
        let staging = Staging::default();
        let staging_extent = |extent| StagingExtent { extent: PhysicalExtent(extent), used: 0, newest: 0 };
        staging.extents.borrow_mut().extend((0..extents).map(staging_extent));
        staging
    }

    #[test]
    fn extent_is_reused_once_its_writes_have_landed() {
        let staging = staging(2);
        assert_eq!(staging.allocate(1000, 1), Some((PhysicalExtent(0), 0)));
        staging.set_newest_record(7);
        assert_eq!(staging.allocate(24, 1), Some((PhysicalExtent(0), 1000)));
        staging.set_newest_record(8);
        assert_eq!(staging.allocate(1, 1), Some((PhysicalExtent(1), 0)));
        staging.set_newest_record(9);
        assert_eq!(staging.allocate(1024, 8), None);
        assert_eq!(staging.allocate(1024, 9), Some((PhysicalExtent(0), 0)));
    }
}
