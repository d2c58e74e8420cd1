//! Moves a shard to another lane in batches (PROTOCOL V1). `export` is the source side and `import` the other.

mod export;
mod import;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_io::{Data, World};

use super::allocator::Allocator;
use super::base::LaneBase;
use super::checkpoint::Checkpointer;
use super::checksums::Checksums;
use super::damage::DamageTracker;
use super::device::LaneDevice;
use super::exports::Exports;
use super::journal::Journal;
use super::journal_sync::JournalSync;
use super::layer_index::LayerIndex;
use super::layer_types::Lineage;
use super::layers::Layers;
use super::layers::deletions::DeletedSnapshots;
use super::log::WriteLog;
use super::metadata::LaneMetadata;
use super::read::BlockReader;
use super::shards::Shards;
use super::stranded::StrandedBlocks;
use super::tables::Tables;
use super::tables::shards::Uncommitted;
use super::types::{ExtentReport, ShardMarks, ShardReport};
use super::write::BlockWriter;
use crate::checksum::Checksum;
use crate::format::{ShardDamage, Tag};
use crate::ids::{Blocks, ExtentIndex, ShardId};

/// Handling of blocks that the source device cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadSectors {
    /// Fail, because the device may have the only copy, unless [`Lane::accept_unreadable`] has named the blocks.
    ///
    /// [`Lane::accept_unreadable`]: crate::lane::Lane::accept_unreadable
    Fail,
    /// Copy them as corrupt blocks, so that they are repaired from another replica.
    MarkLost,
}

/// Consecutive blocks that all hold data or are all zeroed, or cells of a pack that one tag describes.
#[derive(Debug)]
struct Run<D> {
    extent: ExtentIndex,
    blocks: Blocks,
    data: Option<(D, Vec<Checksum>)>,
    /// Set if the extent is a pack.
    tag: Option<Tag>,
}

/// A part of a shard's data, for [`Lane::import`].
///
/// [`Lane::import`]: crate::lane::Lane::import
#[derive(Debug)]
pub struct Batch<D> {
    /// Extents to free before the runs are applied.
    freed: BTreeSet<ExtentIndex>,
    runs: Vec<Run<D>>,
}

impl<D: Data> Batch<D> {
    /// Returns the size of the data in bytes.
    pub fn bytes(&self) -> u64 {
        self.runs.iter().filter_map(|run| run.data.as_ref()).map(|(data, _)| data.len() as u64).sum()
    }
}

/// Everything that replication knows about a shard besides its data, for [`Lane::finish_import`].
///
/// [`Lane::finish_import`]: crate::lane::Lane::finish_import
#[derive(Debug)]
pub struct ShardMetadata {
    marks: ShardMarks,
    extents: Vec<ExtentReport>,
    uncommitted: Vec<Uncommitted>,
    /// What recovery has found, without which the destination would report all uncommitted records as valid.
    report: Option<ShardReport>,
    deleted: Option<DeletedSnapshots>,
    lineage: Lineage,
    /// The uncertain blocks of a shard that leaves a read-only lane.
    damage: Option<ShardDamage>,
}

/// Copies shards from and to other lanes, and deletes them.
pub(super) struct Transfers<W: World> {
    device: Rc<LaneDevice<W>>,
    journal: Rc<Journal<W>>,
    log: Rc<WriteLog<W>>,
    journal_sync: Rc<JournalSync<W>>,
    tables: Rc<RefCell<Tables>>,
    stranded: Rc<StrandedBlocks<W>>,
    checksums: Rc<Checksums<W>>,
    damage: Rc<DamageTracker<W>>,
    exports: Rc<Exports<W>>,
    index: Rc<LayerIndex<W>>,
    allocator: Rc<Allocator<W>>,
    reader: Rc<BlockReader<W>>,
    writer: Rc<BlockWriter<W>>,
    shards: Rc<Shards<W>>,
    layers: Rc<Layers<W>>,
    checkpointer: Rc<Checkpointer<W>>,
    /// The shards being imported. An import cannot continue after recovery, which may have lost batches.
    imports: RefCell<BTreeSet<ShardId>>,
}

impl<W: World> Transfers<W> {
    pub(super) fn new(
        base: &LaneBase<W>,
        metadata: &LaneMetadata<W>,
        reader: &Rc<BlockReader<W>>,
        writer: &Rc<BlockWriter<W>>,
        shards: &Rc<Shards<W>>,
        layers: &Rc<Layers<W>>,
        checkpointer: &Rc<Checkpointer<W>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            device: Rc::clone(&base.device),
            journal: Rc::clone(&base.journal),
            log: Rc::clone(&base.log),
            journal_sync: Rc::clone(&base.journal_sync),
            tables: Rc::clone(&base.tables),
            stranded: Rc::clone(&base.stranded),
            checksums: Rc::clone(&metadata.checksums),
            damage: Rc::clone(&metadata.damage),
            exports: Rc::clone(&metadata.exports),
            index: Rc::clone(&metadata.index),
            allocator: Rc::clone(&metadata.allocator),
            reader: Rc::clone(reader),
            writer: Rc::clone(writer),
            shards: Rc::clone(shards),
            layers: Rc::clone(layers),
            checkpointer: Rc::clone(checkpointer),
            imports: RefCell::default(),
        })
    }
}
