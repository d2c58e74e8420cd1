//! The Reservation Notification log.

use std::collections::VecDeque;

use ashlar_nvme::Wire;
use ashlar_nvme::ids::Nsid;
use ashlar_nvme::reservation::{NotificationLog, NotificationType};
use ashlar_nvme::wire::{U32, U64};

use crate::limits::RESERVATION_NOTIFICATIONS_MAX;

/// The unread pages of the Reservation Notification log, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Notifications {
    count: u64,
    pages: VecDeque<NotificationLog>,
}

impl Notifications {
    pub(crate) fn push(&mut self, nsid: Nsid, notification: NotificationType) {
        self.count += 1;
        if self.pages.len() < RESERVATION_NOTIFICATIONS_MAX {
            let mut page = NotificationLog::zeroed();
            page.log_type = notification.code();
            page.nsid = U32::new(nsid.0);
            self.pages.push_back(page);
        }
        // If the queue is full, the gap before the count of the last page tells the host how many were lost.
        if let Some(last) = self.pages.back_mut() {
            last.count = U64::new(self.count);
        }
    }

    /// Removes the page that the host has read.
    pub(crate) fn remove_oldest(&mut self) {
        self.pages.pop_front();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Returns the page that the host reads next.
    pub(crate) fn oldest(&self) -> NotificationLog {
        let mut page = self.pages.front().copied().unwrap_or_else(NotificationLog::zeroed);
        page.available = self.pages.len().saturating_sub(1).try_into().unwrap_or(u8::MAX);
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_notifications_leave_a_gap_in_the_count() {
        let mut notifications = Notifications::default();
        let max = RESERVATION_NOTIFICATIONS_MAX as u64;
        for _ in 0..max + 3 {
            notifications.push(Nsid(1), NotificationType::ReservationReleased);
        }
        assert_eq!(u64::from(notifications.oldest().available), max - 1);
        assert!(notifications.pages.iter().map(|page| page.count.get()).eq((1..max).chain([max + 3])));
    }
}
