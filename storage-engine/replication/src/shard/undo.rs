//! Makes the replicas of a delta identical again after some have refused an update for lack of space (SNAPSHOTS H6).
//!
//! Zeroing would hide inherited data, and overwritten data exists only on a replica that refused. That replica's blocks
//! are therefore copied to the others, and a replica that cannot take part is removed.

use std::rc::Rc;

use ashlar_io::{Buffer, World};
use ashlar_store::Blocks;
use ashlar_store::lane::ReadData;

use crate::history::DeltaExtent;
use crate::member::{Member, Role};
use crate::peer::{Peer, PeerError, UpdateKind};
use crate::range_lock::RangeLock;
use crate::runs::{group_runs, max_read_blocks};
use crate::shard::{ShardError, ShardState};

/// What happens to a replica that has no space for the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenFull {
    /// It is removed.
    Remove,
    /// The first such replica becomes the source, because its blocks are valid too.
    Adopt,
}

/// The replica that made a copy fail, and its error.
type Failure<P> = (Rc<Member<P>>, PeerError);

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Gives all members the content that `source` has for `blocks`. If `source` has to be removed, they get that of
    /// another in-sync replica.
    ///
    /// # Errors
    /// Fails if the shard is demoted, or if a replica can be neither used nor removed.
    pub(crate) async fn converge(
        self: &Rc<Self>,
        mut lock: RangeLock,
        (extent, blocks): (DeltaExtent, Blocks),
        mut source: Rc<Member<P>>,
        when_full: WhenFull,
    ) -> (RangeLock, Result<(), ShardError>) {
        let mut has_adopted = false;
        loop {
            let outcome;
            (lock, outcome) = self.copy_to_others(lock, (extent, blocks), &source).await;
            let Err((failed, cause)) = outcome else { return (lock, Ok(())) };
            let is_source = Rc::ptr_eq(&failed, &source);
            let can_adopt = !has_adopted && !is_source && failed.role.get() == Role::InSync;
            let is_full = can_adopt && matches!(cause, PeerError::NoSpace { .. });
            if is_full && when_full == WhenFull::Adopt {
                source = failed;
                has_adopted = true;
                continue;
            }
            match self.evict(&failed, &cause).await {
                Ok(()) if !is_source => {}
                Ok(()) => match self.in_sync().into_iter().next() {
                    Some(next) => source = next,
                    None => return (lock, Err(ShardError::Failed { shard: self.id, cause })),
                },
                // The replica must stay, so the others have to follow it.
                Err(ShardError::Failed { .. }) if can_adopt => (source, has_adopted) = (failed, true),
                Err(error) => {
                    let members = self.members.borrow().clone();
                    for other in members.iter().filter(|other| !Rc::ptr_eq(other, &failed)) {
                        let _must_stay = self.evict(other, &PeerError::Detached).await;
                    }
                    return (lock, Err(error));
                }
            }
        }
    }

    /// Waits until `member` receives no more requests.
    async fn evict(&self, member: &Member<P>, cause: &PeerError) -> Result<(), ShardError> {
        while member.role.get() != Role::Out {
            self.report_and_back_off(member, cause.clone()).await?;
        }
        self.check_primary()
    }

    async fn copy_to_others(
        self: &Rc<Self>,
        mut lock: RangeLock,
        (extent, blocks): (DeltaExtent, Blocks),
        source: &Rc<Member<P>>,
    ) -> (RangeLock, Result<(), Failure<P>>) {
        let members = self.members.borrow().clone();
        let others = members.iter().filter(|member| !Rc::ptr_eq(member, source));
        for member in others.filter(|member| member.role.get().receives_writes()) {
            let outcome;
            (lock, outcome) = self.copy_blocks(lock, (extent, blocks), source, member).await;
            if outcome.is_err() {
                return (lock, outcome);
            }
        }
        (lock, Ok(()))
    }

    async fn copy_blocks(
        self: &Rc<Self>,
        mut lock: RangeLock,
        (extent, blocks): (DeltaExtent, Blocks),
        source: &Rc<Member<P>>,
        destination: &Rc<Member<P>>,
    ) -> (RangeLock, Result<(), Failure<P>>) {
        let mut checksums = Vec::new();
        for member in [source, destination] {
            match self.checksums(member, &lock, extent).await {
                Ok(found) => checksums.push(found),
                Err(cause) => return (lock, Err((Rc::clone(member), cause))),
            }
        }
        // Data is copied even if its checksum matches, because CRCs can collide (PROTOCOL S13).
        let difference = |block: u32| {
            let [wanted, found] = [0, 1].map(|side| self.content(extent, checksums[side][block as usize]));
            (wanted != found || checksums[0][block as usize].has_data()).then_some(wanted)
        };
        for (run, content) in group_runs(blocks, max_read_blocks::<W>(), difference) {
            let kind = match content.map(|content| content.update(run)) {
                None => continue,
                Some(Some(kind)) => kind,
                Some(None) => {
                    match self.read_with_retry(source, &lock, extent.scope(), extent.index, run).await {
                        Ok(ReadData::Buffer(buffer)) => self.write_update(extent.index, run, buffer.freeze()),
                        Ok(ReadData::Zeroes) => UpdateKind::Zero(run),
                        Err(cause) => return (lock, Err((Rc::clone(source), cause))),
                    }
                }
            };
            let outcome;
            (lock, outcome) = self.apply_to_one(lock, destination, extent, kind).await;
            let cause = match outcome {
                Ok(()) => continue,
                Err(ShardError::NoSpace { extent, is_temporary, .. }) => {
                    PeerError::NoSpace { extent, is_temporary }
                }
                Err(ShardError::Failed { cause, .. }) => cause,
                Err(_) => PeerError::Detached,
            };
            return (lock, Err((Rc::clone(destination), cause)));
        }
        (lock, Ok(()))
    }
}
