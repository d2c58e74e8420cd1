//! Advances the *complete* and *committed* watermarks, and tells the replicas (PROTOCOL S1).

use std::rc::Rc;

use ashlar_io::{Bug, World};
use ashlar_store::Version;

use super::state::ShardState;
use crate::member::Member;
use crate::peer::{Peer, PeerError};

/// Returns whether `member` is the last in-sync replica, and fails all requests until the volume is opened again.
fn has_stopped<P>(member: &Member<P>) -> bool {
    member.is_unremovable.get()
        && matches!(*member.failure.borrow(), Some(PeerError::Stopped { .. } | PeerError::Detached))
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Marks `version` as complete or permanently abandoned.
    pub(crate) fn finish(self: &Rc<Self>, version: Version) {
        let advanced = self.versions.finish(version);
        if self.volatile() {
            self.mark_dirty();
        } else if let Some(complete) = advanced {
            self.commit(complete);
        }
    }

    /// Marks `version` as abandoned after even its no-op has failed.
    pub(crate) fn abandon(self: &Rc<Self>, version: Version) {
        if self.members.current().iter().any(|member| has_stopped(member)) {
            // Nothing can be committed any more, and no host relies on this update. If it made the shard dirty, a
            // volume without unflushed writes would report a loss (PROTOCOL R36).
            self.versions.finish(version);
        } else {
            self.finish(version);
        }
    }

    /// Advances the commit watermark. All updates up to `version` must be durable on all replicas.
    pub(crate) fn commit(&self, version: Version) {
        let is_recovered = self.versions.covers_recovery(version);
        if version <= self.versions.committed() || !(is_recovered || self.world.bug(Bug::CommitBeforeEqual)) {
            return;
        }
        // An update that failed on the last in-sync replica is complete, but only joining replicas have it.
        let has_diverged = |member: &Rc<Member<P>>| {
            has_stopped(member) || (member.is_ahead.get() && member.role().receives_writes())
        };
        if self.members.current().iter().any(has_diverged) && !self.world.bug(Bug::CommitWithoutLastReplica) {
            return;
        }
        if self.tracking.holds_watermark() {
            self.tracking.hold_back(version);
            self.start_due_tracking();
            return;
        }
        self.versions.commit(version);
        for member in self.members.current().iter().filter(|member| member.role().receives_writes()) {
            member.peer.set_committed(version);
        }
    }

    /// Waits until all updates that already have a version are complete, or the shard is demoted.
    pub(crate) async fn wait_complete(&self) {
        let newest = self.versions.newest();
        while self.versions.complete() < newest && self.demoted_by().is_none() {
            self.versions.advanced().await;
        }
    }
}
