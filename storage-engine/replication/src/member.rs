//! Per-shard state of one replica.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use ashlar_io::sync::Notify;

use crate::membership::ReplicaId;
use crate::peer::{Location, PeerError};
use crate::read_balance::ReadQueue;
use crate::slots::MemberSlot;
use crate::standing::Proofs;
use crate::timing::{Timers, Timing};

/// The role of a replica in a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// In the in-sync set. Receives every write and serves reads. Can be removed only by a committed membership change.
    InSync,
    /// Fully resynced, and its addition may already be committed. Treated as in sync, but not selected for reads
    /// (PROTOCOL R2).
    Joining,
    /// Receives every write so that it falls no further behind. Dropped on its first failure.
    Attached,
    /// Being queried at the start of a resync. Receives no writes yet. Dropped on its first failure.
    Returning,
    /// Receives no requests.
    Out,
}

impl Role {
    pub(crate) fn receives_writes(self) -> bool {
        !matches!(self, Role::Returning | Role::Out)
    }

    /// Returns whether the shard must wait for the replica until a membership change removes it.
    pub(crate) fn is_required(self) -> bool {
        matches!(self, Role::InSync | Role::Joining)
    }
}

/// A replica of a shard, with its role and in-flight request counts.
#[derive(Debug)]
pub(crate) struct Member<P> {
    pub(crate) replica: ReplicaId,
    pub(crate) peer: Rc<P>,
    pub(crate) location: Location,
    pub(crate) slot: MemberSlot,
    role: Cell<Role>,
    /// Set if the replica failed but is the last one and cannot be removed. Its errors are then returned to the caller.
    pub(crate) is_unremovable: Cell<bool>,
    /// Set once a resync has compared all changed extents. Valid for as long as the replica receives every write.
    pub(crate) is_compared: Cell<bool>,
    /// Set once a resync has asked the replica to freeze its base (PROTOCOL R5).
    pub(crate) has_frozen_base: Cell<bool>,
    /// Set if the replica was joining and accepted an update that the last in-sync replica rejected. It serves no reads
    /// while a replica without that update is in sync, because a takeover could undo the update (PROTOCOL R5).
    pub(crate) is_ahead: Cell<bool>,
    /// Set while the replica is on record as slow. It then serves only the reads that no other can (CONTROL C19).
    pub(crate) is_slow: Cell<bool>,
    /// Set if the replica's last report said so (PROTOCOL S35).
    pub(crate) is_read_only: Cell<bool>,
    pub(crate) proofs: RefCell<Proofs>,
    /// Reads in flight on the replica's device or node.
    pub(crate) read_queue: RefCell<Rc<ReadQueue>>,
    /// Updates in flight, including those that the shard no longer waits for.
    updates_in_flight: Cell<u32>,
    drained: Notify,
    pub(crate) round_trips: Timers<Timing>,
    /// The most recent error from this replica.
    pub(crate) failure: RefCell<Option<PeerError>>,
}

impl<P> Member<P> {
    pub(crate) fn new(
        replica: ReplicaId,
        peer: Rc<P>,
        location: Location,
        slot: MemberSlot,
        role: Role,
    ) -> Rc<Self> {
        Rc::new(Self {
            replica,
            peer,
            location,
            slot,
            role: Cell::new(role),
            is_unremovable: Cell::new(false),
            is_compared: Cell::new(false),
            has_frozen_base: Cell::new(false),
            is_ahead: Cell::new(false),
            is_slow: Cell::new(false),
            is_read_only: Cell::new(false),
            proofs: RefCell::default(),
            read_queue: RefCell::default(),
            updates_in_flight: Cell::new(0),
            drained: Notify::new(),
            round_trips: Timers::default(),
            failure: RefCell::new(None),
        })
    }

    #[inline]
    pub(crate) fn role(&self) -> Role {
        self.role.get()
    }

    pub(crate) fn is_remote(&self) -> bool {
        matches!(self.location, Location::Remote { .. })
    }

    /// Changes the role. A replica can leave at any time, but returns only through each step of a resync.
    pub(crate) fn set_role(&self, role: Role) {
        let previous = self.role.replace(role);
        if role == previous {
            return;
        }
        match role {
            Role::InSync => assert_eq!(previous, Role::Joining, "only a resynced replica becomes in sync"),
            Role::Joining => assert!(
                previous.receives_writes() && self.is_compared.get(),
                "a joining replica was compared, and has received every write since"
            ),
            Role::Attached => {
                assert_ne!(previous, Role::Out, "a replica is queried before it receives writes again")
            }
            Role::Returning => {
                debug_assert_eq!(previous, Role::Out, "a replica that receives writes does not return")
            }
            Role::Out => {}
        }
    }

    /// Counts an update as in flight until the guard is dropped.
    pub(crate) fn track_update(self: &Rc<Self>) -> UpdateGuard<P> {
        self.updates_in_flight.set(self.updates_in_flight.get() + 1);
        UpdateGuard(Rc::clone(self))
    }

    pub(crate) fn has_updates_in_flight(&self) -> bool {
        self.updates_in_flight.get() > 0
    }

    /// Waits until every update sent to the replica has finished (PROTOCOL R6).
    pub(crate) async fn drained(&self) {
        while self.has_updates_in_flight() {
            self.drained.notified().await;
        }
    }
}

/// Guard returned by [`Member::track_update`].
#[derive(Debug)]
pub(crate) struct UpdateGuard<P>(Rc<Member<P>>);

impl<P> UpdateGuard<P> {
    pub(crate) fn member(&self) -> &Member<P> {
        &self.0
    }
}

impl<P> Drop for UpdateGuard<P> {
    fn drop(&mut self) {
        let remaining = self.0.updates_in_flight.get() - 1;
        self.0.updates_in_flight.set(remaining);
        if remaining == 0 {
            self.0.drained.notify_all();
        }
    }
}
