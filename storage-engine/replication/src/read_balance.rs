//! Selects the replica that serves a read: the nearest one, unless its queue is much longer than another's.
//!
//! Queue lengths are counted per core and device, over all shards and volumes. Counts per shard would be almost always
//! zero on a large volume, and counts shared between cores would contend.
//!
//! The devices of another node are not known. Its reads are counted separately for each local device that they relieve,
//! so that a node with eight devices is not given the share of one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use uuid::Uuid;

use crate::member::Member;
use crate::peer::Location;

/// Number of additional queued reads that are preferred to a call to another core.
const CROSS_CORE_PENALTY: u32 = 1;

/// Number of additional queued reads that are preferred to a network round trip. The concurrent slices of one large
/// command stay local.
const NETWORK_PENALTY: u32 = 4;

/// The reads that one core has in flight on a device or node.
#[derive(Debug, Default)]
pub(crate) struct ReadQueue(Cell<u32>);

/// Counts a read as in flight until dropped.
pub(crate) struct ReadGuard(Rc<ReadQueue>);

impl Drop for ReadGuard {
    #[inline]
    fn drop(&mut self) {
        self.0.0.update(|reads| reads - 1);
    }
}

/// A local device, a remote instance, or both.
type QueueKey = (Option<Uuid>, Option<Uuid>);

/// All read queues of a core.
#[derive(Debug, Default)]
pub(crate) struct ReadQueues(RefCell<BTreeMap<QueueKey, Weak<ReadQueue>>>);

impl ReadQueues {
    /// Assigns a queue to each member of a shard.
    pub(crate) fn assign<P>(&self, members: &[Rc<Member<P>>]) {
        let key = |location, local_device| match location {
            Location::Core { device } | Location::Node { device } => (Some(device), None),
            Location::Remote { instance } => (local_device, Some(instance)),
        };
        let nearest = members.iter().map(|member| member.location).min();
        let local_device = nearest.and_then(|location| key(location, None).0);
        for member in members {
            member.read_queue.replace(self.queue(key(member.location, local_device)));
        }
    }

    fn queue(&self, key: QueueKey) -> Rc<ReadQueue> {
        let mut queues = self.0.borrow_mut();
        queues.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Rc::default();
            queues.insert(key, Rc::downgrade(&queue));
            queue
        })
    }
}

impl<P> Member<P> {
    /// Returns the cost of another read. The member with the lowest cost is selected.
    pub(crate) fn read_cost(&self) -> (u32, u32) {
        let penalty = match self.location {
            Location::Core { .. } => 0,
            Location::Node { .. } => CROSS_CORE_PENALTY,
            Location::Remote { .. } => CROSS_CORE_PENALTY + NETWORK_PENALTY,
        };
        (self.read_queue.borrow().0.get() + penalty, penalty)
    }

    /// Counts a read as in flight until the guard is dropped.
    pub(crate) fn track_read(&self) -> ReadGuard {
        let queue = Rc::clone(&self.read_queue.borrow());
        queue.0.update(|reads| reads + 1);
        ReadGuard(queue)
    }
}
