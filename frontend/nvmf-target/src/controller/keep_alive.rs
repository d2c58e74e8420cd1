//! Association timeouts: keep-alive, idle discovery and disabled controllers.

use std::time::Duration;

use ashlar_reactor::Instant;

use super::{Controller, ControllerKind, ControllerState};
use crate::limits;

/// Rounds a requested KATO up to the keep-alive granularity (NVME N7). 0 (disabled) stays 0.
pub(super) fn granted_ms(requested_ms: u32) -> u32 {
    let unit = granularity_ms();
    match requested_ms.div_ceil(unit).checked_mul(unit) {
        Some(granted) => granted,
        None => u32::MAX - u32::MAX % unit,
    }
}

/// Returns the keep-alive granularity (KAS) in milliseconds.
pub(super) const fn granularity_ms() -> u32 {
    limits::KEEP_ALIVE_GRANULARITY.as_millis() as u32
}

impl Controller {
    /// Returns when the association expires unless the host sends more traffic, or `None` if it never does. Call it
    /// again at that time and after every Property Set and Set Features, because the deadline may have moved. A stalled
    /// core must process pending input first (NVME N7).
    ///
    /// Keep-alive is traffic based (NVMe Base 2.0 §3.9): a host that was active in one interval may be idle for all of
    /// the next, so the timeout is twice KATO.
    pub fn expires_at(&self) -> Option<Instant> {
        if self.shared.state() == ControllerState::Ended {
            return None;
        }
        let last_activity = self.shared.last_activity().max(self.created);
        let idle_deadline = match (self.kato_ms.get(), self.shared.kind) {
            (0, ControllerKind::Io) => None,
            (0, ControllerKind::Discovery) => Some(last_activity + limits::DISCOVERY_IDLE_TIMEOUT),
            (kato_ms, ControllerKind::Discovery) => Some(
                last_activity + limits::DISCOVERY_IDLE_MAX.min(2 * Duration::from_millis(kato_ms.into())),
            ),
            (kato_ms, ControllerKind::Io) => Some(last_activity + 2 * Duration::from_millis(kato_ms.into())),
        };
        let disabled_deadline =
            self.registers.get().disabled_since().map(|since| since + limits::DISABLED_ASSOCIATION_TIMEOUT);
        idle_deadline.into_iter().chain(disabled_deadline).min()
    }

    /// Returns the granted KATO in milliseconds; 0 means disabled.
    pub fn kato_ms(&self) -> u32 {
        self.kato_ms.get()
    }
}
