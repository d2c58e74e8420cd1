//! The state behind the properties that a host can change: CC, and with it CSTS.

use ashlar_nvme::registers::Cc;
use ashlar_reactor::Instant;

/// IOSQES for 64-byte entries.
const SUBMISSION_ENTRY_SHIFT: u8 = 6;
/// IOCQES for 16-byte entries.
const COMPLETION_ENTRY_SHIFT: u8 = 4;

/// Whether the host has requested shutdown since the last reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shutdown {
    NotRequested,
    Requested,
}

/// Mutable property state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Registers {
    pub(super) cc: Cc,
    pub(super) shutdown: Shutdown,
    /// When the controller was last disabled or shut down.
    pub(super) disabled_since: Instant,
}

impl Registers {
    pub(super) fn new(now: Instant) -> Self {
        Self { cc: Cc(0), shutdown: Shutdown::NotRequested, disabled_since: now }
    }

    /// Returns when the controller stopped accepting commands, or `None` if it is running.
    pub(super) fn disabled_since(&self) -> Option<Instant> {
        (!self.is_running()).then_some(self.disabled_since)
    }

    /// Returns whether the controller is enabled and not shut down.
    pub(super) fn is_running(&self) -> bool {
        self.cc.en() && self.shutdown == Shutdown::NotRequested
    }

    /// Returns whether CC.IOSQES and CC.IOCQES match the supported entry sizes (NVME N6).
    pub(super) fn has_valid_entry_sizes(&self) -> bool {
        self.cc.iosqes() == SUBMISSION_ENTRY_SHIFT && self.cc.iocqes() == COMPLETION_ENTRY_SHIFT
    }
}
