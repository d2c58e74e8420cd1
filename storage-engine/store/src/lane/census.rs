//! Counts the extents of each shard in the table pages on the device (PROTOCOL S22).
//!
//! Each root stores the counts. If a page is lost, the shards that had extents in it are those that fall short.

use rustc_hash::FxHashMap;

use crate::format::shard::ShardSlot;
use crate::format::{Entry, ExtentCounts};

/// The owner of an allocated table entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listing {
    Home(ShardSlot),
    Pack(ShardSlot),
}

impl Listing {
    pub(super) fn of(entry: &Entry) -> Option<Self> {
        let allocation = entry.allocation?;
        Some(if allocation.extent.is_pack() {
            Self::Pack(allocation.shard)
        } else {
            Self::Home(allocation.shard)
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct Census(FxHashMap<ShardSlot, ExtentCounts>);

impl Census {
    /// Accounts for a table entry that changes from `old` to `new`.
    pub(super) fn replace(&mut self, old: Option<Listing>, new: Option<Listing>) {
        if old == new {
            return;
        }
        if let Some(old) = old {
            let count = self.count(old);
            *count = count.checked_sub(1).expect("a listed extent has been counted");
        }
        if let Some(new) = new {
            *self.count(new) += 1;
        }
    }

    fn count(&mut self, listing: Listing) -> &mut u32 {
        match listing {
            Listing::Home(shard) => &mut self.0.entry(shard).or_default().homes,
            Listing::Pack(shard) => &mut self.0.entry(shard).or_default().packs,
        }
    }

    /// Returns the number of extents of all shards.
    pub(super) fn total(&self) -> usize {
        self.0.values().map(|counts| (counts.homes + counts.packs) as usize).sum()
    }

    pub(super) fn counts(&self, shard: ShardSlot) -> ExtentCounts {
        self.0.get(&shard).copied().unwrap_or_default()
    }
}
