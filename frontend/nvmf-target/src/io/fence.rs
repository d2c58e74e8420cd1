//! The per-core check of commands against reservations (NVME N26).
//!
//! A command is checked when it arrives, and takes a [`Ticket`]. It is checked again when it starts and immediately
//! before each modification, once it has entered the write gate. To enforce a change, the target updates the [`Fence`]
//! of every core and then waits for the writes that are inside the gate. A write has therefore either finished by then,
//! or is checked against the new state.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_nvme::reservation::{CommandGroup, Issuer, Reservations};
use ashlar_nvme::{HostId, Status};

/// The version of a [`Fence`] that admitted a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// One core's copy of a namespace's reservations.
#[derive(Debug, Default)]
pub(crate) struct Fence {
    version: Cell<Ticket>,
    /// `None` unless a reservation is held.
    held: RefCell<Option<Arc<Reservations>>>,
    /// The version of each connected host's last Preempt and Abort.
    aborted: RefCell<BTreeMap<HostId, Ticket>>,
}

impl Fence {
    /// Fails with Reservation Conflict unless `host` may issue the commands of `group`.
    #[inline(always)]
    pub(crate) fn admit(&self, host: &Issuer, group: Option<CommandGroup>) -> Result<Ticket, Status> {
        match (&*self.held.borrow(), group) {
            (Some(held), Some(group)) if !held.admits(host, group) => Err(Status::RESERVATION_CONFLICT),
            _ => Ok(self.version.get()),
        }
    }

    /// Fails if a change since the command was admitted has aborted it, or makes it conflict.
    #[inline]
    pub(super) fn check(&self, host: &Issuer, ticket: Ticket, group: CommandGroup) -> Result<(), Status> {
        if ticket == self.version.get() { Ok(()) } else { self.check_again(host, ticket, group) }
    }

    #[cold]
    fn check_again(&self, host: &Issuer, ticket: Ticket, group: CommandGroup) -> Result<(), Status> {
        if self.aborted.borrow().get(&host.id).is_some_and(|aborted| ticket < *aborted) {
            return Err(Status::ABORTED_PREEMPT);
        }
        self.admit(host, Some(group))?;
        Ok(())
    }

    /// Replaces the reservations, and aborts the commands that the hosts in `aborted` have issued so far. Only hosts
    /// for which `has_queue` holds can have commands on this core.
    pub(crate) fn update(
        &self,
        reservations: Arc<Reservations>,
        aborted: &[HostId],
        has_queue: impl Fn(&HostId) -> bool,
    ) {
        let version = Ticket(self.version.get().0 + 1);
        self.version.set(version);
        let is_held = reservations.rtype().is_some();
        self.held.replace(is_held.then_some(reservations));
        let mut hosts = self.aborted.borrow_mut();
        hosts.extend(aborted.iter().map(|host| (*host, version)));
        hosts.retain(|host, _| has_queue(host));
    }
}
