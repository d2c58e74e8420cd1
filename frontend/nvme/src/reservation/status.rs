//! The data structures that describe reservations to hosts (NVMe Base 2.0 §5.16.1.24, §7.5).

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::{ReservationType, Reservations};
use crate::wire::{U16, U32, U64, Wire, coded, wire};

/// RESCAP of a namespace that supports Persist Through Power Loss, all six types, and IEKEY as defined since NVMe 1.3.
pub const RESCAP_ALL: u8 = 0xFF;

/// CNTLID of every registrant under the dynamic controller model.
const CNTLID_DYNAMIC: u16 = 0xFFFF;

/// The header of the extended Reservation Status data structure.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct StatusHeader {
    generation: U32,
    rtype: u8,
    regctl: U16,
    reserved7: [u8; 2],
    ptpls: u8,
    reserved10: [u8; 54],
}

/// The extended Registered Controller data structure.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RegisteredController {
    cntlid: U16,
    rcsts: u8,
    reserved3: [u8; 5],
    rkey: U64,
    hostid: [u8; 16],
    reserved32: [u8; 32],
}

/// The Reservation Notification log page (80h). All zeroes if there is no notification.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct NotificationLog {
    /// Number of this notification on its controller, from 1.
    pub count: U64,
    /// See [`NotificationType`].
    pub log_type: u8,
    /// Number of further pages that are waiting to be read.
    pub available: u8,
    reserved10: [u8; 2],
    /// The namespace.
    pub nsid: U32,
    reserved16: [u8; 48],
}

wire! {
    StatusHeader = 64, "Reservation Status";
    RegisteredController = 64, "Registered Controller";
    NotificationLog = 64, "Reservation Notification log page";
}

coded! {
    NotificationType: u8, "Reservation Notification Log Page Type" {
        /// Another host has removed this host's registration with a preempt.
        RegistrationPreempted = 1,
        /// The reservation was released or has changed its type.
        ReservationReleased = 2,
        /// The reservation and all registrations were cleared.
        ReservationPreempted = 3,
    }
}

/// The value of the Reservation Notification Mask feature (82h): bit N masks the notifications of type N.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NotificationMask(pub u32);

impl NotificationMask {
    /// Takes the defined bits of dword 11.
    #[must_use]
    pub fn from_dword(dword: u32) -> Self {
        Self(dword & 0b1110)
    }

    /// Returns whether notifications of this type are suppressed.
    #[must_use]
    pub fn masks(self, notification: NotificationType) -> bool {
        self.0 & (1 << notification.code()) != 0
    }
}

impl Reservations {
    /// Encodes the extended Reservation Status data structure: 64 bytes, and 64 more for each registrant.
    #[must_use]
    pub fn encode_status(&self) -> Vec<u8> {
        let header = StatusHeader {
            generation: U32::new(self.generation()),
            rtype: self.rtype().map_or(0, ReservationType::code),
            regctl: U16::new(self.registrants().len().try_into().unwrap_or(u16::MAX)),
            ptpls: self.ptpl().into(),
            ..StatusHeader::zeroed()
        };
        let mut bytes = header.bytes().to_vec();
        for (host, key) in self.registrants() {
            let registrant = RegisteredController {
                cntlid: U16::new(CNTLID_DYNAMIC),
                rcsts: self.is_holder(*host).into(),
                rkey: U64::new(*key),
                hostid: host.0,
                ..RegisteredController::zeroed()
            };
            bytes.extend(registrant.bytes());
        }
        bytes
    }
}
