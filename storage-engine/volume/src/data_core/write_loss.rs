//! Which Flushes fail after a volume may have lost writes (PROTOCOL R37).
//!
//! The completion of a failed Flush can be lost with its connection, and the host then repeats the Flush on another
//! controller. A host therefore counts as informed only when it has received a failure, and the same controller sends
//! another Flush:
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

use ashlar_io::{ControllerSerial, HostIdentity, PrimaryEpoch};
use tokio::sync::mpsc;

/// On how many controllers the Flushes of a host fail for one loss. A host that reconnects after each error would
/// otherwise never flush again.
const FAILED_CONTROLLERS_MAX: usize = 8;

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
    /// The hosts that have seen their Flush fail, or have rebooted.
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
    /// The controllers on which a Flush has failed for the writes of an epoch, with the number of failures that each
    /// had received before.
    failures: BTreeMap<(PrimaryEpoch, HostController), u32>,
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

    /// Decides on a Flush that covers lost writes of `epoch`, and that started when `failures_received` failures of its
    /// controller had reached the host. Unless the sender is informed, the Flush must fail.
    pub(super) fn decide(
        &mut self,
        epoch: PrimaryEpoch,
        sender: HostController,
        failures_received: u32,
    ) -> Awareness {
        if self.notice_of(epoch).is_some_and(|notice| notice.informed.contains(&sender.host)) {
            return Awareness::Informed;
        }
        let received_before = *self.failures.entry((epoch, sender)).or_insert(failures_received);
        let controllers =
            self.failures.keys().filter(|(failed, other)| *failed == epoch && other.host == sender.host);
        if failures_received <= received_before && controllers.count() <= FAILED_CONTROLLERS_MAX {
            return Awareness::Unaware;
        }
        self.inform(epoch, sender.host);
        Awareness::Informed
    }

    /// Spares a host that seems to have rebooted the latest loss, unless its controller is older than that.
    pub(super) fn record_reboot(&mut self, sender: HostController) {
        if let Some(epoch) = self.pending_loss(sender)
            && self.notice.as_ref().is_some_and(|notice| sender.serial > notice.last_survivor)
        {
            self.inform(epoch, sender.host);
        }
    }

    fn inform(&mut self, epoch: PrimaryEpoch, host: HostIdentity) {
        if let Some(notice) = self.notice_of(epoch) {
            notice.informed.insert(host);
            // If nobody receives this, the next primary fails one more Flush.
            let _ = notice.on_informed.send(host);
        }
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

    /// Returns whether a Flush succeeds.
    fn flush(reports: &mut LossReports, sender: HostController, failures_received: u32) -> bool {
        let Some(epoch) = reports.pending_loss(sender) else { return true };
        reports.decide(epoch, sender, failures_received) == Awareness::Informed
    }

    fn reports() -> LossReports {
        let mut reports = LossReports::default();
        reports.set_notice(notice(EPOCH));
        reports
    }

    #[test]
    fn flushes_fail_until_one_follows_a_received_failure_on_its_controller() {
        let mut reports = reports();
        let flushes = [(5, 0), (5, 0), (6, 0), (6, 1), (7, 0)];
        let results = flushes.map(|(serial, received)| flush(&mut reports, controller(serial, 1), received));
        assert_eq!(results, [false, false, false, true, true]);
        reports.set_notice(notice(EPOCH));
        assert!(flush(&mut reports, controller(8, 1), 0), "a takeover repeats no failure");
        reports.set_notice(notice(EPOCH.next()));
        assert!(!flush(&mut reports, controller(6, 1), 1), "each loss is reported");
    }

    #[test]
    fn host_that_reconnects_after_each_failure_can_flush_eventually() {
        let mut reports = reports();
        let failures = (10..100).take_while(|serial| !flush(&mut reports, controller(*serial, 1), 0));
        assert_eq!(failures.count(), FAILED_CONTROLLERS_MAX);
    }

    #[test]
    fn other_hosts_are_told_only_on_controllers_that_survived() {
        let mut reports = reports();
        assert!(flush(&mut reports, controller(3, 9), 0));
        assert!(!flush(&mut reports, controller(2, 9), 0));
    }

    #[test]
    fn only_a_controller_that_is_newer_than_the_loss_can_show_a_reboot() {
        let mut reports = reports();
        reports.record_reboot(controller(2, 1));
        assert!(!flush(&mut reports, controller(3, 1), 0));
        reports.record_reboot(controller(4, 1));
        assert!(flush(&mut reports, controller(5, 1), 0));
    }
}
