//! The shards of a lane: their slots, stages and watermarks (PROTOCOL S1, R5).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_io::World;
use ashlar_io::sync::FifoMutex;
use rustc_hash::FxHashMap;

use super::base::LaneBase;
use super::damage::DamageTracker;
use super::device::LaneDevice;
use super::journal::{Journal, SpaceClass};
use super::log::WriteLog;
use super::metadata::LaneMetadata;
use super::tables::Tables;
use super::tables::extents::ExtentState;
use super::tables::shards::{ShardState, Uncommitted};
use super::types::{ExtentReport, LaneError, ShardMarks, ShardReport, TailRecord};
use crate::format::shard::{ShardSlot, ShardStage};
use crate::format::{Record, Root};
use crate::ids::{Delta, Layer, ShardId, Version};

/// Adds shards to a lane, and keeps their watermarks and what recovery has found.
pub(super) struct Shards<W: World> {
    device: Rc<LaneDevice<W>>,
    journal: Rc<Journal<W>>,
    log: Rc<WriteLog<W>>,
    tables: Rc<RefCell<Tables>>,
    damage: Rc<DamageTracker<W>>,
    reports: Vec<ShardReport>,
    /// The position of each shard in `reports`, until the shard is removed. It may then be added again.
    report_positions: RefCell<FxHashMap<ShardId, usize>>,
    /// The reports that have come with shards from other lanes.
    imported_reports: RefCell<BTreeMap<ShardId, ShardReport>>,
    import_lock: FifoMutex,
}

impl<W: World> Shards<W> {
    pub(super) fn new(base: &LaneBase<W>, metadata: &LaneMetadata<W>, reports: Vec<ShardReport>) -> Rc<Self> {
        let positions =
            reports.iter().enumerate().map(|(position, report)| (report.shard, position)).collect();
        Rc::new(Self {
            device: Rc::clone(&base.device),
            journal: Rc::clone(&base.journal),
            log: Rc::clone(&base.log),
            tables: Rc::clone(&base.tables),
            damage: Rc::clone(&metadata.damage),
            reports,
            report_positions: RefCell::new(positions),
            imported_reports: RefCell::default(),
            import_lock: FifoMutex::new(),
        })
    }

    /// Implements [`crate::lane::Lane::shard`].
    pub(super) async fn shard(&self, id: ShardId) -> Result<ShardSlot, LaneError> {
        self.add_shard(id, ShardStage::Live).await
    }

    /// Implements [`crate::lane::Lane::slot`].
    pub(super) fn slot(&self, id: ShardId) -> Option<ShardSlot> {
        self.tables.borrow().slot(id)
    }

    /// Like [`Shards::shard`], with the stage that the shard gets if it is new.
    pub(super) async fn add_shard(&self, id: ShardId, stage: ShardStage) -> Result<ShardSlot, LaneError> {
        self.journal.wait_for_space(SpaceClass::Ordinary).await?;
        let mut tables = self.tables.borrow_mut();
        if let Some(slot) = tables.slot(id) {
            return Ok(slot);
        }
        // If the shards no longer fit in the root, the next checkpoint would stop the lane.
        let max = Root::shards_max(&self.device.site.layout);
        if tables.shards.len() as u64 >= max {
            return Err(LaneError::TooManyShards { max });
        }
        let slot = tables.unused_slot();
        assert!(!tables.shards.contains_key(&slot), "a new shard displaces no other");
        let state = ShardState { stage, ..ShardState::new(id) };
        let entry = state.entry(slot);
        tables.add_shard(slot, state);
        drop(tables);
        if stage == ShardStage::Live {
            self.damage.damage_if_recreated(id);
        }
        let ticket = self.journal.append(&Record::Shard(entry));
        ticket.done();
        Ok(slot)
    }

    /// Implements [`crate::lane::Lane::reports`].
    pub(super) fn reports(&self) -> &[ShardReport] {
        &self.reports
    }

    /// Implements [`crate::lane::Lane::report`].
    pub(super) fn report(&self, shard: ShardId) -> Option<ShardReport> {
        if let Some(imported) = self.imported_reports.borrow().get(&shard) {
            return Some(imported.clone());
        }
        self.reports.get(*self.report_positions.borrow().get(&shard)?).cloned()
    }

    pub(super) fn import_report(&self, report: ShardReport) {
        self.imported_reports.borrow_mut().insert(report.shard, report);
    }

    /// Implements [`crate::lane::Lane::marks`].
    pub(super) fn marks(&self, shard: ShardSlot) -> Option<ShardMarks> {
        let tables = self.tables.borrow();
        let ShardState { committed, base, .. } = *tables.shards.get(&shard)?;
        Some(ShardMarks { committed, base })
    }

    /// Implements [`crate::lane::Lane::uncommitted`].
    pub(super) fn uncommitted(&self, shard: ShardSlot) -> Vec<TailRecord> {
        let tables = self.tables.borrow();
        let Some(state) = tables.shards.get(&shard) else { return Vec::new() };
        state.uncommitted.iter().map(Uncommitted::report).collect()
    }

    /// Implements [`crate::lane::Lane::size_changes`].
    pub(super) fn size_changes(&self) -> u64 {
        self.tables.borrow().size_changes()
    }

    /// Implements [`crate::lane::Lane::extent_count`].
    pub(super) fn extent_count(&self, shard: ShardSlot) -> u64 {
        self.tables.borrow().extent_count(shard)
    }

    /// Implements [`crate::lane::Lane::extents`].
    pub(super) fn extents(&self, shard: ShardSlot) -> Vec<ExtentReport> {
        let mut extents = self.extents_and_packs(shard);
        extents.retain(|extent| !extent.index.is_pack());
        self.damage.add_uncertain_extents(shard, Delta::through(Layer(u32::MAX)), &mut extents);
        extents
    }

    pub(super) fn extents_and_packs(&self, shard: ShardSlot) -> Vec<ExtentReport> {
        self.tables.borrow().extent_reports(shard)
    }

    /// Implements [`crate::lane::Lane::mark_committed`].
    pub(super) fn mark_committed(&self, shard: ShardSlot, version: Version) {
        if !self.damage.state().is_absent() {
            self.damage.limit_damaged_versions(shard, version);
        }
        self.tables.borrow_mut().mark_committed(shard, version);
    }

    /// Implements [`crate::lane::Lane::set_base`].
    pub(super) async fn set_base(&self, shard: ShardSlot, base: Version) -> Result<(), LaneError> {
        self.update(shard, |state| state.base = base).await
    }

    /// Durably changes the entry of a shard, if the lane has it. `change` runs once the journal has space.
    pub(super) async fn update(
        &self,
        slot: ShardSlot,
        change: impl FnOnce(&mut ShardState),
    ) -> Result<(), LaneError> {
        self.journal.wait_for_space(SpaceClass::Reserve).await?;
        let entry = {
            let mut tables = self.tables.borrow_mut();
            let Some(state) = tables.shards.get_mut(&slot) else { return Ok(()) };
            let committed = state.committed;
            change(state);
            debug_assert_eq!(state.committed, committed, "only a commit moves the commit watermark");
            state.entry(slot)
        };
        let ticket = self.journal.append(&Record::Shard(entry));
        ticket.done();
        self.journal.wait_durable(&ticket).await?;
        self.log.flush().await
    }

    /// Implements [`crate::lane::Lane::shards`].
    pub(super) fn shards(&self) -> BTreeMap<ShardSlot, ShardId> {
        self.tables.borrow().shards.iter().map(|(slot, state)| (*slot, state.id)).collect()
    }

    /// Implements [`crate::lane::Lane::contains`].
    pub(super) fn contains(&self, extent: crate::ids::ExtentId) -> bool {
        let tables = self.tables.borrow();
        tables.find(extent).is_some_and(|physical| {
            matches!(tables.info(physical).state, ExtentState::Allocated | ExtentState::Allocating)
        })
    }

    /// Keeps the report of a shard that is being removed from describing a successor with the same ID.
    pub(super) fn forget_report(&self, slot: ShardSlot) {
        if let Some(id) = self.tables.borrow().shard_id(slot) {
            self.report_positions.borrow_mut().remove(&id);
            self.imported_reports.borrow_mut().remove(&id);
        }
    }

    /// Returns the lock that serializes imports, shard deletions and the steps of space reclamation.
    pub(super) fn import_lock(&self) -> &FifoMutex {
        &self.import_lock
    }

    /// Implements [`crate::lane::Lane::stage`].
    pub(super) fn stage(&self, id: ShardId) -> Option<ShardStage> {
        Some(self.tables.borrow().shards.get(&self.slot(id)?)?.stage)
    }
}
