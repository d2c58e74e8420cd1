//! Decides which version an in-doubt block has (PROTOCOL S1, S2). Recovery and the offline check share this.

use ashlar_io::{Bug, World};
use smallvec::SmallVec;

use crate::checksum::Checksum;
use crate::format::ChangeSubject;
use crate::format::shard::Origin;
use crate::ids::Version;

/// A version that an in-doubt record gives to a block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    pub(crate) subject: ChangeSubject,
    pub(crate) checksum: Checksum,
    /// Device address of the block's copy in the write log.
    pub(crate) log_address: Option<u64>,
}

impl Candidate {
    /// Returns `None` for a resync copy or repair, which has no version of its own and is never committed.
    fn own_version(&self) -> Option<Version> {
        (self.subject.origin == Origin::Shard).then_some(self.subject.version)
    }

    /// Returns whether the data with the checksum `actual` is that of this record. A write that withholds a block has a
    /// checksum that deliberately differs from its data (PROTOCOL R27).
    fn matches(&self, actual: Checksum) -> bool {
        self.checksum == actual || self.checksum == actual.withheld()
    }
}

/// Reads what a device has of one block.
pub(crate) trait BlockSource {
    /// A failure of the whole device.
    type Error;

    /// Reads the block at a device address. A bad sector is no error.
    async fn read(&mut self, address: u64) -> Result<(), Self::Error>;

    /// Hashes the block that was read last. Returns `None` for a bad sector.
    fn actual_checksum(&self) -> Option<Checksum>;

    /// Returns the block's checksum without its in-doubt records.
    async fn landed_checksum(&self) -> Result<Checksum, Self::Error>;
}

/// The outcome for an in-doubt block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Resolution {
    pub(crate) checksum: Checksum,
    /// Whether the data matches `checksum`, so that the block can be read.
    pub(crate) is_intact: bool,
    /// Whether the data is not in place, but is the copy that was read last.
    pub(crate) is_logged: bool,
}

/// The versions that an in-doubt block may have.
#[derive(Debug, Default)]
pub(crate) struct Chain {
    /// Oldest first.
    candidates: SmallVec<Candidate, 2>,
    /// Whether the oldest candidate is committed. It was then durable, so nothing older is acceptable (PROTOCOL S1).
    starts_committed: bool,
}

impl Chain {
    /// Adds the newest version so far. `committed` is the commit watermark of its shard, if that still exists.
    pub(crate) fn push(&mut self, candidate: Candidate, committed: Option<Version>) {
        if let Some(version) = candidate.own_version()
            && let Some(committed) = committed
            && version <= committed
        {
            self.candidates.clear();
            self.starts_committed = true;
        }
        self.candidates.push(candidate);
    }

    /// Finds the newest version that the device has of the block at `address`, there or in the write log.
    pub(crate) async fn resolve<S: BlockSource>(
        &self,
        world: &impl World,
        source: &mut S,
        address: u64,
    ) -> Result<Resolution, S::Error> {
        source.read(address).await?;
        let in_place = source.actual_checksum();
        let mut newer = 0..self.candidates.len();
        if world.bug(Bug::CheckNewestRecordOnly) {
            newer.start = newer.end.saturating_sub(1);
        }

        // The version in place. Most writes have landed, and then the checksum page is not needed.
        let mut resolution = None;
        let mut floor = None;
        if let Some(actual) = in_place
            && let Some(position) = newer.clone().rfind(|position| self.candidates[*position].matches(actual))
        {
            resolution = Some(self.found(position, actual));
            newer.start = position + 1;
        } else if !self.starts_committed {
            let checksum = source.landed_checksum().await?;
            floor = Some(checksum);
            // A block without data reads as zeroes, whatever is in its place.
            let has_landed_version =
                in_place.is_some_and(|actual| !checksum.has_data() || actual == checksum);
            if has_landed_version {
                resolution = Some(Resolution { checksum, is_intact: true, is_logged: false });
            }
        }

        // A newer version in the log.
        for position in newer.rev() {
            let candidate = &self.candidates[position];
            let Some(log_address) = candidate.log_address else {
                if resolution.is_none() {
                    // All older copies were durably in place before this write, so the block is damaged. That may have
                    // destroyed this write, which an older copy would then undo.
                    break;
                }
                continue;
            };
            source.read(log_address).await?;
            match source.actual_checksum() {
                Some(actual) if candidate.matches(actual) => {
                    return Ok(Resolution { is_logged: true, ..self.found(position, actual) });
                }
                // The write may have been flushed, so the older version must not take its place.
                None => return Ok(self.damaged(floor)),
                Some(_) => {}
            }
        }
        Ok(resolution.unwrap_or_else(|| self.damaged(floor)))
    }

    /// Orders the outcomes for the block's place and for its spares, from worst to best (PROTOCOL S34).
    pub(crate) fn rank(&self, resolution: Resolution) -> impl Ord + use<> {
        let position =
            self.candidates.iter().rposition(|candidate| candidate.checksum == resolution.checksum);
        (resolution.is_intact, position, !resolution.is_logged)
    }

    /// Returns the outcome if the block has the data of the candidate at `position`, whose checksum is `actual`.
    fn found(&self, position: usize, actual: Checksum) -> Resolution {
        let checksum = self.candidates[position].checksum;
        Resolution { checksum, is_intact: actual == checksum, is_logged: false }
    }

    /// Returns the outcome if no acceptable version was found. The block keeps the newest checksum, by which another
    /// replica's data can be recognized.
    fn damaged(&self, floor: Option<Checksum>) -> Resolution {
        let newest = self.candidates.last().map(|candidate| candidate.checksum).or(floor);
        let newest = newest.expect("a committed chain has a candidate");
        let checksum = if floor == Some(Checksum::LOST) { Checksum::LOST } else { newest };
        Resolution { checksum, is_intact: false, is_logged: false }
    }
}
