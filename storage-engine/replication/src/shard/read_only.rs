//! Refuses updates while all in-sync replicas are on devices that take no writes (PROTOCOL S35).
//!
//! Such an update is refused before it has a version. If it failed on the replica instead, it would restart the resync
//! that is saving the data, and advance a watermark that the replica cannot store.
//!
//! Once a writable replica is in sync, updates go to all, and the read-only ones leave the set like any that fails.

use std::rc::Rc;

use ashlar_io::World;

use super::error::ShardError;
use super::state::ShardState;
use crate::member::Member;
use crate::peer::Peer;

impl<W: World, P: Peer<W>> ShardState<W, P> {
    pub(crate) fn mark_read_only(&self, member: &Member<P>) {
        member.is_read_only.set(true);
        self.may_be_read_only.set(true);
    }

    /// Fails if no in-sync replica can store an update.
    #[inline]
    pub(crate) fn check_writable(self: &Rc<Self>) -> Result<(), ShardError> {
        if self.may_be_read_only.get() { self.check_members() } else { Ok(()) }
    }

    /// Fails if a power loss could still change what a read-only replica has, although it accepts flushes.
    pub(super) async fn check_flushable(self: &Rc<Self>) -> Result<(), ShardError> {
        for member in self.members.in_sync().iter().filter(|member| member.is_read_only.get()) {
            let report = self.report(member, &self.watch_lock()).await;
            let report = report.map_err(|cause| ShardError::Failed { shard: self.id, cause })?;
            if report.has_unflushable_updates {
                return Err(ShardError::Unflushable { shard: self.id });
            }
        }
        Ok(())
    }

    #[cold]
    fn check_members(self: &Rc<Self>) -> Result<(), ShardError> {
        let in_sync = self.members.in_sync();
        let read_only = in_sync.iter().filter(|member| member.is_read_only.get()).count();
        self.may_be_read_only.set(read_only > 0);
        if read_only > 0 && read_only == in_sync.len() { Err(self.refuse_as_read_only()) } else { Ok(()) }
    }

    /// Returns the error for an update, and finds out in the background whether its retry can succeed. A primary is not
    /// told when a shard moves to another device, or when a device is reopened.
    #[cold]
    fn refuse_as_read_only(self: &Rc<Self>) -> ShardError {
        if !self.is_querying_access.replace(true) {
            self.world.spawn(Rc::clone(self).query_access());
        }
        ShardError::ReadOnly { shard: self.id }
    }

    async fn query_access(self: Rc<Self>) {
        for member in self.members.in_sync().iter().filter(|member| member.is_read_only.get()) {
            self.is_still_read_only(member).await;
        }
        self.is_querying_access.set(false);
    }

    /// Asks a replica that was read-only whether it still is, and remembers the answer.
    #[cold]
    pub(super) async fn is_still_read_only(self: &Rc<Self>, member: &Member<P>) -> bool {
        let report = self.report(member, &self.watch_lock()).await;
        // After an error, the next update fails too, which has the replica replaced or the volume reopened.
        member.is_read_only.set(report.is_ok_and(|report| report.is_read_only));
        member.is_read_only.get()
    }
}
