//! Persistent reservations (NVMe Base 2.0 §8.19): commands, data structures and the state machine.
//!
//! | module | contents |
//! |---|---|
//! | `command` | decoding of Reservation Register, Acquire, Release and Report |
//! | `state` | the registrants and the reservation of a namespace, and which commands conflict with them |
//! | `status` | the Reservation Status data structure and the notification log page |

mod command;
mod state;
mod status;
#[cfg(test)]
mod tests;

pub use command::{Change, ChangeOpcode, Key, OutstandingCommands, Registration, report_bytes};
pub use state::{CommandGroup, Effects, Issuer, REGISTRANTS_MAX, Reservations};
pub use status::{NotificationLog, NotificationMask, NotificationType, RESCAP_ALL};

use serde::{Deserialize, Serialize};

use crate::wire::coded;

coded! {
    /// RTYPE: who may read and write while a reservation is held.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    ReservationType: u8, "RTYPE" {
        /// Only the holder may write.
        WriteExclusive = 1,
        /// Only the holder may read and write.
        ExclusiveAccess = 2,
        /// Only registrants may write.
        WriteExclusiveRegistrantsOnly = 3,
        /// Only registrants may read and write.
        ExclusiveAccessRegistrantsOnly = 4,
        /// Only registrants may write, and all of them are holders.
        WriteExclusiveAllRegistrants = 5,
        /// Only registrants may read and write, and all of them are holders.
        ExclusiveAccessAllRegistrants = 6,
    }
}

impl ReservationType {
    fn restricts_reads(self) -> bool {
        matches!(
            self,
            Self::ExclusiveAccess
                | Self::ExclusiveAccessRegistrantsOnly
                | Self::ExclusiveAccessAllRegistrants
        )
    }

    fn admits_registrants(self) -> bool {
        !matches!(self, Self::WriteExclusive | Self::ExclusiveAccess)
    }

    fn is_held_by_all(self) -> bool {
        matches!(self, Self::WriteExclusiveAllRegistrants | Self::ExclusiveAccessAllRegistrants)
    }
}
