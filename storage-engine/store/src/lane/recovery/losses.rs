//! Determines which shards lost metadata may have described, and marks them as damaged (PROTOCOL S22).
//!
//! | lost | uncertain |
//! |---|---|
//! | a journal block of which a later block has a copy | nothing |
//! | a journal block of which a later block has a summary | the shards in the summary |
//! | any other journal block | all shards, including those that the lane no longer knows |
//! | a table page | the unallocated extents of the shards that had extents in it, or all blocks if one was a pack |
//! | both copies of a pack map | the shard of the pack |

use std::collections::BTreeMap;

use ashlar_io::{Bug, World};

use super::Recovery;
use super::scan::Gap;
use crate::format::shard::ShardSlot;
use crate::format::{Root, ShardDamage, ShardMask};
use crate::ids::{Blocks, Layer, ShardId, Version};
use crate::lane::census::Census;
use crate::lane::damage::state::PLAIN;
use crate::lane::tables::extents::ExtentState;
use crate::lane::types::LaneLocation;

/// What a shard may have lost, in increasing order of uncertainty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    /// Table entries of ordinary extents.
    Homes,
    /// Cells, which may have hidden any block.
    Cells,
    /// Changes of any kind and version.
    Records,
}

/// The metadata that one recovery has found to be lost.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// The journal has to replace both roots.
    pub(super) has_lost_roots: bool,
    /// The shards that had extents in lost table pages, if any page is lost.
    entries: Option<BTreeMap<ShardId, Loss>>,
    /// The shard of each lost pack map.
    pub(super) maps: Vec<ShardSlot>,
    pub(super) gaps: Vec<Gap>,
    /// Another lane owns a slab that the journal acquires, so the records for its extents were ignored.
    pub(super) has_lost_new_slab: bool,
}

impl Losses {
    pub(super) fn any(&self) -> bool {
        self.has_lost_roots
            || self.has_lost_new_slab
            || self.entries.is_some()
            || !self.maps.is_empty()
            || !self.gaps.is_empty()
    }

    /// Compares the counts in `root` with those of the table pages that could be read.
    pub(super) fn set_lost_entries(&mut self, root: &Root, found: &Census) {
        let mut losses = BTreeMap::new();
        for (entry, expected) in root.shards.iter().zip(&root.extent_counts) {
            let found = found.counts(entry.slot);
            if found.packs != expected.packs {
                losses.insert(entry.shard, Loss::Cells);
            } else if found.homes != expected.homes {
                losses.insert(entry.shard, Loss::Homes);
            }
        }
        self.entries = Some(losses);
    }

    fn of(&self, slot: ShardSlot, shard: ShardId) -> Option<Loss> {
        if self.has_lost_new_slab || self.gaps.iter().any(|gap| gap.shards.contains(slot)) {
            return Some(Loss::Records);
        }
        let entries = self.entries.as_ref().and_then(|entries| entries.get(&shard).copied());
        entries.max(self.maps.contains(&slot).then_some(Loss::Cells))
    }
}

impl<W: World> Recovery<W> {
    /// Frees the extents that lost records have left without a shard, or that a later allocation has replaced.
    pub(super) fn free_orphans(&self, losses: &Losses) {
        if losses.gaps.iter().all(|gap| gap.shards == ShardMask::EMPTY) {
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

    /// Marks the shards that are affected by `losses` as damaged.
    pub(super) fn mark_damage(&self, losses: &Losses) {
        let tables = self.tables.borrow();
        let mut state = self.damage.state().state.borrow_mut();
        let LaneLocation { device, lane, .. } = self.device.site;
        state.shards.retain(|shard, _| tables.slot(*shard).is_some());
        if !losses.any() || self.device.world.bug(Bug::ServeUncertainBlocks) {
            return;
        }
        let (restored, lost): (Vec<&Gap>, _) =
            losses.gaps.iter().partition(|gap| gap.shards == ShardMask::EMPTY);
        if let Some(Gap { first, .. }) = restored.first() {
            tracing::warn!(%device, lane, first, count = restored.len(), "restored journal blocks from their copies");
        }
        for Gap { first, count, shards } in lost {
            tracing::error!(%device, lane, first, count, "failed to read journal blocks");
            state.may_lack_shards |= *shards == ShardMask::ALL;
        }
        for (slot, shard) in &tables.shards {
            let Some(mut loss) = losses.of(*slot, shard.id) else { continue };
            // Earlier repairs may have been in the extents that are now lost.
            if let Some(earlier) = state.shards.get(&shard.id) {
                loss = loss.max(if earlier.version.is_some() { Loss::Cells } else { Loss::Records });
            }
            let earlier = state.shards.get(&shard.id).and_then(|earlier| earlier.version);
            // Lost records may have had any version.
            let version = match loss {
                Loss::Records => None,
                Loss::Homes | Loss::Cells => {
                    Some(shard.newest_version().max(earlier.unwrap_or(Version::ZERO)))
                }
            };
            let mut damage =
                ShardDamage { since: self.journal.next_record(), version, ..ShardDamage::default() };
            if loss == Loss::Homes {
                // The packs and the remaining homes are intact.
                damage.top = Some(Layer::BASE);
                for home in tables.extents_of(*slot).filter(|info| !info.id.is_pack()) {
                    damage.repair(home.id.index, Blocks::ALL, PLAIN);
                }
            }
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
