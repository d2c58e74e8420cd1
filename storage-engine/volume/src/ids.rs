//! Identifiers of the lanes of a node.

use std::fmt;
use std::ops::RangeInclusive;

use ashlar_io::{CoreId, DeviceId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Position of a lane on its device, from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct LaneIndex(pub(crate) u32);

impl LaneIndex {
    /// Returns the indices in ascending order, to be zipped with the lanes of a device.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        (0..).map(Self)
    }

    pub(crate) fn as_usize(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for LaneIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a lane within the node. Orders by device first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LaneId {
    pub(crate) device: DeviceId,
    pub(crate) index: LaneIndex,
}

impl LaneId {
    pub(crate) const MIN: Self = Self::new(DeviceId(Uuid::nil()), 0);
    pub(crate) const MAX: Self = Self::new(DeviceId(Uuid::max()), u32::MAX);

    pub(crate) const fn new(device: DeviceId, index: u32) -> Self {
        Self { device, index: LaneIndex(index) }
    }

    /// Returns the range that contains exactly the lanes of `device`.
    pub(crate) fn all_on(device: DeviceId) -> RangeInclusive<Self> {
        Self::new(device, 0)..=Self::new(device, u32::MAX)
    }
}

/// A lane and the core that runs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LaneAddress {
    pub(crate) core: CoreId,
    pub(crate) lane: LaneId,
}
