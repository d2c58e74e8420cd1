//! The writes of a lane, and what happens when its device refuses one (PROTOCOL S34, S35).
//!
//! A write that still fails after its retries has one of two causes:
//!
//! - A few blocks are bad. The lane writes around them and continues.
//! - The device takes no more writes, because it is worn out or its thin backing is full. The lane stops, and the
//!   device is opened again with [`Access::ReadOnly`] for as long as it refuses that write.
//!
//! Taking the second for the first would give up one block after another. A block therefore counts as bad only if it
//! fails again after a *control write* elsewhere has succeeded, and only up to [`SPARE_BLOCKS`].

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use ashlar_io::{BLOCK_BYTES, Buffer, Bug, Data, Disk, DiskError, DiskErrorKind, World};

use super::copies::{BadCopy, CopyWriter};
use super::retry;
use super::types::DataOf;
use crate::format::SPARE_BLOCKS;
use crate::format::layout::COPIES;

/// Whether lanes may modify their device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Access {
    #[default]
    ReadWrite,
    /// The lanes keep the result of recovery in memory, and refuse to change any block. Watermarks advance and shards
    /// can be added, retired or deleted, but all that is undone when the lanes close (PROTOCOL S35).
    ReadOnly {
        /// Whether the device was flushed before the lanes were opened. Otherwise recovery may find changes that are
        /// only in its volatile cache.
        is_flushed: bool,
    },
}

/// The write or flush at which a device has stopped taking writes. The default is a flush.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RefusedWrite {
    /// Empty for a flush.
    blocks: Range<u64>,
}

impl RefusedWrite {
    /// Writes the blocks again with their present contents, and flushes the device. No lane may be writing to it.
    ///
    /// # Errors
    /// Fails if the device still refuses.
    pub async fn repeat<W: World>(&self, world: &W, disk: &W::Disk) -> Result<(), DiskError> {
        let written = self.rewrite(world, disk).await;
        // Even a device that takes no writes may have acknowledged ones in its cache.
        written.and(disk.flush().await)
    }

    async fn rewrite<W: World>(&self, world: &W, disk: &W::Disk) -> Result<(), DiskError> {
        let Range { start, end } = self.blocks;
        if start == end {
            return Ok(());
        }
        // Nothing depends on a block whose last write has failed, so an unreadable one can be zeroed.
        let (buffer, _) =
            retry::read_lossy(world, disk, start, world.spare_buffer((end - start) as usize)).await?;
        retry::write(world, disk, start, &buffer.freeze()).await
    }
}

/// What all lanes of a device know about its ability to take writes.
#[derive(Debug, Default)]
pub(super) struct Writability {
    pub(super) access: Access,
    refused: OnceLock<RefusedWrite>,
    /// Lets only one lane set `refused`, which could otherwise block.
    has_refused: AtomicBool,
    /// Set by each refusal that a reset of the drive could explain, which is any but a lack of space.
    may_be_reset: AtomicBool,
    on_reset: OnceLock<ResetListener>,
    /// Why the first of the lanes has stopped.
    stop_cause: OnceLock<String>,
    /// Lets only one lane set `stop_cause`, which could otherwise block.
    has_stopped: AtomicBool,
}

struct ResetListener(Box<dyn Fn() + Send + Sync>);

impl fmt::Debug for ResetListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResetListener")
    }
}

impl Writability {
    pub(super) fn new(access: Access) -> Self {
        Self { access, ..Self::default() }
    }

    pub(super) fn refused(&self) -> Option<RefusedWrite> {
        self.refused.get().cloned()
    }

    pub(super) fn is_only_full(&self) -> bool {
        self.refused.get().is_some() && !self.may_be_reset.load(Ordering::Relaxed)
    }

    pub(super) fn on_reset(&self, listener: impl Fn() + Send + Sync + 'static) {
        self.on_reset.get_or_init(|| ResetListener(Box::new(listener)));
    }

    /// Keeps only the first refusal, because it may be the cause of the others.
    pub(super) fn record_refusal(&self, blocks: Range<u64>, kind: DiskErrorKind) {
        if kind != DiskErrorKind::NoSpace
            && !self.may_be_reset.swap(true, Ordering::Relaxed)
            && let Some(ResetListener(listener)) = self.on_reset.get()
        {
            listener();
        }
        if !self.has_refused.swap(true, Ordering::Relaxed) {
            self.refused.get_or_init(|| RefusedWrite { blocks });
        }
    }
}

/// The outcome of a write to a device that takes writes.
#[must_use]
pub(super) enum Written {
    Complete,
    /// Some of the blocks are unwritable. The caller must do without them, or call [`Medium::give_up`].
    Incomplete(DiskError),
}

/// One lane's write access to its device.
pub(super) struct Medium<W: World> {
    pub(super) world: W,
    pub(super) disk: W::Disk,
    device: Arc<Writability>,
    /// The address of a block whose contents do not matter.
    scratch: u64,
    /// The addresses of the blocks that could not be written since the lane was opened, or whose data is in a spare.
    bad: RefCell<BTreeSet<u64>>,
}

fn addresses(first: u64, data: &[u8]) -> Range<u64> {
    first..first + (data.len() / BLOCK_BYTES) as u64
}

impl<W: World> Medium<W> {
    pub(super) fn new(world: W, disk: W::Disk, device: Arc<Writability>, scratch: u64) -> Rc<Self> {
        Rc::new(Self { world, disk, device, scratch, bad: RefCell::default() })
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.device.access != Access::ReadWrite
    }

    /// Returns whether the device may have writes in a volatile cache that this lane cannot flush.
    pub(super) fn is_unflushable(&self) -> bool {
        self.device.access == Access::ReadOnly { is_flushed: false } && self.disk.geometry().volatile_cache
    }

    /// Tells the other lanes of the device that this one has stopped.
    pub(super) fn record_stop(&self, cause: &str) {
        if !self.device.has_stopped.swap(true, Ordering::Relaxed) {
            self.device.stop_cause.get_or_init(|| cause.to_owned());
        }
    }

    /// Returns why a lane of the device has stopped, if any has.
    pub(super) fn stop_cause(&self) -> Option<&str> {
        self.device.stop_cause.get().map(String::as_str)
    }

    /// Returns the number of blocks that are known to be unwritable.
    pub(super) fn bad_blocks(&self) -> u64 {
        self.bad.borrow().len() as u64
    }

    /// Adds a block that an earlier run could not write.
    pub(super) fn add_bad_block(&self, address: u64) {
        self.bad.borrow_mut().insert(address);
    }

    /// Writes metadata, with retries. A read-only lane drops it.
    ///
    /// # Errors
    /// Fails if the device as a whole refuses writes.
    #[inline]
    #[expect(clippy::manual_async_fn, reason = "only an async block can force its poll to be inlined")]
    pub(super) fn write(
        &self,
        address: u64,
        data: &DataOf<W>,
    ) -> impl Future<Output = Result<Written, DiskError>> {
        #[inline(always)]
        async move {
            if self.is_read_only() {
                return Ok(Written::Complete);
            }
            match self.disk.write(address, data.clone()).await {
                Ok(()) => Ok(Written::Complete),
                Err(error) => Box::pin(self.retry(address, data, error)).await,
            }
        }
    }

    async fn retry(&self, address: u64, data: &DataOf<W>, error: DiskError) -> Result<Written, DiskError> {
        let control = async || self.rewrite_scratch().await;
        let unwritable = self.write_around(address, data, error.clone(), control).await?;
        Ok(if unwritable.is_empty() { Written::Complete } else { Written::Incomplete(error) })
    }

    /// Makes the node open the device read-only, because the lane cannot continue without these blocks.
    pub(super) fn give_up(&self, blocks: Range<u64>, kind: DiskErrorKind) {
        self.device.record_refusal(blocks, kind);
    }

    /// Like [`Medium::write`], for both copies of metadata. Returns the copy that has failed, if the other is left.
    pub(super) async fn write_copies(
        &self,
        writer: &CopyWriter,
        copies: [u64; COPIES],
        data: &DataOf<W>,
    ) -> Result<Option<BadCopy>, DiskError> {
        let write = async |address| match self.write(address, data).await? {
            Written::Complete => Ok(()),
            Written::Incomplete(error) => Err(error),
        };
        writer
            .write(copies, write)
            .await
            .inspect_err(|error| self.give_up(addresses(error.block, data), error.kind))
    }

    /// Continues a write whose first attempt has failed with `error`. Returns the addresses of the blocks that are
    /// unwritable; all others have been written. `control` must succeed only if the device takes writes.
    ///
    /// # Errors
    /// Fails if the device as a whole refuses writes.
    pub(super) async fn write_around(
        &self,
        address: u64,
        data: &DataOf<W>,
        error: DiskError,
        control: impl AsyncFnOnce() -> Result<(), DiskError>,
    ) -> Result<Vec<u64>, DiskError> {
        let isolated = self.isolate(address, data, error, control).await;
        isolated.inspect_err(|error| self.device.record_refusal(addresses(address, data), error.kind))
    }

    async fn isolate(
        &self,
        first: u64,
        data: &DataOf<W>,
        mut error: DiskError,
        control: impl AsyncFnOnce() -> Result<(), DiskError>,
    ) -> Result<Vec<u64>, DiskError> {
        let all = addresses(first, data);
        // A known bad block explains the error, so the write need not wait for retries.
        if self.bad.borrow().range(all.clone()).next().is_none() {
            match retry::retry_write(&self.world, &self.disk, first, data, error).await {
                Ok(()) => return Ok(Vec::new()),
                Err(last) => error = last,
            }
        }
        if error.kind == DiskErrorKind::NoSpace || self.world.bug(Bug::FailDeviceOnUnwritableBlock) {
            return Err(error);
        }
        let mut failed = self.write_singly(first, data, all.collect()).await;
        let is_known = failed.iter().all(|address| self.bad.borrow().contains(address));
        if is_known {
            return Ok(failed);
        }
        if !self.world.bug(Bug::SkipControlWrite) {
            if let Err(DiskError { block, kind, .. }) = control().await {
                // `data` may also cover a bad block, so only this write can tell when the device has recovered.
                self.device.record_refusal(block..block + 1, kind);
                return Err(error);
            }
            failed = self.write_singly(first, data, failed).await;
        }
        let mut bad = self.bad.borrow_mut();
        let new = Vec::from_iter(failed.iter().copied().filter(|address| !bad.contains(address)));
        if bad.len() + new.len() > SPARE_BLOCKS {
            return Err(error);
        }
        if !new.is_empty() {
            tracing::error!(%error, blocks = ?new, "device has unwritable blocks; replace it");
        }
        bad.extend(new);
        Ok(failed)
    }

    /// Writes some blocks of `data`, which belongs at `first`, each by itself. Returns those that have failed.
    async fn write_singly(&self, first: u64, data: &DataOf<W>, addresses: Vec<u64>) -> Vec<u64> {
        let write = async |address: u64| {
            let offset = (address - first) as usize * BLOCK_BYTES;
            self.disk.write(address, data.slice(offset..offset + BLOCK_BYTES)).await
        };
        retry::find_bad_blocks(&self.disk, addresses, write).await
    }

    /// Performs a control write for a caller that has no block to spare.
    pub(super) async fn rewrite_scratch(&self) -> Result<(), DiskError> {
        self.rewrite(self.scratch).await
    }

    /// Performs a control write, which leaves the block as it is. Nothing else may be writing to it.
    pub(super) async fn rewrite(&self, address: u64) -> Result<(), DiskError> {
        let (read, buffer) = retry::read(&self.world, &self.disk, address, self.world.spare_buffer(1)).await;
        read?;
        retry::write_alone::<W>(&self.disk, address, &buffer.freeze()).await
    }
}
