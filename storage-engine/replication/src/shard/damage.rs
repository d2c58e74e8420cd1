//! Replicas that have lost metadata (PROTOCOL S23).
//!
//! A damaged replica stays in sync, and reads of its uncertain blocks fail like those of corrupt ones. Read repair can
//! therefore combine replicas that are damaged in different places, which removing one of them would prevent. A
//! replica reports its uncertain extents, and the primary verifies them in the background.

use std::rc::Rc;

use ashlar_io::World;
use ashlar_store::{Checksum, Delta, ExtentIndex};
use futures_util::future::join_all;

use super::error::ShardError;
use super::state::ShardState;
use crate::history::DeltaExtent;
use crate::member::Member;
use crate::peer::{Condition, Peer, PeerError, ReplicaReport};
use crate::range_lock::RangeLock;

/// Number of extents that a shard repairs at once. They share the flushes that each repair waits for.
const CONCURRENT_REPAIRS: usize = 8;

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Returns the report of a replica that may have been reopened. A damaged one is told the highest layer, because it
    /// must otherwise assume that it has lost something in the layers of future snapshots too.
    pub(crate) async fn initial_report(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
    ) -> Result<ReplicaReport, PeerError> {
        let report = self.report(member, lock).await?;
        if report.condition != Condition::Damaged {
            return Ok(report);
        }
        if !self.is_plain() {
            if let Some(&highest) = self.views().last() {
                let view = self.group.history.view(self.id.segment.index, Delta::through(highest));
                self.inventory(member, lock, view).await?;
            }
        } else if let Some(index) = report.uncertain_extents().next() {
            // Any request without a layer shows that there are none.
            self.checksums(member, lock, DeltaExtent { delta: None, index }).await?;
        }
        self.report(member, lock).await
    }

    /// Like [`Self::find_damage`], in a shard that was opened without recovery.
    pub(crate) async fn find_initial_damage(self: &Rc<Self>) {
        for member in self.members.in_sync() {
            let report = self.initial_report(&member, &self.watch_lock()).await;
            self.schedule_repair(&member, report);
        }
    }

    /// Schedules the repair of the uncertain extents of the in-sync replicas. A lane can lose a pack map long after the
    /// takeover (SNAPSHOTS L6).
    pub(crate) async fn find_damage(self: &Rc<Self>) {
        for member in self.members.in_sync() {
            let report = self.report(&member, &self.watch_lock()).await;
            self.schedule_repair(&member, report);
        }
    }

    /// Ignores a replica that has failed, because its resync examines it.
    fn schedule_repair(&self, member: &Member<P>, report: Result<ReplicaReport, PeerError>) {
        if let Ok(report) = report
            && report.condition == Condition::Damaged
        {
            self.damage.add(member.replica, &report);
            self.group.damage_found.notify_one();
        }
    }

    /// Schedules the repair of the rest of an extent if `member`, which has failed a host's read, has lost checksums in
    /// it. They are lost a page at a time (PROTOCOL S4).
    pub(super) async fn find_lost_checksums(
        self: &Rc<Self>,
        member: &Member<P>,
        lock: &RangeLock,
        extent: DeltaExtent,
    ) {
        let checksums = self.checksums(member, lock, extent).await;
        if checksums.is_ok_and(|checksums| checksums.contains(&Checksum::LOST)) {
            self.damage.add_pending(extent.index);
            self.group.damage_found.notify_one();
        }
    }

    /// Returns whether an in-sync replica may have had uncertain blocks in an extent.
    pub(super) async fn is_damaged(self: &Rc<Self>, lock: &RangeLock, extent: ExtentIndex) -> bool {
        if !self.damage.is_uncertain(extent) {
            for member in self.members.in_sync() {
                if let Ok(report) = self.report(&member, lock).await {
                    self.damage.add_uncertain(&report);
                }
            }
        }
        self.damage.is_uncertain(extent)
    }

    /// Verifies, repairs and compares the extents that need it. Lost blocks are listed, and are not an error.
    pub(crate) async fn repair_damage(self: &Rc<Self>) -> Result<(), ShardError> {
        if !self.damage.has_pending() {
            return Ok(());
        }
        // No task is canceled, because it would drop its extent.
        for outcome in join_all((0..CONCURRENT_REPAIRS).map(|_| self.repair_pending())).await {
            outcome?;
        }
        Ok(())
    }

    async fn repair_pending(self: &Rc<Self>) -> Result<(), ShardError> {
        while let Some(extent) = self.damage.take_pending() {
            match self.verify(extent).await {
                Ok(()) => self.damage.mark_repaired(extent),
                Err(ShardError::Unrecovered { .. }) => {}
                Err(error) => {
                    self.damage.add_pending(extent);
                    return Err(error);
                }
            }
            self.world.yield_now().await;
        }
        Ok(())
    }
}
