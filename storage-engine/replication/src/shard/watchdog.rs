//! Detects replica timeouts (design §7).
//!
//! While requests are in flight, one task per shard group checks the age of the oldest. This avoids a timer per
//! request. A replica is not late while its requests are in transit on a full link (PROTOCOL R35).

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Context;
use std::time::Duration;

use ashlar_io::{Instant, World};

use super::group::ShardGroup;
use super::state::ShardState;
use crate::member::Member;
use crate::peer::{Peer, PeerError};
use crate::range_lock::RangeLock;
use crate::slots::{GroupSlot, MemberSet};

/// A replica that does not respond within this time has failed. Leaves time to remove a hung replica within 5 s.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(4);

impl<W: World, P: Peer<W>> ShardGroup<W, P> {
    /// Records that the owner of `lock` is waiting for `members`, until [`RangeLock::clear_pending`].
    #[inline(always)]
    pub(super) fn watch(self: &Rc<Self>, lock: &RangeLock, members: MemberSet, context: &Context<'_>) {
        lock.set_pending(members, self.world.now(), context);
        if !self.watchdog_running.replace(true) {
            self.start_watchdog();
        }
    }

    #[cold]
    fn start_watchdog(self: &Rc<Self>) {
        let weak = Rc::downgrade(self);
        let world = self.world.clone();
        // The maximum interval lets the task exit soon after the last request. A timeout is reported repeatedly at the
        // minimum interval, because a report can be ignored while another membership change is pending.
        let interval_min = REPLICA_TIMEOUT / 8;
        let interval_max = REPLICA_TIMEOUT / 4;
        let task = async move {
            let mut interval = interval_max;
            loop {
                if let Some(group) = weak.upgrade() {
                    group.watchdog_clock.sleep(world.now() + interval + interval_min);
                }
                world.sleep(interval).await;
                let Some(group) = weak.upgrade() else { return };
                debug_assert!(group.watchdog_running.get(), "a group has at most one watchdog");
                group.watchdog_clock.wake(world.now());
                let Some(oldest) = group.locks.oldest_wait() else {
                    group.watchdog_running.set(false);
                    return;
                };
                let now = world.now();
                let waited = now.since(oldest.max(group.watchdog_clock.resumed_at(now)));
                interval = if waited >= REPLICA_TIMEOUT {
                    group.for_each_late(REPLICA_TIMEOUT, |shard, member| {
                        shard.member_failed(member, PeerError::TimedOut)
                    });
                    interval_min
                } else {
                    (REPLICA_TIMEOUT - waited).clamp(interval_min, interval_max)
                };
            }
        };
        self.world.spawn(task);
    }

    /// Visits every replica with a request outstanding for at least `timeout`, unless it is in transit.
    pub(crate) fn for_each_late(
        &self,
        timeout: Duration,
        mut visit: impl FnMut(&Rc<ShardState<W, P>>, &Rc<Member<P>>),
    ) {
        let now = self.world.now();
        if now.since(self.watchdog_clock.resumed_at(now)) < REPLICA_TIMEOUT {
            return;
        }
        let timeout_ns = u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX);
        let late = self.locks.pending_since(Instant::from_ns(now.as_ns().saturating_sub(timeout_ns)));
        self.for_each_member(late, |shard, member| {
            if !member.peer.is_in_transit(timeout) {
                visit(shard, member);
            }
        });
    }

    /// Visits every replica with an outstanding request.
    pub(crate) fn for_each_pending(&self, visit: impl FnMut(&Rc<ShardState<W, P>>, &Rc<Member<P>>)) {
        self.for_each_member(self.locks.pending_since(self.world.now()), visit);
    }

    /// Visits every replica that has kept a range locked for at least `age`, even if each of its requests
    /// completes in time. Must be called periodically.
    pub(crate) fn for_each_delaying(
        &self,
        age: Duration,
        visit: impl FnMut(&Rc<ShardState<W, P>>, &Rc<Member<P>>),
    ) {
        let now = self.world.now();
        let late = self.locks.pending_under_old_locks(now, age);
        if now.since(self.watchdog_clock.resumed_at(now)) >= age {
            self.for_each_member(late, visit);
        }
    }

    fn for_each_member(
        &self,
        late: BTreeMap<GroupSlot, MemberSet>,
        mut visit: impl FnMut(&Rc<ShardState<W, P>>, &Rc<Member<P>>),
    ) {
        for (slot, late) in late {
            let Some(shard) = self.shard(slot) else { continue };
            let members = shard.members.all();
            for member in members.iter().filter(|member| late.contains(member.slot)) {
                visit(&shard, member);
            }
        }
    }
}
