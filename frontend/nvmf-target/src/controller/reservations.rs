//! The admin side of reservations: notifications, their event, and the two features.

use ashlar_nvme::event::AsyncEvent;
use ashlar_nvme::reservation::{NotificationMask, NotificationType};
use ashlar_nvme::{Nsid, Status};

use super::Controller;
use crate::inventory::Permission;

impl Controller {
    /// Returns whether any namespace supports reservations (ONCS).
    pub(super) fn supports_reservations(&self) -> bool {
        let subsystem = self.subsystem();
        subsystem.is_some_and(|subsystem| {
            subsystem.namespaces.values().any(|namespace| namespace.supports_reservations)
        })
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
        notifications.remove_oldest();
        if !notifications.is_empty() {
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
        let nsids = match self.subsystem() {
            Some(subsystem) if nsid == Nsid::BROADCAST => {
                let supported =
                    subsystem.namespaces.values().filter(|namespace| namespace.supports_reservations);
                supported.map(|namespace| namespace.nsid).collect()
            }
            _ => vec![nsid],
        };
        for nsid in &nsids {
            self.check_reservable(*nsid)?;
        }
        Ok(nsids)
    }

    pub(super) fn set_notification_mask(&self, nsid: Nsid, cdw11: u32) -> Result<(), Status> {
        for nsid in self.reservable_namespaces(nsid)? {
            self.features.borrow_mut().notification_masks.insert(nsid, NotificationMask::from_dword(cdw11));
        }
        Ok(())
    }

    pub(super) async fn set_persistence(&self, nsid: Nsid, cdw11: u32) -> Result<(), Status> {
        if self.shared.permission == Permission::ReadOnly {
            return Err(Status::NAMESPACE_WRITE_PROTECTED);
        }
        let ptpl = cdw11 & 1 == 1;
        for nsid in self.reservable_namespaces(nsid)? {
            self.persistence.set(nsid, ptpl).await?;
        }
        Ok(())
    }
}
