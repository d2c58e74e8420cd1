//! Decoding of the reservation commands (NVMe Base 2.0 §7.2 to §7.5).

use super::ReservationType;
use crate::wire::U64;
use crate::{Sqe, Status};

/// A reservation key. Hosts choose it, and every host can read it with Reservation Report.
pub type Key = u64;

/// Dword 10 of Reservation Register, Acquire and Release.
struct Control {
    /// RREGA, RACQA or RRELA.
    action: u32,
    /// IEKEY: ignore the existing key.
    iekey: bool,
    /// RTYPE; not in Reservation Register.
    rtype: u8,
    /// CPTPL: change the Persist Through Power Loss state; only in Reservation Register.
    cptpl: u32,
}

impl Control {
    fn new(cdw10: u32) -> Self {
        Self {
            action: cdw10 & 0b111,
            iekey: cdw10 & 0b1000 != 0,
            rtype: (cdw10 >> 8) as u8,
            cptpl: cdw10 >> 30,
        }
    }
}

/// The commands that change reservations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeOpcode {
    /// Reservation Register.
    Register,
    /// Reservation Acquire.
    Acquire,
    /// Reservation Release.
    Release,
}

impl ChangeOpcode {
    /// Returns whether the command may carry `bytes` of data. Reservation Release needs 8, but Linux sends 16.
    #[must_use]
    pub fn accepts_length(self, bytes: u32) -> bool {
        bytes == 16 || (bytes == 8 && self == Self::Release)
    }
}

/// RREGA with its keys. `current` is CRKEY, or `None` if IEKEY is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Registration {
    /// Makes the host a registrant.
    Register {
        /// NRKEY.
        new: Key,
    },
    /// Removes the host's registration.
    Unregister {
        /// The host's key.
        current: Option<Key>,
    },
    /// Replaces the host's key.
    Replace {
        /// The host's key.
        current: Option<Key>,
        /// NRKEY.
        new: Key,
    },
}

/// What happens to the outstanding commands of a preempted host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutstandingCommands {
    /// Preempt: they fail only if they conflict with the new reservation.
    Keep,
    /// Preempt and Abort.
    Abort,
}

/// A request to change a namespace's reservations. `key` is always the issuing host's key (CRKEY).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Reservation Register.
    Register {
        action: Registration,
        /// The new Persist Through Power Loss state, or `None` to keep it.
        ptpl: Option<bool>,
    },
    /// Reservation Acquire with the Acquire action.
    Acquire {
        /// CRKEY.
        key: Key,
        /// The type to acquire.
        rtype: ReservationType,
    },
    /// Reservation Acquire with the Preempt or the Preempt and Abort action.
    Preempt {
        /// CRKEY.
        key: Key,
        /// PRKEY: the key of the registrants to remove.
        preempted: Key,
        /// The type of the new reservation, if the holder is preempted.
        rtype: ReservationType,
        /// Which of the two actions this is.
        commands: OutstandingCommands,
    },
    /// Reservation Release with the Release action.
    Release {
        /// CRKEY.
        key: Key,
        /// The type that is held.
        rtype: ReservationType,
    },
    /// Reservation Release with the Clear action.
    Clear {
        /// CRKEY.
        key: Key,
    },
    /// Set Features for Reservation Persistence.
    SetPersistence {
        /// The new Persist Through Power Loss state.
        ptpl: bool,
    },
}

impl Change {
    /// Decodes a command from its dword 10 and its data.
    ///
    /// # Errors
    /// Invalid Field for a reserved value, or for IEKEY outside Reservation Register. Data SGL Length Invalid if
    /// `data` is too short.
    pub fn decode(opcode: ChangeOpcode, cdw10: u32, data: &[u8]) -> Result<Self, Status> {
        let control = Control::new(cdw10);
        let key_at = |index: usize| {
            let (keys, _) = data.as_chunks::<8>();
            let bytes = keys.get(index).ok_or(Status::DATA_SGL_LENGTH_INVALID)?;
            Ok::<_, Status>(U64::from_bytes(*bytes).get())
        };
        let rtype = || ReservationType::try_from(control.rtype).map_err(|_| Status::INVALID_FIELD);
        let key = key_at(0)?;
        let preempt = |commands| Ok(Self::Preempt { key, preempted: key_at(1)?, rtype: rtype()?, commands });
        match (opcode, control.action) {
            (ChangeOpcode::Register, _) => decode_register(&control, key, key_at(1)?),
            _ if control.iekey => Err(Status::INVALID_FIELD),
            (ChangeOpcode::Acquire, 0) => Ok(Self::Acquire { key, rtype: rtype()? }),
            (ChangeOpcode::Acquire, 1) => preempt(OutstandingCommands::Keep),
            (ChangeOpcode::Acquire, 2) => preempt(OutstandingCommands::Abort),
            (ChangeOpcode::Release, 0) => Ok(Self::Release { key, rtype: rtype()? }),
            (ChangeOpcode::Release, 1) => Ok(Self::Clear { key }),
            _ => Err(Status::INVALID_FIELD),
        }
    }
}

fn decode_register(control: &Control, crkey: Key, new: Key) -> Result<Change, Status> {
    let current = (!control.iekey).then_some(crkey);
    let action = match control.action {
        0 => Registration::Register { new },
        1 => Registration::Unregister { current },
        2 => Registration::Replace { current, new },
        _ => return Err(Status::INVALID_FIELD),
    };
    let ptpl = match control.cptpl {
        0b00 => None,
        0b10 => Some(false),
        0b11 => Some(true),
        _ => return Err(Status::INVALID_FIELD),
    };
    Ok(Change::Register { action, ptpl })
}

/// Returns the number of bytes that a Reservation Report requests.
///
/// # Errors
/// Host Identifier Inconsistent Format unless it requests the extended data structure (EDS), because host identifiers
/// have 128 bits over Fabrics.
pub fn report_bytes(sqe: &Sqe) -> Result<u64, Status> {
    if sqe.cdw11.get() & 1 == 0 {
        return Err(Status::HOST_ID_INCONSISTENT_FORMAT);
    }
    Ok((u64::from(sqe.cdw10.get()) + 1) * 4)
}
