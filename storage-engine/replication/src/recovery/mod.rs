//! Shard recovery: resolves in-doubt writes before a new primary serves I/O (PROTOCOL R1, R8).
//!
//! 1. Collect a report from every in-sync replica. Remove replicas that are damaged, incomplete or missing committed
//!    writes.
//! 2. For each block with an uncommitted record on any replica, select the newest version that has valid data
//!    (`in_doubt`).
//! 3. *Equalize* the block: write it to all replicas as a new write of the new epoch, even if it is zeroed, freed or
//!    apparently identical everywhere. A crash during this step just leaves the block in doubt again.
//! 4. Persist the commit watermark and open the shard.

pub(crate) mod in_doubt;

use std::collections::BTreeSet;
use std::rc::Rc;

use ashlar_io::{Buffer, Bug, World};
use ashlar_store::lane::ReadData;
use ashlar_store::{Blocks, EXTENT_BLOCKS, ShardId, Version};

use crate::digest::{group_runs, max_read_blocks};
use crate::in_sync_set::{FailureSink, InSyncTracker, SetListener};
use crate::layout::Layout;
use crate::member::{Member, Role};
use crate::membership::{Membership, RemovalReason, ReplicaId};
use crate::peer::{Condition, Peer, PeerError, ReplicaReport, UpdateKind};
use crate::range_lock::{LockMode, RangeLock};
use crate::sequence::Sequence;
use crate::shard::{Fanout, Job, Listener, Recipients, Shard, ShardError, ShardGroup, ShardState};
use in_doubt::{BlockVersions, InDoubtBlocks, Scope};

/// Failure to open a shard.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// No intact replica is known to have all data.
    #[error(
        "failed to open shard {shard}: replica {replica} is unusable ({reason}), and no other replica is \
         known to have all its data"
    )]
    NoCompleteReplica {
        /// The shard.
        shard: ShardId,
        /// The replica that can be neither used nor removed.
        replica: ReplicaId,
        /// The reason why the replica is unusable.
        reason: String,
    },
    /// No in-sync replica is available.
    #[error("failed to open shard {shard}: no in-sync replica is available")]
    NoReplica {
        /// The shard.
        shard: ShardId,
    },
    /// The primary epoch is not newer than all epochs seen by the replicas.
    #[error(
        "failed to open shard {shard} under primary epoch {epoch}: its replicas have already seen epoch {seen}"
    )]
    StaleEpoch {
        /// The shard.
        shard: ShardId,
        /// The requested epoch.
        epoch: u32,
        /// The highest epoch found on any replica.
        seen: u32,
    },
    /// In-doubt blocks could not be rewritten.
    #[error("failed to resolve in-doubt writes: {0}")]
    Equalize(#[from] ShardError),
}

/// A member and its report.
struct MemberReport<P> {
    member: Rc<Member<P>>,
    report: ReplicaReport,
}

/// Creates a shard with those of `peers` that are in sync.
fn attach<W: World, P: Peer<W>, M: Membership>(
    group: &Rc<ShardGroup<W, P>>,
    segment: &Rc<InSyncTracker<W, M>>,
    (id, layout): (ShardId, Layout),
    epoch: u32,
    peers: Vec<(ReplicaId, Rc<P>)>,
) -> Rc<ShardState<W, P>> {
    let failures: Rc<dyn FailureSink> = Rc::clone(segment) as Rc<dyn FailureSink>;
    let shard = ShardState::new(group, (id, layout), failures, Sequence::new(epoch, 0));
    for (replica, peer) in peers {
        if segment.set().contains(replica) {
            shard.add_member(replica, peer, Role::InSync);
        }
    }
    shard.subscribe(segment);
    shard
}

/// Opens a shard that was just created on every in-sync replica, and so has nothing to recover (PROTOCOL R21).
pub(crate) fn open_empty<W: World, P: Peer<W>, M: Membership>(
    group: &Rc<ShardGroup<W, P>>,
    segment: &Rc<InSyncTracker<W, M>>,
    (id, layout): (ShardId, Layout),
    epoch: u32,
    peers: Vec<(ReplicaId, Rc<P>)>,
) -> Shard<W, P> {
    let shard = attach(group, segment, (id, layout), epoch, peers);
    shard.init_marker(false);
    shard.update_mode();
    shard.recovery_end.set(Some(Version { epoch, sequence: 0 }));
    Shard(shard)
}

/// Opens shard `id` under the previously unused primary epoch `epoch` (PROTOCOL R1). `peers` are the available
/// replicas; those outside the in-sync set are ignored.
pub(crate) async fn open<W: World, P: Peer<W>, M: Membership>(
    group: &Rc<ShardGroup<W, P>>,
    segment: &Rc<InSyncTracker<W, M>>,
    (id, layout): (ShardId, Layout),
    epoch: u32,
    peers: Vec<(ReplicaId, Rc<P>)>,
) -> Result<Shard<W, P>, OpenError> {
    let shard = attach(group, segment, (id, layout), epoch, peers);
    let reports = collect_reports(&shard, segment).await?;
    // Detach replicas that left the set before reporting. They may be missing writes and must not receive the commit
    // watermark.
    let has_reported = |member: &Rc<Member<P>>| reports.iter().any(|entry| Rc::ptr_eq(&entry.member, member));
    shard
        .members
        .borrow()
        .iter()
        .filter(|member| !has_reported(member))
        .for_each(|member| member.role.set(Role::Out));
    let seen =
        reports.iter().map(|entry| entry.report.highest_version()).fold(Version::ZERO, |highest, version| {
            Version {
                epoch: highest.epoch.max(version.epoch),
                sequence: highest.sequence.max(version.sequence),
            }
        });
    if seen.epoch >= epoch {
        return Err(OpenError::StaleEpoch { shard: id, epoch, seen: seen.epoch });
    }
    let last = if shard.world.bug(Bug::RestartSequence) { 0 } else { seen.sequence };
    *shard.sequence.borrow_mut() = Sequence::new(epoch, last);
    shard.sequence_at_open.set(seen.sequence);
    for extent in reports.iter().flat_map(|entry| &entry.report.extents) {
        shard.set_present(extent.index, true);
    }
    reports.iter().for_each(|entry| shard.suspects.add(&entry.report));
    let single = reports.iter().map(|entry| entry.report.single).collect::<BTreeSet<_>>();
    if let (1, Some(&single)) = (single.len(), single.first()) {
        shard.init_marker(single);
    }
    shard.update_mode();
    equalize(&shard, &reports).await?;
    let newest = shard.sequence.borrow().newest();
    shard.recovery_end.set(Some(newest));
    commit_recovery(&shard, &reports).await?;
    Ok(Shard(shard))
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    /// Subscribes the shard to in-sync set changes.
    fn subscribe<M: Membership>(self: &Rc<Self>, segment: &InSyncTracker<W, M>) {
        let listener: Rc<dyn SetListener> = Rc::new(Listener(Rc::downgrade(self)));
        segment.subscribe(Rc::downgrade(&listener));
        self.set_listener(listener);
    }

    /// Takes an exclusive lock, which is uncontended because the shard is not open yet.
    async fn lock_exclusive(self: &Rc<Self>, extent: u32, blocks: Blocks) -> RangeLock {
        self.lock(extent, blocks, LockMode::Exclusive).await
    }
}

/// Collects the reports of all in-sync replicas, removing unusable ones from the set. If all are unusable, none is
/// removed, so that a later attempt can use whichever recovers first.
async fn collect_reports<W: World, P: Peer<W>, M: Membership>(
    shard: &Rc<ShardState<W, P>>,
    segment: &Rc<InSyncTracker<W, M>>,
) -> Result<Vec<MemberReport<P>>, OpenError> {
    loop {
        let members = shard.in_sync();
        if members.is_empty() {
            return Err(OpenError::NoReplica { shard: shard.id });
        }
        let (mut reports, mut intact) = (Vec::new(), 0);
        let mut to_remove: Option<(ReplicaId, RemovalReason)> = None;
        for member in members {
            let lock = shard.lock(0, Blocks::ALL, LockMode::Optimistic).await;
            match shard.report(&member, &lock).await {
                Ok(report) => {
                    match unusable_reason(shard, &report) {
                        Some(reason) => {
                            to_remove = Some((member.replica, RemovalReason::Incomplete(reason.to_owned())))
                        }
                        None => intact += 1,
                    }
                    reports.push(MemberReport { member, report });
                }
                // The replica was removed during the request.
                Err(PeerError::Detached) if member.role.get() != Role::InSync => {}
                Err(error) => {
                    to_remove = Some((
                        member.replica,
                        RemovalReason::Failed(format!("failed to get replica state: {error}")),
                    ));
                }
            }
        }
        let to_remove = to_remove.or_else(|| find_truncated(&reports));
        let Some((replica, fault)) = to_remove else {
            if reports.is_empty() {
                return Err(OpenError::NoReplica { shard: shard.id });
            }
            return Ok(reports);
        };
        if intact == 0 || segment.remove(replica, fault.clone()).await.is_err() {
            return Err(OpenError::NoCompleteReplica { shard: shard.id, replica, reason: fault.to_string() });
        }
        if let Some(member) = shard.member(replica) {
            member.role.set(Role::Out);
        }
    }
}

/// Returns the reason why a replica cannot be used, if any.
fn unusable_reason<W: World, P: Peer<W>>(
    shard: &ShardState<W, P>,
    report: &ReplicaReport,
) -> Option<&'static str> {
    match report.condition {
        Condition::Intact => None,
        // PROTOCOL R4
        Condition::Incomplete if shard.world.bug(Bug::ServeIncomplete) => None,
        Condition::Incomplete => Some("a device is missing"),
        Condition::Damaged => Some("the journal is damaged"),
    }
}

/// Finds a replica whose history ends below another replica's commit watermark, meaning that its journal was truncated
/// (PROTOCOL S5).
fn find_truncated<P>(reports: &[MemberReport<P>]) -> Option<(ReplicaId, RemovalReason)> {
    let committed = reports.iter().map(|entry| entry.report.committed.sequence).max()?;
    let ends = reports.iter().map(|entry| (entry, in_doubt::contiguous_end(&entry.report)));
    let (entry, end) = ends.into_iter().find(|(_, end)| *end < committed)?;
    let reason = format!("journal ends at sequence {end}, but {committed} is committed");
    Some((entry.member.replica, RemovalReason::Incomplete(reason)))
}

/// Rewrites every in-doubt block on all replicas (PROTOCOL R8).
async fn equalize<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    reports: &[MemberReport<P>],
) -> Result<(), ShardError> {
    if shard.world.bug(Bug::OpenBeforeEqual) {
        return Ok(());
    }
    let writes_only = shard.world.bug(Bug::ReconcileWritesOnly);
    let scope = if writes_only { Scope::WritesOnly } else { Scope::All };
    let extents = in_doubt::find_blocks(reports.iter().map(|entry| &entry.report), scope);
    for (&extent, blocks_in_doubt) in &extents {
        let versions: Vec<BlockVersions> =
            reports.iter().map(|entry| in_doubt::block_versions(&entry.report, extent)).collect();
        equalize_extent(shard, reports, (extent, blocks_in_doubt), &versions).await?;
        shard.world.yield_now().await;
    }
    Ok(())
}

async fn equalize_extent<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    reports: &[MemberReport<P>],
    (extent, blocks_in_doubt): (u32, &InDoubtBlocks),
    versions: &[BlockVersions],
) -> Result<(), ShardError> {
    let newest = |block: u32| {
        blocks_in_doubt.contains(block).then(|| in_doubt::rank_replicas(versions, block).first().copied())
    };
    let runs = group_runs(Blocks::ALL, EXTENT_BLOCKS, newest);
    if blocks_in_doubt.is_all()
        && let [(_, Some(Some(source)))] = runs[..]
        && let Some(entry) = reports.get(source)
        && entry.report.extents.iter().all(|stored| stored.index != extent)
    {
        // The newest update freed the whole extent.
        let lock = shard.lock_exclusive(extent, Blocks::ALL).await;
        shard.group.counters.equalized.add(u64::from(EXTENT_BLOCKS));
        return shard.replicate(lock, extent, UpdateKind::Free).await.map(drop);
    }
    for (run, source) in runs {
        let Some(source) = source else { continue };
        let sums = match source.and_then(|source| reports.get(source)) {
            Some(MemberReport { member, .. }) => {
                let lock = shard.lock(extent, run, LockMode::Optimistic).await;
                shard.call(member, &lock, member.peer.checksums(extent)).await.ok()
            }
            None => None,
        };
        // If the checksums are unavailable, assume that the block has data and read it.
        let has_data = |block: u32| {
            sums.as_ref().is_none_or(|sums| sums.get(block as usize).is_none_or(|stored| stored.has_data()))
        };
        for (chunk, has_data) in group_runs(run, max_read_blocks::<W>(), has_data) {
            shard.group.counters.equalized.add(u64::from(chunk.count()));
            if has_data {
                equalize_range(shard, reports, (extent, chunk), versions).await?;
            } else {
                let lock = shard.lock_exclusive(extent, chunk).await;
                shard.replicate(lock, extent, UpdateKind::Zero(chunk)).await?;
            }
        }
    }
    Ok(())
}

/// Equalizes a range whose newest data is all on the same replica.
async fn equalize_range<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    reports: &[MemberReport<P>],
    (extent, chunk): (u32, Blocks),
    versions: &[BlockVersions],
) -> Result<(), ShardError> {
    let lock = shard.lock_exclusive(extent, chunk).await;
    let order = in_doubt::rank_replicas(versions, chunk.first());
    if let Some(entry) = order.first().and_then(|&index| reports.get(index))
        && let Some(data) = read_source(shard, &entry.member, &lock, (extent, chunk)).await?
    {
        return write_to_all(shard, lock, extent, data).await;
    }
    drop(lock);
    for block in chunk.first()..chunk.end() {
        let Some(range) = Blocks::new(block, 1) else { continue };
        let lock = shard.lock_exclusive(extent, range).await;
        let mut data = None;
        for entry in
            in_doubt::rank_replicas(versions, block).into_iter().filter_map(|index| reports.get(index))
        {
            data = read_source(shard, &entry.member, &lock, (extent, range)).await?;
            if data.is_some() {
                break;
            }
        }
        match data {
            Some(data) => write_to_all(shard, lock, extent, data).await?,
            None => {
                // No replica has a valid version. Read repair arbitrates if the extent is suspect. Otherwise the block
                // is lost, and host reads will report that.
                let (_lock, _lost) = shard.read_and_repair(lock, extent, range, None).await;
            }
        }
    }
    Ok(())
}

/// Reads in-doubt blocks. Returns `None` if they are corrupt or the replica has left the in-sync set.
///
/// A replica that has failed but cannot be removed may have the only copy of an acknowledged write (PROTOCOL R3). Older
/// data from another replica must not replace it, so the recovery fails.
async fn read_source<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    member: &Member<P>,
    lock: &RangeLock,
    (extent, blocks): (u32, Blocks),
) -> Result<Option<ReadData<W::Buffer>>, ShardError> {
    while member.role.get() == Role::InSync {
        match shard.read_from(member, lock, extent, blocks).await {
            Ok(data) => return Ok(Some(data)),
            Err(error) if error.bad_blocks(blocks).is_some() => break,
            Err(_) if member.role.get() != Role::InSync => break,
            Err(error) => shard.report_and_back_off(member, error).await?,
        }
    }
    Ok(None)
}

/// Writes data read from one replica to all replicas.
async fn write_to_all<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    lock: RangeLock,
    extent: u32,
    data: ReadData<W::Buffer>,
) -> Result<(), ShardError> {
    let blocks = lock.blocks();
    let kind = match data {
        ReadData::Zeroes => UpdateKind::Zero(blocks),
        ReadData::Buffer(buffer) => shard.write_update(extent, blocks, Buffer::freeze(buffer)),
    };
    match shard.replicate(lock, extent, kind).await {
        // `NoSpace` means that the original write never completed. It has now been rolled back on all replicas.
        Ok(_) | Err(ShardError::NoSpace { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Persists the end of the old epoch, so that its abandoned sequence numbers are not mistaken for gaps (PROTOCOL R15).
/// Writes nothing if all replicas agree and nothing was in doubt. That keeps failover fast, because most volumes are
/// idle when their primary fails.
async fn commit_recovery<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    reports: &[MemberReport<P>],
) -> Result<(), ShardError> {
    let unsettled = |report: &ReplicaReport| !report.tail.is_empty() || report.base.is_some();
    let are_settled = !reports.iter().any(|entry| unsettled(&entry.report));
    let agree = |pair: &[MemberReport<P>]| pair[0].report.committed == pair[1].report.committed;
    if are_settled && reports.windows(2).all(agree) {
        return Ok(());
    }
    shard.wait_complete().await;
    shard.flush().await?;
    if are_settled {
        return Ok(());
    }
    let lock = shard.lock(0, Blocks::ALL, LockMode::Optimistic).await;
    let (_lock, outcome) = Fanout::start(shard, lock, Job::Base(None), Recipients::All).await;
    outcome
}

#[cfg(test)]
mod tests;
