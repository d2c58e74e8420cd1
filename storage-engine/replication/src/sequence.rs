//! Version assignment and the completion watermark of a shard.

use std::collections::VecDeque;

use ashlar_io::PrimaryEpoch;
use ashlar_store::Version;

/// Assigns consecutive versions and tracks their completion.
#[derive(Debug)]
pub(crate) struct Sequence {
    epoch: PrimaryEpoch,
    assigned: u64,
    complete: u64,
    /// Completion flags of the sequence numbers above `complete`, in order.
    done: VecDeque<bool>,
}

impl Sequence {
    /// Continues after `last`, the highest sequence number that any replica has seen. Sequences never restart (PROTOCOL
    /// R15).
    pub(crate) fn new(epoch: PrimaryEpoch, last: u64) -> Self {
        Self { epoch, assigned: last, complete: last, done: VecDeque::new() }
    }

    /// Assigns the next version.
    #[inline]
    pub(crate) fn assign(&mut self) -> Version {
        self.assigned += 1;
        self.done.push_back(false);
        debug_assert_eq!(
            self.done.len() as u64,
            self.assigned - self.complete,
            "each open version has a flag"
        );
        self.newest()
    }

    /// Returns the most recently assigned version, which repair and resync writes reuse (PROTOCOL S3).
    pub(crate) fn newest(&self) -> Version {
        Version { epoch: self.epoch, sequence: self.assigned }
    }

    /// Returns the version up to which all updates are complete. Initially this covers all earlier epochs.
    pub(crate) fn complete(&self) -> Version {
        Version { epoch: self.epoch, sequence: self.complete }
    }

    /// Marks `version` complete and returns the new watermark if it advanced. The watermark never passes an incomplete
    /// update.
    #[inline]
    pub(crate) fn finish(&mut self, version: Version) -> Option<Version> {
        assert_eq!(version.epoch, self.epoch, "a primary finishes only its own updates");
        assert!(version.sequence <= self.assigned, "a version is assigned before it is finished");
        let index = version.sequence.checked_sub(self.complete + 1)?;
        self.done[index as usize] = true;
        let before = self.complete;
        while self.done.front() == Some(&true) {
            self.done.pop_front();
            self.complete += 1;
        }
        (self.complete > before).then(|| self.complete())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watermark_never_passes_incomplete_version() {
        let mut sequence = Sequence::new(PrimaryEpoch(3), 10);
        let first = sequence.assign();
        let second = sequence.assign();
        assert_eq!(first, Version { epoch: PrimaryEpoch(3), sequence: 11 });
        assert_eq!(second.sequence, 12);
        assert_eq!(sequence.finish(second), None);
        assert_eq!(sequence.complete().sequence, 10);
        assert_eq!(sequence.finish(first), Some(second));
        assert_eq!(sequence.finish(first), None, "finishing a version is idempotent");
    }
}
