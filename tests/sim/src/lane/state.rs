//! The state of the lane scenario that its workers share.

use std::cell::Cell;
use std::collections::BTreeSet;

use ashlar_io::sync::Notify;
use ashlar_sim::model::Model;
use ashlar_store::ExtentId;

use super::shard::Shard;

pub(super) struct State {
    pub(super) model: Model,
    pub(super) shards: Vec<Shard>,
    /// Whether durable data was deliberately damaged.
    pub(super) damaged: bool,
    /// Whether that was a journal block without a copy.
    pub(super) has_lost_records: bool,
    /// Blocks that could not be read.
    pub(super) lost: BTreeSet<(ExtentId, u32)>,
    /// Blocks whose next write is forged to have a reserved checksum value (PROTOCOL S4). Each is forged only once,
    /// because recovery treats equal checksums as equal data.
    pub(super) to_forge: BTreeSet<u64>,
}

impl State {
    /// Returns whether to forge this write of `address`, at most once per block.
    pub(super) fn should_forge(&mut self, address: u64) -> bool {
        self.to_forge.remove(&address)
    }
}

/// State shared between one process and the scenario.
#[derive(Default)]
pub(super) struct ProcessState {
    /// Set to stop the workload and close the lanes.
    pub(super) closing: Cell<bool>,
    /// Notified on each acknowledged update.
    pub(super) acknowledged: Notify,
    /// Number of running workers.
    pub(super) workers: Cell<u32>,
    /// Notified when `workers` or `closed` changes.
    pub(super) changed: Notify,
    pub(super) closed: Cell<bool>,
}
