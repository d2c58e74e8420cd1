//! What is known about a volume's unflushed writes, and which hosts must learn of their loss (PROTOCOL R36, R37).
//!
//! Nothing here changes while hosts write. A primary that gives the volume up records what it leaves behind, a takeover
//! records whether that may be lost, and the primary that serves the volume next turns the finding into a
//! [`WriteLoss`].

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::{HostIdentity, PrimaryEpoch};
use serde::{Deserialize, Serialize};

use crate::state::is_default;
use crate::volumes::{Volume, WriteCache};

/// Maximum number of a volume's hosts that are recorded, and of those recorded as informed of a loss.
/// It bounds what hosts can add to the volume's record.
pub const LOSS_HOSTS_MAX: usize = 128;

/// What the primary that served a volume last has left in volatile caches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeftInCache {
    /// It still serves the volume, or has ended without saying.
    #[default]
    Unknown,
    Nothing,
    /// It had unflushed writes when it closed the volume in this epoch.
    Writes(PrimaryEpoch),
}

/// A possible loss of acknowledged writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriteLoss {
    /// The writes are from this primary epoch or an earlier one. It is higher for each later loss.
    pub epoch: PrimaryEpoch,
    /// The recorded hosts at that time.
    pub boots: BTreeSet<HostIdentity>,
    /// The hosts that have seen a Flush fail since, or have rebooted.
    pub informed: BTreeSet<HostIdentity>,
}

/// See the [module documentation](self).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Unflushed {
    #[serde(default, skip_serializing_if = "is_default")]
    pub left: LeftInCache,
    /// Whether writes may have been lost since a primary last began to serve the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub may_be_lost: bool,
    /// The identity with which each host, by NQN, was last connected to a serving primary. That of an attachment
    /// changes when its host boots.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub boots: BTreeMap<String, HostIdentity>,
    /// The latest loss. A host that has missed an earlier one still needs only one failed Flush.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<WriteLoss>,
}

impl Unflushed {
    /// Returns whether a primary may acknowledge writes without changing this record first.
    pub fn allows_writes(&self) -> bool {
        self.left == LeftInCache::Unknown && !self.may_be_lost
    }

    /// Returns the epoch that identifies the latest loss.
    pub fn loss_epoch(&self) -> Option<PrimaryEpoch> {
        self.loss.as_ref().map(|loss| loss.epoch)
    }
}

impl Volume {
    /// Returns whether a host that can still send a Flush may have writes that are only in volatile caches.
    pub fn may_have_unflushed_writes(&self) -> bool {
        self.spec.write_cache == WriteCache::WriteBack
            && !self.is_read_only()
            && self.unflushed.left != LeftInCache::Nothing
            && self.grants.has_writer()
    }
}
