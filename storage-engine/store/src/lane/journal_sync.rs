//! Waits until the journal's watermarks are durable, so that recovery no longer treats earlier writes as in doubt
//! (PROTOCOL S1). A logged write lands only with its write-back, so this drives both the journal and the write log.

use std::rc::Rc;

use ashlar_io::World;

use super::device::LaneDevice;
use super::journal::{Journal, SpaceClass};
use super::log::WriteLog;
use super::tasks::POLL_INTERVAL;
use super::types::LaneError;

/// Makes the watermarks of a lane durable.
pub(super) struct JournalSync<W: World> {
    device: Rc<LaneDevice<W>>,
    journal: Rc<Journal<W>>,
    log: Rc<WriteLog<W>>,
}

impl<W: World> JournalSync<W> {
    pub(super) fn new(device: Rc<LaneDevice<W>>, journal: Rc<Journal<W>>, log: Rc<WriteLog<W>>) -> Rc<Self> {
        Rc::new(Self { device, journal, log })
    }

    /// Waits until the durable landed watermark covers all records below `end`.
    pub(super) async fn wait_landed(&self, end: u64) -> Result<(), LaneError> {
        debug_assert!(end <= self.journal.next_record(), "only appended records can land");
        while self.journal.landed_durable() < end {
            self.journal.wait_for_recovery_result().await?;
            self.log.drain().await?;
            self.device.world.sleep(POLL_INTERVAL).await;
            self.journal.wait_for_space(SpaceClass::Ordinary).await?;
            // An unfinished write also pins the tail, so a block for each attempt would fill the journal (S4).
            if self.journal.completed() >= end {
                self.sync().await?;
            }
        }
        Ok(())
    }

    /// Implements [`crate::lane::Lane::settle`].
    pub(super) async fn settle(&self) -> Result<(), LaneError> {
        self.journal.wait_for_recovery_result().await?;
        self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        self.log.drain().await?;
        self.log.flush().await?;
        let end = self.journal.barrier().record;
        self.sync().await?;
        self.wait_landed(end).await
    }

    /// Writes a journal block with the current watermarks, and makes it and all earlier blocks durable.
    pub(super) async fn sync(&self) -> Result<(), LaneError> {
        self.journal.wait_durable(&self.journal.barrier()).await?;
        self.log.flush().await
    }
}
