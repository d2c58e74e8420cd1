//! Makes the replicas of a delta identical again after some have refused an update for lack of space (SNAPSHOTS H6).
//!
//! Zeroing would hide inherited data, and overwritten data exists only on a replica that refused. That replica's blocks
//! are therefore copied to the others, and a replica that cannot take part is removed.

use std::rc::Rc;

use ashlar_io::{Buffer, World};
use ashlar_store::lane::ReadData;

use super::content::Content;
use super::error::ShardError;
use super::state::ShardState;
use crate::history::DeltaExtent;
use crate::member::{Member, Role};
use crate::peer::{Peer, PeerError, UpdateKind};
use crate::range_lock::RangeLock;
use crate::runs::{group_runs, max_read_blocks};

/// What happens to a replica that has no space for the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenFull {
    /// It is removed.
    Remove,
    /// The first such replica becomes the source, because its blocks are valid too.
    Adopt,
}

/// The replica that made a copy fail, whether as its source or its destination.
struct CopyFailure<P> {
    member: Rc<Member<P>>,
    cause: PeerError,
}

impl<P> CopyFailure<P> {
    fn new(member: &Rc<Member<P>>, cause: PeerError) -> Self {
        Self { member: Rc::clone(member), cause }
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Gives all members the content that `source` has for the locked blocks. If `source` has to be removed, they get
    /// that of another in-sync replica.
    ///
    /// # Errors
    /// Fails if the shard is demoted, or if a replica can be neither used nor removed.
    pub(crate) async fn converge(
        self: &Rc<Self>,
        lock: &RangeLock,
        extent: DeltaExtent,
        mut source: Rc<Member<P>>,
        when_full: WhenFull,
    ) -> Result<(), ShardError> {
        debug_assert!(extent.delta.is_some(), "a plain extent is restored by zeroing");
        let mut has_adopted = false;
        loop {
            let Err(CopyFailure { member: failed, cause }) = self.copy_to_others(lock, extent, &source).await
            else {
                return Ok(());
            };
            let is_source = Rc::ptr_eq(&failed, &source);
            let can_adopt = !has_adopted && !is_source && failed.role() == Role::InSync;
            let is_full = can_adopt && matches!(cause, PeerError::NoSpace { .. });
            if is_full && when_full == WhenFull::Adopt {
                source = failed;
                has_adopted = true;
                continue;
            }
            match self.evict(&failed, &cause).await {
                Ok(()) if !is_source => {}
                Ok(()) => match self.members.in_sync().into_iter().next() {
                    Some(next) => source = next,
                    None => return Err(ShardError::Failed { shard: self.id, cause }),
                },
                // The replica must stay, so the others have to follow it.
                Err(ShardError::Failed { .. }) if can_adopt => {
                    source = failed;
                    has_adopted = true;
                }
                Err(error) => {
                    let members = self.members.all();
                    for other in members.iter().filter(|other| !Rc::ptr_eq(other, &failed)) {
                        let _must_stay = self.evict(other, &PeerError::Detached).await;
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Waits until `member` receives no more requests.
    async fn evict(&self, member: &Member<P>, cause: &PeerError) -> Result<(), ShardError> {
        while member.role() != Role::Out {
            self.report_and_back_off(member, cause.clone()).await?;
        }
        self.check_primary()
    }

    async fn copy_to_others(
        self: &Rc<Self>,
        lock: &RangeLock,
        extent: DeltaExtent,
        source: &Rc<Member<P>>,
    ) -> Result<(), CopyFailure<P>> {
        let members = self.members.all();
        for member in &members {
            if !Rc::ptr_eq(member, source) && member.role().receives_writes() {
                self.copy_blocks(lock, extent, source, member).await?;
            }
        }
        Ok(())
    }

    async fn copy_blocks(
        self: &Rc<Self>,
        lock: &RangeLock,
        extent: DeltaExtent,
        source: &Rc<Member<P>>,
        destination: &Rc<Member<P>>,
    ) -> Result<(), CopyFailure<P>> {
        let source_failed = |cause| CopyFailure::new(source, cause);
        let destination_failed = |cause| CopyFailure::new(destination, cause);
        let wanted = self.checksums(source, lock, extent).await.map_err(source_failed)?;
        let found = self.checksums(destination, lock, extent).await.map_err(destination_failed)?;
        // Data is copied even if its checksum matches, because checksums can collide (PROTOCOL R5).
        let difference = |block: u32| {
            let content = self.content(extent, wanted[block as usize]);
            let needs_copy =
                content == Content::Data || content != self.content(extent, found[block as usize]);
            needs_copy.then_some(content)
        };
        for (run, content) in group_runs(lock.blocks(), max_read_blocks::<W>(), difference) {
            let Some(content) = content else { continue };
            let kind = match content.update(run) {
                Some(kind) => kind,
                None => {
                    let read = self.read_with_retry(source, lock, extent.scope(), extent.index, run).await;
                    match read.map_err(source_failed)? {
                        ReadData::Buffer(buffer) => self.write_update(extent.index, run, buffer.freeze()),
                        ReadData::Zeroes => UpdateKind::Zero(run),
                    }
                }
            };
            let cause = match self.apply_to_one(lock, destination, extent, kind).await {
                Ok(()) => continue,
                Err(ShardError::NoSpace { extent, is_temporary, .. }) => {
                    PeerError::NoSpace { extent, is_temporary }
                }
                Err(ShardError::Failed { cause, .. }) => cause,
                Err(_) => PeerError::Detached,
            };
            return Err(destination_failed(cause));
        }
        Ok(())
    }
}
