//! Turns requests for volumes into commands. All choices are made here, so that applying is deterministic.

pub(super) mod clone;
pub(super) mod create;
pub(super) mod fit;
mod resize;
pub(super) mod update;
