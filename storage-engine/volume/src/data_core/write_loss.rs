//! Which Flushes fail after a volume may have lost writes (PROTOCOL R37).
//!
//! The completion of a failed Flush can be lost with its connection, and the host then repeats the Flush on another
//! controller. A failure therefore counts as delivered only when the same controller sends its next Flush:
//!
//! ```text
//! controller   Flush   result    because
//! 1            first   fails     the host has not been told
//! 2            second  fails     it may be the first one again
//! 2            third   succeeds  the host has seen the second fail, and is now informed on all controllers
//! ```
//!
//! Every core has a copy of the [`LossNotice`], so that the Flushes of other hosts stay on their core. The failures are
//! recorded on the first core.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{ControllerSerial, HostIdentity, Instant, PrimaryEpoch};
use tokio::sync::mpsc;

/// A controller through which a host sends commands to this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostController {
    pub serial: ControllerSerial,
    pub host: HostIdentity,
}

/// The latest possible loss of a volume's writes, and whom it concerns.
#[derive(Debug, Clone)]
pub struct LossNotice {
    /// Identifies the loss. The writes were acknowledged in this primary epoch or an earlier one.
    pub epoch: PrimaryEpoch,
    /// The hosts that it concerns on any controller.
    pub hosts: BTreeSet<HostIdentity>,
    /// The newest controller that existed before the loss. Those up to it are concerned, whatever their host.
    pub last_survivor: ControllerSerial,
    /// The hosts that have seen their Flush fail.
    pub informed: BTreeSet<HostIdentity>,
    /// Receives each host that becomes informed.
    pub on_informed: mpsc::UnboundedSender<HostIdentity>,
}

/// Whether the sender of a Flush knows of a loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Awareness {
    Unaware,
    Informed,
}

/// One core's record of what hosts have been told. It outlasts primary epochs.
#[derive(Debug, Default)]
pub(super) struct LossReports {
    notice: Option<LossNotice>,
    /// When a Flush of each controller first failed for the writes of an epoch.
    failures: BTreeMap<(PrimaryEpoch, HostController), Instant>,
}

impl LossReports {
    /// Replaces the notice while the volume is closed.
    pub(super) fn set_notice(&mut self, mut notice: Option<LossNotice>) {
        let epoch = notice.as_ref().map(|notice| notice.epoch);
        self.failures.retain(|(failed, _), _| Some(*failed) == epoch);
        // The control plane may not have heard of them.
        if let Some(new) = &mut notice
            && let Some(old) = self.notice.take_if(|old| old.epoch == new.epoch)
        {
            new.informed.extend(old.informed);
        }
        self.notice = notice;
    }

    /// Returns the epoch of the loss that `sender` may have to be told of.
    #[inline]
    pub(super) fn pending_loss(&self, sender: HostController) -> Option<PrimaryEpoch> {
        let notice = self.notice.as_ref()?;
        let is_concerned = sender.serial <= notice.last_survivor || notice.hosts.contains(&sender.host);
        (is_concerned && !notice.informed.contains(&sender.host)).then_some(notice.epoch)
    }

    /// Decides on a Flush that started at `started` and covers lost writes of `epoch`. Unless the sender is informed,
    /// the Flush must fail.
    pub(super) fn decide(
        &mut self,
        epoch: PrimaryEpoch,
        sender: HostController,
        started: Instant,
        now: Instant,
    ) -> Awareness {
        if self.notice_of(epoch).is_some_and(|notice| notice.informed.contains(&sender.host)) {
            return Awareness::Informed;
        }
        let failed_at = *self.failures.entry((epoch, sender)).or_insert(now.max(started));
        // The host sent an overlapping Flush before it saw the failure.
        if started <= failed_at {
            return Awareness::Unaware;
        }
        if let Some(notice) = self.notice_of(epoch) {
            notice.informed.insert(sender.host);
            // If nobody receives this, the next primary fails one more Flush.
            let _ = notice.on_informed.send(sender.host);
        }
        Awareness::Informed
    }

    /// Copies a decision of the first core.
    pub(super) fn mark_informed(&mut self, epoch: PrimaryEpoch, host: HostIdentity) {
        if let Some(notice) = self.notice_of(epoch) {
            notice.informed.insert(host);
        }
    }

    fn notice_of(&mut self, epoch: PrimaryEpoch) -> Option<&mut LossNotice> {
        self.notice.as_mut().filter(|notice| notice.epoch == epoch)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use uuid::Uuid;

    use super::*;

    const EPOCH: PrimaryEpoch = PrimaryEpoch(3);

    fn controller(serial: u64, host: u128) -> HostController {
        HostController { serial: ControllerSerial(serial), host: HostIdentity(Uuid::from_u128(host)) }
    }

    /// Returns a notice for host 1, and for the controllers up to 2.
    fn notice(epoch: PrimaryEpoch) -> Option<LossNotice> {
        Some(LossNotice {
            epoch,
            hosts: [controller(0, 1).host].into(),
            last_survivor: ControllerSerial(2),
            informed: BTreeSet::new(),
            on_informed: mpsc::unbounded_channel().0,
        })
    }

    /// Returns whether a Flush that starts at a time in milliseconds, and takes 10, succeeds.
    fn flush(reports: &mut LossReports, sender: HostController, started_ms: u64) -> bool {
        let started = Instant::default() + Duration::from_millis(started_ms);
        let now = started + Duration::from_millis(10);
        let Some(epoch) = reports.pending_loss(sender) else { return true };
        reports.decide(epoch, sender, started, now) == Awareness::Informed
    }

    #[test]
    fn flushes_fail_until_one_follows_a_failure_on_its_controller() {
        let mut reports = LossReports::default();
        reports.set_notice(notice(EPOCH));
        let flushes = [(5, 100), (5, 105), (6, 200), (6, 300), (7, 400)];
        let results = flushes.map(|(serial, at_ms)| flush(&mut reports, controller(serial, 1), at_ms));
        assert_eq!(results, [false, false, false, true, true]);
        reports.set_notice(notice(EPOCH));
        assert!(flush(&mut reports, controller(8, 1), 500), "a takeover repeats no failure");
        reports.set_notice(notice(EPOCH.next()));
        assert!(!flush(&mut reports, controller(6, 1), 600), "each loss is reported");
    }

    #[test]
    fn other_hosts_are_told_only_on_controllers_that_survived() {
        let mut reports = LossReports::default();
        reports.set_notice(notice(EPOCH));
        assert!(flush(&mut reports, controller(3, 9), 100));
        assert!(!flush(&mut reports, controller(2, 9), 200));
    }
}
