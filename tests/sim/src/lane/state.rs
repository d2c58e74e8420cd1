//! The state of the lane scenario that its workers share.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use ashlar_io::sync::Notify;
use ashlar_sim::model::Model;
use ashlar_sim::value::Value;
use ashlar_sim::world::SimWorld;
use ashlar_store::ids::Version;
use ashlar_store::lane::Lane;

use super::shard::Shard;
use super::workload::Target;

pub(super) struct State {
    pub(super) model: Model,
    pub(super) shards: Vec<Shard>,
    /// Whether durable data was deliberately damaged.
    pub(super) damaged: bool,
    /// Whether that was a journal block and its copy, or the newest block, which has none.
    pub(super) has_lost_records: bool,
    /// The data block that was damaged, if any.
    pub(super) corrupt_block: Option<CorruptBlock>,
    /// Every write that has started.
    pub(super) writes: BTreeMap<Value, StartedWrite>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct StartedWrite {
    pub(super) target: Target,
    pub(super) version: Version,
}

/// A block of which one stored copy was damaged, in place or in the write log.
#[derive(Debug, Clone, Copy)]
pub(super) struct CorruptBlock {
    pub(super) extent: u32,
    pub(super) block: u32,
    /// The write whose data the copy held.
    pub(super) version: Version,
}

impl State {
    pub(super) fn is_corrupt(&self, extent: u32, block: u32) -> bool {
        self.corrupt_block.is_some_and(|corrupt| corrupt.extent == extent && corrupt.block == block)
    }
}

/// State shared between one process and the scenario.
#[derive(Default)]
pub(super) struct ProcessState {
    /// Empty until the lanes are open.
    pub(super) lanes: RefCell<Vec<Lane<SimWorld>>>,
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
