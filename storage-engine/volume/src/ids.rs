//! Identifiers of the cores and lanes of a node.

use uuid::Uuid;

/// Index of a data core on its node.
pub type CoreId = u16;

/// Device ID and lane number.
pub(crate) type LaneId = (Uuid, u32);
