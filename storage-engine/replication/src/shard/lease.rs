//! Primary-side lease checks and demotion (design D5, PROTOCOL R1, R12).
//!
//! A replaced primary cannot complete any I/O: writes fail because a replica has fenced it, and reads fail because it
//! cannot renew every lease.

use std::rc::Rc;

use ashlar_io::{Bug, PrimaryEpoch, World};

use super::error::ShardError;
use super::state::{Shard, ShardState};
use crate::member::Member;
use crate::peer::Peer;

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Returns an in-sync or joining replica whose lease is not valid.
    #[inline]
    fn expired_lease(&self) -> Option<Rc<Member<P>>> {
        let now = self.world.now();
        let members = self.members.current();
        let mut required = members.iter().filter(|member| member.role().is_required());
        if self.world.bug(Bug::CoverByLocalReplica)
            && required.clone().any(|member| member.peer.has_lease(now))
        {
            return None;
        }
        required.find(|member| !member.peer.has_lease(now)).cloned()
    }

    /// Waits until the leases of all in-sync and joining replicas are valid, renewing them as needed. A read must call
    /// this after its data arrives and before it completes.
    pub(crate) async fn ensure_leases(self: &Rc<Self>) -> Result<(), ShardError> {
        if self.has_leases() { Ok(()) } else { Box::pin(self.renew_leases()).await }
    }

    /// Returns whether [`Self::ensure_leases`] would succeed immediately.
    #[inline]
    pub(super) fn has_leases(&self) -> bool {
        self.demoted_by().is_none() && self.expired_lease().is_none()
    }

    async fn renew_leases(self: &Rc<Self>) -> Result<(), ShardError> {
        loop {
            self.check_primary()?;
            let Some(member) = self.expired_lease() else { return Ok(()) };
            let lock = self.watch_lock();
            match self.call(&member, &lock, member.peer.renew_lease()).await {
                Ok(()) => self.world.yield_now().await,
                Err(error) => self.report_and_back_off(&member, error).await?,
            }
        }
    }
}

impl<W: World, P> Shard<W, P> {
    /// Returns the epoch of the primary that replaced this one, if known.
    pub fn demoted_by(&self) -> Option<PrimaryEpoch> {
        self.0.demoted_by()
    }
}
