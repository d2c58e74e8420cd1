//! Finds extents for the write log, and gives them back when data needs the space (PROTOCOL S2).
//!
//! The extents are free on disk and reserved only in memory. That is safe because recovery has read the copies, and
//! made their data durable in place, before anything is allocated.
//!
//! | [`LogNeed`] | takes the extents | gives them back |
//! |---|---|---|
//! | `Optional` | at the first overwrite | whenever space is short, so they count as free |
//! | `WhileRoom` | when it opens, or as soon as any are free | only if a reserved volume has nowhere else to go |
//! | `Always` | the same | never |

use std::rc::Rc;

use ashlar_io::{Disk, World};

use super::Allocator;
use crate::ids::EXTENT_BLOCKS;
use crate::lane::device::LogNeed;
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
        if self.log.has_extents() || self.slabs.has_shortage() {
            return Ok(());
        }
        let mut extents = Vec::new();
        let mut result = Ok(());
        while extents.len() < LOG_EXTENTS && result.is_ok() {
            let reserved = self.tables.borrow_mut().reserve_for_log();
            let Some(extent) = reserved else {
                let yields =
                    !self.device.tears_blocks() && self.slabs.has_other_waiters(self.device.site.lane);
                if self.slabs.unowned() == 0 || yields {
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
        let is_needed = match self.device.log_need {
            LogNeed::Optional => false,
            // An empty lane makes way for the logs of the others.
            LogNeed::WhileRoom => !self.slabs.has_shortage() && self.has_data(),
            LogNeed::Always => true,
        };
        if is_needed {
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
        if self.device.log_need == LogNeed::WhileRoom && !self.has_data() {
            self.prepare_log().await?;
        }
        if self.lacks_log() {
            return Err(LaneError::NoSpace { extent: change.extent, is_temporary: false });
        }
        Ok(())
    }

    fn has_data(&self) -> bool {
        self.occupancy().extents > 0
    }

    /// Returns whether the lane has data that an overwrite could tear, and no log.
    pub(in crate::lane) fn is_unlogged(&self) -> bool {
        self.device.tears_blocks()
            && !self.log.has_extents()
            && !self.device.medium.is_read_only()
            && self.has_data()
    }

    /// Allows another acquisition in the background. A lane that needs its log starts one, and asks for a slab.
    pub(in crate::lane) fn retry_log(self: &Rc<Self>) {
        self.log_extents.has_tried.set(false);
        let is_unlogged = self.is_unlogged();
        self.slabs.set_unlogged(self.device.site.lane, is_unlogged);
        if is_unlogged {
            self.request_log();
        }
    }

    /// Acquires the write log if the device needs it, before data can fill the device. A full device still opens,
    /// because reads and frees need none.
    pub(in crate::lane) async fn prepare_log(&self) -> Result<(), LaneError> {
        if !self.device.tears_blocks() {
            return Ok(());
        }
        match self.acquire_log().await {
            Err(LaneError::Full(_)) => Ok(()),
            result => result,
        }
    }
}
