//! The reservation state machine of one namespace (NVMe Base 2.0 §8.19, NVME N26).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Change, Key, NotificationType, OutstandingCommands, Registration, ReservationType};
use crate::{HostId, Nqn, Status};

/// Maximum number of registrants of a namespace. Every change stores all of them, at about 140 bytes each.
pub const REGISTRANTS_MAX: usize = 128;

/// The host that issues a command. Access control and authentication cover only its NQN. It can claim any host ID, and
/// Reservation Report shows it those of the registrants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Issuer {
    /// The host ID under which it registers.
    pub id: HostId,
    /// A hash of its NQN, which would itself be enough to gain access to volumes without keys.
    nqn: Uuid,
}

impl Issuer {
    /// Identifies the host that has connected with this ID and NQN. An attachment has another host ID after each boot,
    /// so it registers under its own UUID, and keeps its reservation (NVME N16).
    #[must_use]
    pub fn new(id: HostId, nqn: &Nqn) -> Self {
        let id = crate::ids::attachment_id(nqn).unwrap_or(id);
        Self { id, nqn: Uuid::new_v5(&Uuid::NAMESPACE_URL, nqn.as_str().as_bytes()) }
    }
}

/// The classes of commands that a reservation restricts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandGroup {
    /// Read, Compare and Verify.
    Read,
    /// Write, Write Zeroes, Dataset Management and Flush.
    Write,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Reservation {
    rtype: ReservationType,
    /// A registrant, or `None` for the All Registrants types.
    holder: Option<HostId>,
}

impl Reservation {
    fn new(rtype: ReservationType, host: HostId) -> Self {
        Self { rtype, holder: (!rtype.is_held_by_all()).then_some(host) }
    }
}

/// The registrants and the reservation of a namespace. The serialized form is a stored format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reservations {
    generation: u32,
    ptpl: bool,
    registrants: BTreeMap<HostId, Key>,
    reservation: Option<Reservation>,
    /// The hash of each registrant's NQN; see [`Self::bind`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    nqns: BTreeMap<HostId, Uuid>,
}

/// What a change means for hosts other than the one that requested it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effects {
    /// The notification for each affected host.
    pub notifications: BTreeMap<HostId, NotificationType>,
    /// The hosts whose outstanding commands must be aborted.
    pub aborted: Vec<HostId>,
}

impl Reservations {
    /// Returns GEN, a wrapping count of the successful Register commands, preempts and clears.
    #[must_use]
    pub fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the Persist Through Power Loss state.
    #[must_use]
    pub fn ptpl(&self) -> bool {
        self.ptpl
    }

    /// Returns the key of each registrant.
    #[must_use]
    pub fn registrants(&self) -> &BTreeMap<HostId, Key> {
        &self.registrants
    }

    /// Returns the type of the reservation, if one is held.
    #[must_use]
    pub fn rtype(&self) -> Option<ReservationType> {
        self.reservation.map(|reservation| reservation.rtype)
    }

    /// Returns whether `host` holds the reservation.
    #[must_use]
    pub fn is_holder(&self, host: HostId) -> bool {
        self.reservation.is_some_and(|reservation| match reservation.holder {
            Some(holder) => holder == host,
            None => self.registrants.contains_key(&host),
        })
    }

    /// Returns whether `host` may issue the commands of `group`. Otherwise they fail with Reservation Conflict.
    #[must_use]
    pub fn permits(&self, host: HostId, group: CommandGroup) -> bool {
        self.reservation.is_none_or(|Reservation { rtype, holder }| {
            holder == Some(host)
                || (group == CommandGroup::Read && !rtype.restricts_reads())
                || (rtype.admits_registrants() && self.registrants.contains_key(&host))
        })
    }

    /// Returns whether `issuer` presents the ID of a registrant that has another NQN. It then counts as unregistered,
    /// and must not change anything.
    #[must_use]
    pub fn is_impostor(&self, issuer: &Issuer) -> bool {
        self.nqns.get(&issuer.id).is_some_and(|nqn| *nqn != issuer.nqn)
    }

    /// Binds the registration of `issuer`, if it has one, to its NQN.
    pub fn bind(&mut self, issuer: &Issuer) {
        if self.registrants.contains_key(&issuer.id) {
            self.nqns.entry(issuer.id).or_insert(issuer.nqn);
        }
    }

    /// Like [`Self::permits`], but also checks the NQN.
    #[must_use]
    pub fn admits(&self, issuer: &Issuer, group: CommandGroup) -> bool {
        let is_open =
            self.rtype().is_none_or(|rtype| group == CommandGroup::Read && !rtype.restricts_reads());
        is_open || (self.permits(issuer.id, group) && !self.is_impostor(issuer))
    }

    /// Returns the state after `host` has made a change, and the effects on other hosts.
    ///
    /// # Errors
    /// Returns the status with which the command fails: Reservation Conflict, Invalid Field, or Internal Error if there
    /// would be more than [`REGISTRANTS_MAX`] registrants.
    pub fn apply(&self, host: HostId, change: Change) -> Result<(Self, Effects), Status> {
        let mut next = self.clone();
        match change {
            Change::Register { action, ptpl } => {
                next.register(host, action)?;
                next.ptpl = ptpl.unwrap_or(self.ptpl);
            }
            Change::Acquire { key, rtype } => next.acquire(host, key, rtype)?,
            Change::Preempt { key, preempted, rtype, .. } => next.preempt(host, key, preempted, rtype)?,
            Change::Release { key, rtype } => next.release(host, key, rtype)?,
            Change::Clear { key } => {
                self.check_key(host, Some(key))?;
                next = self.cleared();
            }
            Change::SetPersistence { ptpl } => next.ptpl = ptpl,
        }
        next.nqns.retain(|host, _| next.registrants.contains_key(host));
        let mut effects = next.effects_since(self);
        effects.notifications.remove(&host);
        if let Change::Preempt { commands, .. } = change {
            let removed = self.registrants.keys().filter(|other| !next.registrants.contains_key(other));
            for &other in removed.filter(|other| **other != host) {
                // Even if no registrant is left, which otherwise indicates a clear.
                effects.notifications.insert(other, NotificationType::RegistrationPreempted);
                if commands == OutstandingCommands::Abort {
                    effects.aborted.push(other);
                }
            }
        }
        Ok((next, effects))
    }

    /// Returns the state without any registrant or reservation.
    #[must_use]
    pub fn cleared(&self) -> Self {
        Self { generation: self.generation.wrapping_add(1), ptpl: self.ptpl, ..Self::default() }
    }

    /// Returns the notifications for the registrants of an `earlier` state (NVMe Base 2.0 §8.19.3 to §8.19.8).
    #[must_use]
    pub fn effects_since(&self, earlier: &Self) -> Effects {
        // A reservation that admits only its holder ends silently, unless one of another type replaces it.
        let is_released = earlier.rtype().is_some_and(|before| match self.rtype() {
            Some(after) => after != before,
            None => before.admits_registrants(),
        });
        let mut notifications = BTreeMap::new();
        for host in earlier.registrants.keys() {
            let notification = if self.registrants.is_empty() {
                NotificationType::ReservationPreempted
            } else if !self.registrants.contains_key(host) {
                NotificationType::RegistrationPreempted
            } else if is_released {
                NotificationType::ReservationReleased
            } else {
                continue;
            };
            notifications.insert(*host, notification);
        }
        Effects { notifications, aborted: Vec::new() }
    }

    /// Fails unless `host` is a registrant and, if `key` is given, has that key.
    fn check_key(&self, host: HostId, key: Option<Key>) -> Result<(), Status> {
        match self.registrants.get(&host) {
            Some(registered) if key.is_none_or(|key| key == *registered) => Ok(()),
            _ => Err(Status::RESERVATION_CONFLICT),
        }
    }

    fn register(&mut self, host: HostId, action: Registration) -> Result<(), Status> {
        match action {
            Registration::Register { new } => {
                let registered = *self.registrants.entry(host).or_insert(new);
                if registered != new {
                    return Err(Status::RESERVATION_CONFLICT);
                }
            }
            Registration::Unregister { current } => {
                self.check_key(host, current)?;
                self.unregister(|other, _| other == host);
            }
            Registration::Replace { current, new } => {
                // With IEKEY, the host need not be a registrant.
                if current.is_some() {
                    self.check_key(host, current)?;
                }
                self.registrants.insert(host, new);
            }
        }
        if self.registrants.len() > REGISTRANTS_MAX {
            return Err(Status::INTERNAL_ERROR);
        }
        self.generation = self.generation.wrapping_add(1);
        Ok(())
    }

    /// Removes the matching registrants, and the reservation if that leaves it without a holder.
    fn unregister(&mut self, matches: impl Fn(HostId, Key) -> bool) {
        self.registrants.retain(|host, key| !matches(*host, *key));
        if !self.registrants.keys().any(|host| self.is_holder(*host)) {
            self.reservation = None;
        }
    }

    fn acquire(&mut self, host: HostId, key: Key, rtype: ReservationType) -> Result<(), Status> {
        self.check_key(host, Some(key))?;
        let requested = Reservation::new(rtype, host);
        if self.reservation.is_some_and(|held| held != requested) {
            return Err(Status::RESERVATION_CONFLICT);
        }
        self.reservation = Some(requested);
        Ok(())
    }

    fn release(&mut self, host: HostId, key: Key, rtype: ReservationType) -> Result<(), Status> {
        self.check_key(host, Some(key))?;
        if self.is_holder(host) {
            if self.rtype() != Some(rtype) {
                return Err(Status::INVALID_FIELD);
            }
            self.reservation = None;
        }
        Ok(())
    }

    fn preempt(
        &mut self,
        host: HostId,
        key: Key,
        preempted: Key,
        rtype: ReservationType,
    ) -> Result<(), Status> {
        self.check_key(host, Some(key))?;
        match self.reservation {
            // The single holder is preempted.
            Some(Reservation { holder: Some(holder), .. })
                if self.registrants.get(&holder) == Some(&preempted) =>
            {
                self.unregister(|other, key| other != host && key == preempted);
                self.reservation = Some(Reservation::new(rtype, host));
            }
            Some(Reservation { holder: Some(_), .. }) if preempted == 0 => return Err(Status::INVALID_FIELD),
            // All registrants are holders, and a key of 0 preempts them all.
            Some(Reservation { holder: None, .. }) if preempted == 0 => {
                self.unregister(|other, _| other != host);
                self.reservation = Some(Reservation::new(rtype, host));
            }
            // Only registrations are removed.
            _ if self.registrants.values().any(|key| *key == preempted) => {
                self.unregister(|_, key| key == preempted);
            }
            _ => return Err(Status::RESERVATION_CONFLICT),
        }
        self.generation = self.generation.wrapping_add(1);
        Ok(())
    }
}
