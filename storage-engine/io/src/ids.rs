//! The identifiers that the control plane and the storage engine share. UUIDs are never reused (PROTOCOL R10).

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

macro_rules! ids {
    ($($(#[$doc:meta])+ $name:ident,)+) => {$(
        $(#[$doc])+
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub Uuid);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    )+};
}

ids! {
    /// Identifies a machine that runs `ashlard`.
    NodeId,
    /// Identifies one run of a node's process. Every restart creates a new instance (PROTOCOL R3).
    Instance,
    /// Identifies a pool: a group of devices of one class on one node.
    PoolId,
    /// Identifies a formatted device. Reformatting assigns a new ID, so leftover blocks fail verification.
    DeviceId,
    /// Identifies a volume.
    VolumeId,
    /// Identifies one replica of one segment.
    ReplicaId,
    /// Identifies a host by a hash of its NQN and its NVMe Host Identifier.
    HostIdentity,
}

impl Instance {
    /// Replaces the instance of an in-sync replica whose device was reopened, and may have lost its volatile cache. No
    /// process has this ID, so the replica counts as restarted (PROTOCOL R3).
    pub const REOPENED: Self = Self(Uuid::from_u128(u128::MAX - 1));
}

/// Numbers the NVMe controllers of one process from 1, in the order in which hosts have connected them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ControllerSerial(pub u64);

/// Zero-based index of a data core on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CoreId(pub u16);

impl CoreId {
    /// The core that every node has, and that therefore runs the tasks which any core could run.
    pub const FIRST: Self = Self(0);

    /// Iterates over the cores of a node that has `count` of them.
    pub fn all(count: u16) -> impl Iterator<Item = Self> + Clone {
        (0..count).map(Self)
    }

    /// Returns the index into per-core tables.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for CoreId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
