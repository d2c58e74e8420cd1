//! The Raft snapshots that a member is sending and receiving.

use std::collections::BTreeMap;

use raft::eraftpb::Message;
use serde::{Deserialize, Serialize};

use super::log::Position;
use crate::state::{Row, State};

/// The payload of a Raft snapshot message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Manifest {
    pub(super) chunks: u32,
    /// CRC-32C of all keys and values, in order.
    pub(super) checksum: u32,
}

/// A snapshot that peers can fetch.
#[derive(Debug)]
pub(super) struct OutgoingSnapshot {
    pub(super) position: Position,
    pub(super) chunks: Vec<Vec<Row>>,
    pub(super) idle_ticks: usize,
}

/// A snapshot that is being fetched.
#[derive(Debug)]
pub(super) struct IncomingSnapshot {
    pub(super) message: Message,
    pub(super) position: Position,
    pub(super) manifest: Manifest,
    pub(super) rows: Vec<Row>,
    /// Index of the next expected chunk.
    pub(super) chunk: u32,
    pub(super) idle_ticks: usize,
}

/// A fully received and verified snapshot.
#[derive(Debug)]
pub(super) struct ReceivedSnapshot {
    pub(super) position: Position,
    pub(super) rows: Vec<Row>,
    pub(super) state: State,
}

/// Snapshot transfer counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SnapshotCounts {
    /// Snapshots sent by this member.
    pub sent: u64,
    /// Snapshots installed by this member.
    pub received: u64,
}

/// The state of incoming and outgoing snapshot transfers.
#[derive(Debug, Default)]
pub(super) struct SnapshotTransfers {
    pub(super) counts: SnapshotCounts,
    pub(super) outgoing: Option<OutgoingSnapshot>,
    /// Ticks since the last chunk request, for each member that needs a snapshot.
    pub(super) idle_ticks: BTreeMap<u64, usize>,
    pub(super) incoming: Option<IncomingSnapshot>,
    pub(super) received: Option<ReceivedSnapshot>,
}

impl SnapshotTransfers {
    /// Returns the index of the snapshot being sent, if any. The receiver will need the entries after it.
    pub(super) fn in_flight_index(&self) -> Option<u64> {
        if self.idle_ticks.is_empty() {
            return None;
        }
        self.outgoing.as_ref().map(|outgoing| outgoing.position.index)
    }
}
