//! Membership of a shard in a list for the duration of a request.

use std::cell::RefCell;

use crate::format::shard::ShardSlot;

/// Keeps a shard in a list, such as that of the pinned shards, until dropped.
pub(super) struct ShardGuard<'a> {
    shards: &'a RefCell<Vec<ShardSlot>>,
    shard: ShardSlot,
}

impl<'a> ShardGuard<'a> {
    pub(super) fn new(shards: &'a RefCell<Vec<ShardSlot>>, shard: ShardSlot) -> Self {
        shards.borrow_mut().push(shard);
        Self { shards, shard }
    }
}

impl Drop for ShardGuard<'_> {
    fn drop(&mut self) {
        let mut shards = self.shards.borrow_mut();
        let index =
            shards.iter().position(|shard| *shard == self.shard).expect("only its guard removes a shard");
        shards.swap_remove(index);
    }
}
