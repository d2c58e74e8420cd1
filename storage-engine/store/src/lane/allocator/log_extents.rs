//! Finds extents for the write log, and gives them back when data needs the space (PROTOCOL S2).
//!
//! The extents are free on disk and reserved only in memory. That is safe because recovery has read the copies, and
//! made their data durable in place, before anything is allocated.
//!
//! A device that tears blocks cannot overwrite without a log, so it takes the extents when it opens and keeps them. On
//! any other device the log only saves time. It is taken at the first overwrite, and counts as free space.

use std::rc::Rc;

use ashlar_io::{Disk, World};

use super::Allocator;
use crate::ids::EXTENT_BLOCKS;
use crate::lane::types::{Change, LaneError};

/// Extents of a lane's write log: room for the blocks that wait for write-back, and as many that wait for the flush
/// after it.
pub const LOG_EXTENTS: usize = 2;

impl<W: World> Allocator<W> {
    /// Starts to acquire extents in the background, unless that was tried recently.
    pub(in crate::lane) fn request_log(self: &Rc<Self>) {
        if self.log_extents.has_tried.replace(true) || self.tasks.is_closing() {
            return;
        }
        let allocator = Rc::clone(self);
        self.tasks.spawn(async move {
            if let Err(error) = allocator.acquire_log().await {
                tracing::debug!(%error, "failed to acquire extents for the write log");
            }
        });
    }

    /// Gives the log its extents, or as many as are free. Does not wait for another lane to release a slab.
    async fn acquire_log(&self) -> Result<(), LaneError> {
        let _guard = self.log_extents.mutex.lock().await;
        if self.log.has_extents() {
            return Ok(());
        }
        let mut extents = Vec::new();
        let mut result = Ok(());
        while extents.len() < LOG_EXTENTS && result.is_ok() {
            let reserved = self.tables.borrow_mut().reserve_for_log();
            let Some(extent) = reserved else {
                if self.slabs.unowned() == 0 || self.slabs.has_other_waiters(self.device.site.lane) {
                    break;
                }
                result = self.try_claim_slab().await.map(drop);
                continue;
            };
            // A sparse device must not run out of space in the middle of a write.
            let first = self.device.site.layout.extent_block(extent, 0);
            match self.device.disk.reserve(first..first + u64::from(EXTENT_BLOCKS)).await {
                Ok(()) => extents.push(extent),
                Err(full) => {
                    self.tables.borrow_mut().release_from_log(extent);
                    result = Err(full.into());
                }
            }
        }
        let is_usable = !extents.is_empty();
        self.log.open(extents);
        if is_usable { self.journal.check() } else { result }
    }

    /// Returns the log's extents to the free space, unless the device needs the log. Returns whether it had any.
    pub(super) async fn release_log(&self) -> Result<bool, LaneError> {
        if self.device.tears_blocks {
            return Ok(false);
        }
        let _guard = self.log_extents.mutex.lock().await;
        if !self.log.has_extents() {
            return Ok(false);
        }
        for extent in self.log.close().await? {
            self.tables.borrow_mut().release_from_log(extent);
        }
        self.log_extents.has_tried.set(true);
        Ok(true)
    }

    /// Returns whether the device needs a log and has none, because it was full when the lane opened. Also true
    /// for a read-only lane, so that writes need no other check before they reach [`Self::require_log`].
    #[inline]
    pub(in crate::lane) fn lacks_log(&self) -> bool {
        self.device.requires_log && !self.log.has_extents()
    }

    /// Fails if `change` cannot be written because the lane is read-only, or has no space for a log that it needs.
    pub(in crate::lane) async fn require_log(&self, change: Change) -> Result<(), LaneError> {
        self.device.check_writable()?;
        if self.lacks_log() {
            self.acquire_log().await?;
        }
        if self.lacks_log() {
            return Err(LaneError::NoSpace { extent: change.extent, is_temporary: false });
        }
        Ok(())
    }

    /// Allows another acquisition in the background.
    pub(in crate::lane) fn allow_log_request(&self) {
        self.log_extents.has_tried.set(false);
    }

    /// Acquires the write log if the device needs it, before data can fill the device. A full device still opens,
    /// because reads and frees need none.
    pub(in crate::lane) async fn prepare_log(&self) -> Result<(), LaneError> {
        if !self.device.tears_blocks {
            return Ok(());
        }
        match self.acquire_log().await {
            Err(LaneError::Full(_)) => Ok(()),
            result => result,
        }
    }
}
