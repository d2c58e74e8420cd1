//! Changes the roles of a shard's members when they fail, return, or enter and leave the in-sync set (PROTOCOL R2, R4).

use std::rc::{Rc, Weak};

use ashlar_io::{Bug, PrimaryEpoch, World};

use super::error::ShardError;
use super::state::ShardState;
use crate::in_sync_set::{RETRY_DELAY, SetListener};
use crate::member::{Member, Role};
use crate::membership::{InSyncSet, ReplicaId};
use crate::peer::{Peer, PeerError};

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Adds `replica` as a member. Returns `None` if all slots are in use.
    pub(crate) fn add_member(&self, replica: ReplicaId, peer: Rc<P>, role: Role) -> Option<Rc<Member<P>>> {
        let location = peer.location();
        let member = self.members.add(replica, peer, location, role)?;
        self.group.core.read_queues.assign(&self.members.current());
        Some(member)
    }

    /// Drops a replica that has left the in-sync set. Its in-flight updates finish in the background.
    pub(crate) fn detach(&self, replica: ReplicaId) {
        let Some(member) = self.members.get(replica) else { return };
        assert!(!member.role().is_required(), "a replica leaves the in-sync set before it is dropped");
        member.set_role(Role::Out);
        self.members.remove(&member);
        self.wake_requests();
    }

    /// Handles an error or timeout from a replica.
    pub(crate) fn member_failed(&self, member: &Member<P>, error: PeerError) {
        if let PeerError::Fenced { epoch } = error {
            // The replica is healthy; this primary is stale.
            self.demote(epoch);
            return;
        }
        let reason = error.to_string();
        *member.failure.borrow_mut() = Some(error);
        match member.role() {
            Role::InSync | Role::Joining => {
                if self.world.bug(Bug::DropReplicaBeforeCommit) {
                    member.set_role(Role::Out);
                    self.wake_requests();
                }
                self.failures.report_failure(member.replica, reason);
            }
            Role::Attached | Role::Returning => {
                tracing::debug!(
                    shard = %self.id, replica = %member.replica, reason,
                    "detaching out-of-sync replica after failure"
                );
                member.set_role(Role::Out);
                self.wake_requests();
            }
            Role::Out => {}
        }
    }

    /// Reports the error of a request that must be retried until it succeeds or the replica is removed.
    ///
    /// # Errors
    /// Fails if the shard is demoted or the replica is the last one. Only a takeover can admit its restarted instance.
    pub(crate) async fn report_and_back_off(
        &self,
        member: &Member<P>,
        cause: PeerError,
    ) -> Result<(), ShardError> {
        if member.is_unremovable.get() {
            return Err(ShardError::Failed { shard: self.id, cause });
        }
        self.member_failed(member, cause);
        self.check_primary()?;
        self.world.sleep(RETRY_DELAY).await;
        Ok(())
    }

    /// Once a replica that is ahead (see [`Member::is_ahead`]) is in sync, requests the removal of those that are not.
    fn remove_replicas_behind(&self) {
        let (ahead, behind): (Vec<_>, Vec<_>) =
            self.members.in_sync().into_iter().partition(|member| member.is_ahead.get());
        if behind.is_empty() {
            for member in &ahead {
                member.is_ahead.set(false);
            }
        } else if !ahead.is_empty() {
            for member in behind {
                self.failures.report_failure(member.replica, "replica has missed an update".to_owned());
            }
        }
    }
}

/// Forwards in-sync set changes to a shard. Holds a weak reference, which is upgraded to spawn tasks.
#[derive(Debug)]
pub(crate) struct Listener<W: World, P>(pub(crate) Weak<ShardState<W, P>>);

impl<W: World, P: Peer<W>> SetListener for Listener<W, P> {
    fn apply_set(&self, set: &InSyncSet) {
        let Some(shard) = self.0.upgrade() else { return };
        let members = shard.members.all();
        for replica in &set.members {
            if members.iter().all(|member| member.replica != *replica) {
                shard
                    .failures
                    .report_failure(*replica, format!("replica is not attached to shard {}", shard.id));
            }
        }
        for member in members {
            member.is_unremovable.set(false);
            let role = match (set.contains(member.replica), member.role()) {
                (true, Role::InSync | Role::Joining) => Role::InSync,
                (true, role) => {
                    // Never trust a replica that this shard has not resynced.
                    shard.failures.report_failure(
                        member.replica,
                        format!("replica is not resynced for shard {}", shard.id),
                    );
                    role
                }
                // The replica failed on another shard. This shard is intact and keeps writing to it (PROTOCOL R4).
                (false, Role::InSync | Role::Joining) if member.failure.borrow().is_none() => Role::Attached,
                (false, Role::InSync | Role::Joining) => Role::Out,
                (false, role) => role,
            };
            member.set_role(role);
            assert!(
                role != Role::InSync || set.contains(member.replica),
                "only members of the committed set serve reads"
            );
        }
        shard.remove_replicas_behind();
        shard.wake_requests();
        shard.update_tracking();
    }

    fn demote(&self, epoch: PrimaryEpoch) {
        if let Some(shard) = self.0.upgrade() {
            shard.demote(epoch);
        }
    }

    fn removal_rejected(&self, replica: ReplicaId) {
        let Some(shard) = self.0.upgrade() else { return };
        if let Some(member) = shard.members.get(replica) {
            member.is_unremovable.set(true);
            if matches!(*member.failure.borrow(), Some(PeerError::Stopped { .. }))
                && !shard.world.bug(Bug::IgnoreStoppedLastReplica)
            {
                shard.group.has_stopped_replica.set(true);
            }
            shard.wake_requests();
        }
    }
}
