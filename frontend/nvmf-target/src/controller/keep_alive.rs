//! The keep-alive timeout, and the idle timeout of discovery controllers.

use std::time::Duration;

use super::shared::ControllerKind;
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

/// Returns for how long the host may be idle, or `None` if there is no limit.
///
/// Keep-alive is traffic based (NVMe Base 2.0 §3.9): a host that was active in one interval may be idle for all of the
/// next, so the timeout is twice KATO.
pub(super) fn idle_timeout(kato_ms: u32, kind: ControllerKind) -> Option<Duration> {
    let timeout = 2 * Duration::from_millis(kato_ms.into());
    match (kato_ms, kind) {
        (0, ControllerKind::Io) => None,
        (0, ControllerKind::Discovery) => Some(limits::DISCOVERY_IDLE_TIMEOUT),
        (_, ControllerKind::Io) => Some(timeout),
        (_, ControllerKind::Discovery) => Some(timeout.min(limits::DISCOVERY_IDLE_MAX)),
    }
}
