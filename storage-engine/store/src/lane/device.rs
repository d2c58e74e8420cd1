//! The part of a device that one lane uses: its disk and location, probes and metadata I/O.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Buffer, Bug, Disk, DiskError, Tearing, World};

use super::copies::{BadCopy, CopyWriter};
use super::journal::Journal;
use super::medium::Medium;
use super::retry;
use super::types::{LaneConfig, LaneError, LaneLocation};
use crate::format::layout::COPIES;
use crate::format::{BadBlock, Slot};

/// Delay before the second probe read. Well below host I/O timeouts.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How much a lane needs its write log (PROTOCOL S2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogNeed {
    /// The device writes blocks atomically, so the log only saves time.
    Optional,
    /// The device can tear a block, but was formatted as atomic, and all its space may have been provisioned. Every
    /// overwrite is logged as long as that leaves room.
    WhileRoom,
    /// The device was formatted with space for the log, and takes no overwrite without it.
    Always,
}

/// The disk of a lane and the lane's place on it. The public fields never change.
pub(super) struct LaneDevice<W: World> {
    pub(super) world: W,
    pub(super) disk: W::Disk,
    pub(super) medium: Rc<Medium<W>>,
    /// Has the largest layout of the device. The slab map says which of its slabs exist.
    pub(super) site: LaneLocation,
    pub(super) log_need: LogNeed,
    /// Whether a write cannot start without the write log. A read-only lane never has one.
    pub(super) requires_log: bool,
    journal: Rc<Journal<W>>,
    metadata_ios: Cell<u64>,
    bad_copies: Cell<u64>,
}

impl<W: World> LaneDevice<W> {
    /// `journal` is stopped when the device turns out to have failed.
    pub(super) fn new(
        world: W,
        disk: W::Disk,
        site: LaneLocation,
        config: LaneConfig,
        journal: Rc<Journal<W>>,
    ) -> Rc<Self> {
        let log_need = match disk.geometry().tearing {
            _ if config.non_atomic_writes => LogNeed::Always,
            Tearing::Torn if !world.bug(Bug::TrustFormattedAtomicity) => LogNeed::WhileRoom,
            _ => LogNeed::Optional,
        };
        let medium = Rc::clone(&journal.medium);
        let requires_log = log_need == LogNeed::Always || medium.is_read_only();
        Rc::new(Self {
            world,
            disk,
            medium,
            site,
            log_need,
            requires_log,
            journal,
            metadata_ios: Cell::new(0),
            bad_copies: Cell::new(0),
        })
    }

    /// Returns whether a power failure can tear a block, so that only a logged overwrite is safe.
    #[inline]
    pub(super) fn tears_blocks(&self) -> bool {
        self.log_need != LogNeed::Optional
    }

    /// Fails if the lane is read-only.
    pub(super) fn check_writable(&self) -> Result<(), LaneError> {
        if self.medium.is_read_only() { Err(LaneError::ReadOnly) } else { Ok(()) }
    }

    /// Returns the number of reads and writes of metadata since the lane was opened.
    pub(super) fn metadata_ios(&self) -> u64 {
        self.metadata_ios.get()
    }

    /// Counts a read of metadata. Writes are counted automatically.
    pub(super) fn count_metadata_io(&self) {
        self.metadata_ios.update(|count| count + 1);
    }

    /// Returns the number of bad copies of metadata that the lane has found since it was opened.
    pub(super) fn bad_copies(&self) -> u64 {
        self.bad_copies.get()
    }

    /// Counts and logs a bad copy of metadata (PROTOCOL S33).
    pub(super) fn report(&self, bad: BadCopy) {
        self.bad_copies.update(|count| count + 1);
        let LaneLocation { device, lane, .. } = self.site;
        tracing::warn!(%device, lane, block = bad.address, error = %bad.cause, "found a corrupt copy of metadata");
    }

    /// Checks that the device responds by reading a root. Falls back to its other copies after a delay, so that bad
    /// sectors or a transient error are not mistaken for a dead device. A lane cannot open without any of them.
    pub(super) async fn probe(&self) -> Result<(), DiskError> {
        let LaneLocation { layout, lane, .. } = &self.site;
        let [[first, third], [second, fourth]] =
            Slot::BOTH.map(|slot| layout.copies(layout.root(*lane, slot).first));
        let (mut read, mut buffer) = self.disk.read(first, self.world.spare_buffer(1)).await;
        if read.is_err() {
            self.world.sleep(PROBE_RETRY_DELAY).await;
        }
        for address in [second, third, fourth] {
            if read.is_err() {
                (read, buffer) = self.disk.read(address, buffer).await;
            }
        }
        read
    }

    /// Classifies a read error by probing the device, and stops the lane if the whole device has failed.
    pub(super) async fn read_failed(&self, error: DiskError) -> LaneError {
        match self.probe().await {
            Ok(()) => LaneError::Disk(error),
            Err(_) => {
                self.journal.stop(&error.to_string());
                LaneError::Stopped(error.to_string())
            }
        }
    }

    /// Reads one copy of metadata with retries. The outer error means that the device has failed, and stops the lane.
    pub(super) async fn read_metadata(
        &self,
        address: u64,
        blocks: usize,
    ) -> Result<Result<W::Buffer, BadBlock>, LaneError> {
        match retry::read(&self.world, &self.disk, address, self.world.spare_buffer(blocks)).await {
            (Ok(()), buffer) => Ok(Ok(buffer)),
            (Err(error), _) => match self.read_failed(error).await {
                LaneError::Disk(_) => Ok(Err(BadBlock::Unreadable)),
                stopped => Err(stopped),
            },
        }
    }

    /// Writes both copies of a structure that fits in one buffer. An error does not stop the lane.
    pub(super) async fn write_metadata(&self, address: u64, buffer: W::Buffer) -> Result<(), LaneError> {
        self.write_copies(&CopyWriter::default(), self.site.layout.copies(address), buffer).await
    }

    /// Writes one part of the structure for which `writer` was created, and reports a copy that cannot be written.
    pub(super) async fn write_copies(
        &self,
        writer: &CopyWriter,
        mut addresses: [u64; COPIES],
        buffer: W::Buffer,
    ) -> Result<(), LaneError> {
        if self.world.bug(Bug::WriteOneMetadataCopy) {
            addresses[1] = addresses[0];
        }
        self.metadata_ios.update(|count| count + COPIES as u64);
        if let Some(bad) = self.medium.write_copies(writer, addresses, &buffer.freeze()).await? {
            self.report(bad);
        }
        Ok(())
    }
}
