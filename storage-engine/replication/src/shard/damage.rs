//! Replicas that have lost metadata (PROTOCOL S23).
//!
//! A damaged replica stays in sync, and reads of its uncertain blocks fail like those of corrupt ones. Read repair can
//! therefore combine replicas that are damaged in different places, which removing one of them would prevent. The
//! uncertain extents are reported as suspect, so the verification after the takeover repairs them.

use std::rc::Rc;

use ashlar_io::World;
use ashlar_store::{Delta, ExtentIndex};

use crate::history::DeltaExtent;
use crate::member::Member;
use crate::peer::{Condition, Peer, PeerError, ReplicaReport};
use crate::range_lock::RangeLock;
use crate::shard::ShardState;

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
        } else if let Some(extent) = report.extents.iter().find(|extent| extent.suspect) {
            // Any request without a layer shows that there are none.
            self.checksums(member, lock, DeltaExtent { delta: None, index: extent.index }).await?;
        }
        self.report(member, lock).await
    }

    /// Makes the uncertain extents of the in-sync replicas suspect, in a shard that was opened without recovery. A
    /// replica that fails is examined by its resync.
    pub(crate) async fn find_damage(self: &Rc<Self>) {
        for member in self.in_sync() {
            let lock = self.watch_lock();
            let report = self.initial_report(&member, &lock).await;
            if let Ok(report) = report
                && report.condition == Condition::Damaged
            {
                self.add_damage(&report);
                self.suspects.add(&report);
            }
        }
    }

    /// Returns whether an in-sync replica may have had uncertain blocks in an extent. A lane can lose a pack map long
    /// after the takeover (SNAPSHOTS L6).
    pub(super) async fn is_damaged(self: &Rc<Self>, lock: &RangeLock, extent: ExtentIndex) -> bool {
        if !self.damaged.borrow().contains(&extent) {
            for member in self.in_sync() {
                if let Ok(report) = self.report(&member, lock).await {
                    self.add_damage(&report);
                }
            }
        }
        self.damaged.borrow().contains(&extent)
    }

    /// Notes the extents in which an in-sync replica may have uncertain blocks.
    pub(crate) fn add_damage(&self, report: &ReplicaReport) {
        if report.condition == Condition::Damaged {
            let suspects = report.extents.iter().filter(|extent| extent.suspect);
            self.damaged.borrow_mut().extend(suspects.map(|extent| extent.index));
        }
    }
}
