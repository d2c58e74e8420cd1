//! The commands that track unflushed writes and their loss (PROTOCOL R36, R37).

use std::collections::BTreeMap;

use ashlar_io::{HostIdentity, PrimaryEpoch};
use serde::{Deserialize, Serialize};

use crate::ids::VolumeId;
use crate::snapshots::Proposer;

/// A change to a volume's [`Unflushed`](crate::replicas::Unflushed) record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum UnflushedChange {
    /// The primary has closed the volume, and acknowledges no further writes in its epoch.
    Close {
        proposer: Proposer,
        /// Whether all writes are durable on all in-sync replicas.
        is_flushed: bool,
    },
    /// A takeover continues with replicas that may all have lost unflushed writes.
    Lose { proposer: Proposer },
    /// A takeover has made the replicas identical, and is about to admit host I/O.
    Resume { proposer: Proposer },
    /// Replaces the boots of the volume's hosts, and forgets the omitted ones that have no access.
    SetBoots {
        proposer: Proposer,
        /// The identity of each host, by NQN.
        boots: BTreeMap<String, HostIdentity>,
    },
    /// A host has seen a Flush fail, or has rebooted.
    Inform {
        volume: VolumeId,
        /// Identifies the loss.
        loss: PrimaryEpoch,
        host: HostIdentity,
    },
}
