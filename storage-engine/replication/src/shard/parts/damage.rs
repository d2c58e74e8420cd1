//! What a shard knows about the damage of its in-sync replicas (PROTOCOL S23).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use ashlar_store::{Blocks, ExtentIndex, Version};

use crate::block_set::BlockSet;
use crate::membership::ReplicaId;
use crate::peer::{Condition, ReplicaReport};

#[derive(Debug, Default)]
pub(crate) struct Damage {
    /// The extents in which one of them has had uncertain blocks.
    uncertain: RefCell<BTreeSet<ExtentIndex>>,
    /// The extents that have yet to be verified and compared.
    pending: RefCell<BTreeSet<ExtentIndex>>,
    /// The version with which each replica last reported an extent, until the extent is repaired. New damage raises it.
    /// Without this, every report would have the extents with lost blocks verified again.
    reported: RefCell<BTreeMap<ExtentIndex, BTreeMap<ReplicaId, Version>>>,
    /// The blocks that the takeover found damaged, and that have been neither read nor written since. Whatever the
    /// takeover could have chosen for them is still correct (PROTOCOL R27).
    unseen: RefCell<BTreeMap<ExtentIndex, BlockSet>>,
}

impl Damage {
    /// Notes the uncertain extents of an in-sync replica.
    pub(crate) fn add(&self, replica: ReplicaId, report: &ReplicaReport) {
        self.add_uncertain(report);
        let mut reported = self.reported.borrow_mut();
        for extent in report.extents.iter().filter(|extent| extent.is_uncertain) {
            let previous = reported.entry(extent.index).or_default().insert(replica, extent.last);
            if previous != Some(extent.last) {
                self.add_pending(extent.index);
            }
        }
    }

    pub(crate) fn add_uncertain(&self, report: &ReplicaReport) {
        if report.condition == Condition::Damaged {
            self.uncertain.borrow_mut().extend(report.uncertain_extents());
        }
    }

    pub(crate) fn add_pending(&self, extent: ExtentIndex) {
        self.pending.borrow_mut().insert(extent);
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.borrow().is_empty()
    }

    /// Returns an extent to verify. Damage that is reported from now on makes it pending again.
    pub(crate) fn take_pending(&self) -> Option<ExtentIndex> {
        self.pending.borrow_mut().pop_first()
    }

    pub(crate) fn mark_repaired(&self, extent: ExtentIndex) {
        self.reported.borrow_mut().remove(&extent);
        self.mark_seen(extent, Blocks::ALL);
    }

    /// Returns whether an in-sync replica is known to have had any uncertain block.
    pub(crate) fn has_uncertain(&self) -> bool {
        !self.uncertain.borrow().is_empty()
    }

    /// Returns whether an in-sync replica is known to have had uncertain blocks in an extent.
    pub(crate) fn is_uncertain(&self, extent: ExtentIndex) -> bool {
        self.uncertain.borrow().contains(&extent)
    }

    /// Notes blocks that the takeover has found damaged. No host may have had access yet.
    pub(crate) fn add_unseen(&self, extent: ExtentIndex, blocks: Blocks) {
        self.unseen.borrow_mut().entry(extent).or_default().add(blocks);
    }

    /// Returns whether a read of `blocks` must be reported with [`Self::mark_seen`].
    #[inline]
    pub(crate) fn has_unseen(&self, extent: ExtentIndex, blocks: Blocks) -> bool {
        let unseen = self.unseen.borrow();
        let Some(unseen) = unseen.get(&extent) else { return false };
        (blocks.first()..blocks.end()).any(|block| unseen.contains(block))
    }

    /// Notes that a host may know the content of `blocks`.
    #[inline]
    pub(crate) fn mark_seen(&self, extent: ExtentIndex, blocks: Blocks) {
        let mut unseen = self.unseen.borrow_mut();
        let Some(remaining) = unseen.get_mut(&extent) else { return };
        remaining.remove(blocks);
        if remaining.is_empty() {
            unseen.remove(&extent);
        }
    }
}
