//! Reservations on the I/O path: the per-core access check, and the reservation commands (NVME N25, N26).
//!
//! A command is checked when it arrives, and takes a [`Ticket`]. It is checked again when it starts and immediately
//! before each modification, once it has entered the write gate. To enforce a change, the target updates the [`Fence`]
//! of every core and then waits for the writes that are inside the gate. A write has therefore either finished by then,
//! or is checked against the new state.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_backend::{Backend, ByteRange, ReadData};
use ashlar_nvme::reservation::{Change, ChangeOpcode, CommandGroup, Issuer, Reservations};
use ashlar_nvme::{HostId, Status};
use ashlar_reactor::IoBuf;

use super::execute::slices;
use super::{DataPort, NamespaceCore};
use crate::backend::ReservationStore;
use crate::limits::SLICE_BYTES;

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
    #[inline]
    pub(crate) fn admit(&self, host: &Issuer, group: Option<CommandGroup>) -> Result<Ticket, Status> {
        match (&*self.held.borrow(), group) {
            (Some(held), Some(group)) if !held.admits(host, group) => Err(Status::RESERVATION_CONFLICT),
            _ => Ok(self.version.get()),
        }
    }

    /// Fails if a change since the command was admitted has aborted it, or makes it conflict.
    #[inline]
    pub(super) fn check(&self, (host, ticket): (&Issuer, Ticket), group: CommandGroup) -> Result<(), Status> {
        if ticket == self.version.get() { Ok(()) } else { self.check_again(host, ticket, group) }
    }

    #[cold]
    fn check_again(&self, host: &Issuer, ticket: Ticket, group: CommandGroup) -> Result<(), Status> {
        if self.aborted.borrow().get(&host.id).is_some_and(|aborted| ticket < *aborted) {
            return Err(Status::ABORTED_PREEMPT);
        }
        self.admit(host, Some(group)).map(drop)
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
        self.held.replace(reservations.rtype().map(|_| reservations));
        let mut hosts = self.aborted.borrow_mut();
        hosts.extend(aborted.iter().map(|host| (*host, version)));
        hosts.retain(|host, _| has_queue(host));
    }
}

/// Executes Reservation Register, Acquire or Release.
pub(super) async fn change<B: Backend + ReservationStore, P: DataPort>(
    namespace: &NamespaceCore<B>,
    (opcode, cdw10): (ChangeOpcode, u32),
    data_bytes: u8,
    port: &P,
) -> Result<(), Status> {
    let change = Change::decode(opcode, cdw10, &port.fetch(0, data_bytes.into()).await?)?;
    namespace.backend().change_reservations(*port.issuer().0, change).await
}

/// Executes Reservation Report. The data is truncated or zero-filled to `bytes`.
pub(super) async fn report<B: Backend + ReservationStore, P: DataPort>(
    namespace: &NamespaceCore<B>,
    bytes: u32,
    port: &P,
) -> Result<(), Status> {
    let mut status = namespace.backend().reservations().await?.encode_status();
    status.truncate(bytes as usize);
    let mut buffer = IoBuf::heap(status.len());
    buffer.copy_from_slice(&status);
    let len = status.len() as u32;
    port.deliver(0, len, ReadData::Buffer(buffer)).await?;
    let rest = ByteRange { offset: len.into(), len: (bytes - len).into() };
    for (_, slice) in slices(rest, SLICE_BYTES.into()) {
        port.deliver(slice.offset as u32, slice.len as u32, ReadData::Zeroes).await?;
    }
    Ok(())
}
