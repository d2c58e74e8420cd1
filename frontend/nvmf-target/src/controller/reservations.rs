//! The admin side of reservations: the notification log, its event, and the two features (NVME N27).

use std::collections::VecDeque;

use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::reservation::{NotificationLog, NotificationMask, NotificationType};
use ashlar_nvme::wire::{U32, U64};
use ashlar_nvme::{Nsid, Status, Wire};
use futures_util::future::LocalBoxFuture;

use super::Controller;
use crate::inventory::Permission;
use crate::limits::RESERVATION_NOTIFICATIONS_MAX;

/// The Reservation Persistence feature, whose value is stored with a namespace's reservations.
pub trait PersistenceFeature {
    /// Returns the Persist Through Power Loss state.
    fn get(&self, nsid: Nsid) -> LocalBoxFuture<'_, Result<bool, Status>>;

    /// Changes the Persist Through Power Loss state.
    fn set(&self, nsid: Nsid, ptpl: bool) -> LocalBoxFuture<'_, Result<(), Status>>;
}

/// The unread pages of the Reservation Notification log, oldest first.
#[derive(Debug, Default)]
pub(super) struct Notifications {
    count: u64,
    pages: VecDeque<NotificationLog>,
}

impl Notifications {
    fn push(&mut self, nsid: Nsid, notification: NotificationType) {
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

    /// Returns the page that the host reads next.
    pub(super) fn oldest(&self) -> NotificationLog {
        let mut page = self.pages.front().copied().unwrap_or_else(NotificationLog::zeroed);
        page.available = self.pages.len().saturating_sub(1).try_into().unwrap_or(u8::MAX);
        page
    }
}

impl Controller {
    /// Returns whether any namespace supports reservations (ONCS).
    pub(super) fn supports_reservations(&self) -> bool {
        let subsystem = self.subsystem();
        subsystem.is_some_and(|subsystem| subsystem.namespaces.values().any(|one| one.supports_reservations))
    }

    /// Logs a reservation notification and raises its event, unless the host has masked it.
    pub fn notify_reservation(&self, nsid: Nsid, notification: NotificationType) {
        if !self.features.borrow().notification_mask(nsid).masks(notification) {
            self.notifications.borrow_mut().push(nsid, notification);
            self.events.raise(AsyncEvent::ReservationLogAvailable);
        }
    }

    /// Removes the page that the host has read, and raises the event again if there are more.
    pub(super) fn notification_read(&self) {
        let mut notifications = self.notifications.borrow_mut();
        notifications.pages.pop_front();
        if !notifications.pages.is_empty() {
            self.events.raise(AsyncEvent::ReservationLogAvailable);
        }
    }

    /// Fails unless `nsid` is a single namespace that supports reservations and is accessible on this path.
    pub(super) fn check_reservable(&self, nsid: Nsid) -> Result<(), Status> {
        if nsid == Nsid::BROADCAST {
            return Err(Status::INVALID_FIELD);
        }
        let namespace = self.active_namespace(nsid)?;
        namespace.ana_state.check()?;
        if namespace.supports_reservations { Ok(()) } else { Err(Status::INVALID_FIELD) }
    }

    /// Returns the namespaces to which a Set Features command for reservations applies.
    fn reservable_namespaces(&self, nsid: Nsid) -> Result<Vec<Nsid>, Status> {
        let nsids = match self.subsystem().filter(|_| nsid == Nsid::BROADCAST) {
            Some(subsystem) => {
                let supported = subsystem.namespaces.values().filter(|one| one.supports_reservations);
                supported.map(|namespace| namespace.nsid).collect()
            }
            None => vec![nsid],
        };
        nsids.iter().try_for_each(|nsid| self.check_reservable(*nsid))?;
        Ok(nsids)
    }

    pub(super) fn set_notification_mask(&self, nsid: Nsid, cdw11: u32) -> Result<(), Status> {
        let masks = self.reservable_namespaces(nsid)?.into_iter();
        let masks = masks.map(|nsid| (nsid, NotificationMask::from_dword(cdw11)));
        self.features.borrow_mut().notification_masks.extend(masks);
        Ok(())
    }

    pub(super) async fn set_persistence(&self, nsid: Nsid, cdw11: u32) -> Result<(), Status> {
        if self.shared.permission == Permission::ReadOnly {
            return Err(Status::NAMESPACE_WRITE_PROTECTED);
        }
        for nsid in self.reservable_namespaces(nsid)? {
            self.persistence.set(nsid, cdw11 & 1 == 1).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_notifications_leave_a_gap_in_the_count() {
        let mut notifications = Notifications::default();
        let max = RESERVATION_NOTIFICATIONS_MAX as u64;
        (0..max + 3).for_each(|_| notifications.push(Nsid(1), NotificationType::ReservationReleased));
        assert_eq!(u64::from(notifications.oldest().available), max - 1);
        assert!(notifications.pages.iter().map(|page| page.count.get()).eq((1..max).chain([max + 3])));
    }
}
