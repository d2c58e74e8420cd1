//! The hosts that a volume admits, and the registrations of CSI node plugins.

pub(super) mod admission;
pub(super) mod presence;
pub(super) mod registrations;
