//! The lowest parts of a lane, on which all others build.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_io::World;

use super::device::LaneDevice;
use super::flush::FlushCoalescer;
use super::journal::Journal;
use super::journal_sync::JournalSync;
use super::log::WriteLog;
use super::slabs::SlabMap;
use super::stranded::StrandedBlocks;
use super::tables::Tables;
use super::tasks::BackgroundTasks;
use super::write_load::WriteLoad;

/// Handles from which each higher part takes those that it needs when it is built.
pub(super) struct LaneBase<W: World> {
    pub(super) device: Rc<LaneDevice<W>>,
    pub(super) tasks: Rc<BackgroundTasks<W>>,
    pub(super) slabs: Arc<SlabMap>,
    pub(super) flushes: Rc<FlushCoalescer<W>>,
    pub(super) journal: Rc<Journal<W>>,
    pub(super) load: Rc<WriteLoad>,
    pub(super) stranded: Rc<StrandedBlocks<W>>,
    pub(super) log: Rc<WriteLog<W>>,
    pub(super) journal_sync: Rc<JournalSync<W>>,
    pub(super) tables: Rc<RefCell<Tables>>,
}

impl<W: World> LaneBase<W> {
    /// Builds the write log and the other parts around a recovered journal and its tables.
    pub(super) fn new(
        device: Rc<LaneDevice<W>>,
        slabs: Arc<SlabMap>,
        flushes: Rc<FlushCoalescer<W>>,
        journal: Rc<Journal<W>>,
        tables: Tables,
    ) -> Self {
        let load = Rc::clone(&journal.load);
        let tables = Rc::new(RefCell::new(tables));
        let stranded = StrandedBlocks::new(Rc::clone(&device), Rc::clone(&tables));
        let log = WriteLog::new(
            Rc::clone(&device),
            Rc::clone(&journal),
            Rc::clone(&flushes),
            Rc::clone(&load),
            Rc::clone(&stranded),
        );
        let journal_sync = JournalSync::new(Rc::clone(&device), Rc::clone(&journal), Rc::clone(&log));
        let tasks = BackgroundTasks::new(device.world.clone());
        Self { device, tasks, slabs, flushes, journal, load, stranded, log, journal_sync, tables }
    }
}
