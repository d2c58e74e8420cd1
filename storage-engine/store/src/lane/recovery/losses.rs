//! Determines which shards lost metadata may have described, and marks them as damaged (PROTOCOL S22).
//!
//! | lost, with its copy | uncertain |
//! |---|---|
//! | a journal block | all shards, including those that the lane no longer knows |
//! | a table page | all shards |
//! | a pack map | the shard of the pack |

use ashlar_io::{Bug, World};

use super::Recovery;
use super::scan::Gap;
use crate::format::ShardDamage;
use crate::format::shard::ShardSlot;
use crate::ids::Version;
use crate::lane::copies::BadCopy;
use crate::lane::tables::extents::ExtentState;
use crate::lane::types::LaneLocation;

/// The metadata that one recovery has found to be bad or lost.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// These alone lose nothing.
    pub(super) bad_copies: Vec<BadCopy>,
    /// The newest root is lost, and its predecessor needed the whole journal.
    pub(super) has_lost_roots: bool,
    /// The root was reconstructed for a salvage, which treats the whole lane as outdated.
    pub(super) is_rootless: bool,
    pub(super) has_lost_table_page: bool,
    /// The shard of each lost pack map.
    pub(super) maps: Vec<ShardSlot>,
    pub(super) gaps: Vec<Gap>,
    /// Another lane owns a slab that the journal acquires, so the records for its extents were ignored.
    pub(super) has_lost_new_slab: bool,
}

impl Losses {
    pub(super) fn any(&self) -> bool {
        self.has_lost_roots || self.has_lost_records() || self.has_lost_table_page || !self.maps.is_empty()
    }

    fn has_lost_records(&self) -> bool {
        self.has_lost_new_slab || !self.gaps.is_empty()
    }

    fn affects(&self, slot: ShardSlot) -> bool {
        self.has_lost_records() || self.has_lost_table_page || self.maps.contains(&slot)
    }
}

impl<W: World> Recovery<W> {
    /// Frees the extents that lost records have left without a shard, or that a later allocation has replaced.
    pub(super) fn free_orphans(&self, losses: &Losses) {
        if losses.gaps.is_empty() && !losses.is_rootless {
            return;
        }
        let mut tables = self.tables.borrow_mut();
        // The removal of a shard was lost, and the shard was added again.
        let replaced = tables.shards.iter().filter(|(slot, state)| tables.slot(state.id) != Some(**slot));
        for slot in Vec::from_iter(replaced.map(|(slot, _)| *slot)) {
            tables.remove_shard(slot);
        }
        let orphans = tables.extents().filter(|(extent, info)| {
            let has_shard =
                tables.shards.get(&info.shard).is_some_and(|shard| shard.id.segment == info.id.segment);
            info.state == ExtentState::Allocated && !(has_shard && tables.find(info.id) == Some(*extent))
        });
        for extent in Vec::from_iter(orphans.map(|(extent, _)| extent)) {
            self.checksums.cache_mut().remove(extent);
            tables.finish_free(extent);
        }
    }

    /// Reports the bad copies. The first checkpoint rewrites those of pages, and drops those in the journal (S33).
    pub(super) fn report_bad_copies(&self, losses: &Losses) {
        // The slab headers were read for the whole device.
        let headers = if self.device.site.lane == 0 { &self.slabs.bad_copies[..] } else { &[] };
        for bad in losses.bad_copies.iter().chain(headers) {
            self.device.report(*bad);
        }
        if !losses.bad_copies.is_empty() {
            self.journal.request_checkpoint();
        }
    }

    /// Marks the shards that are affected by `losses` as damaged.
    pub(super) fn mark_damage(&self, losses: &Losses) {
        let tables = self.tables.borrow();
        let mut state = self.damage.state().state.borrow_mut();
        let LaneLocation { device, lane, .. } = self.device.site;
        state.shards.retain(|shard, _| tables.slot(*shard).is_some());
        if !losses.any() || self.device.world.bug(Bug::ServeUncertainBlocks) {
            return;
        }
        for Gap { first, count } in &losses.gaps {
            tracing::error!(%device, lane, first, count, "failed to read journal blocks");
            state.may_lack_shards = true;
        }
        for (_, shard) in tables.shards.iter().filter(|(slot, _)| losses.affects(**slot)) {
            // Lost records may have had any version.
            let lost_version = match state.shards.get(&shard.id) {
                _ if losses.has_lost_records() => None,
                Some(earlier) => earlier.version,
                None => Some(Version::ZERO),
            };
            let version = lost_version.map(|lost| lost.max(shard.newest_version()));
            // Earlier repairs are dropped, because they may have been in what is now lost.
            let damage = ShardDamage { since: self.journal.next_record(), version, ..ShardDamage::default() };
            state.shards.insert(shard.id, damage);
        }
        if !state.is_empty() {
            tracing::error!(
                %device, lane, shards = state.shards.len(),
                "lane has lost metadata; the affected blocks fail until they are repaired from another replica, \
                 overwritten or accepted"
            );
        }
    }
}
