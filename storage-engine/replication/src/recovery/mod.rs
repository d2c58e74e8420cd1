//! Shard recovery: resolves in-doubt writes before a new primary serves I/O (PROTOCOL R1, R8).
//!
//! A write above the commit watermark may have reached only some replicas. Each of them then has a valid block, and
//! reads would return old or new data depending on the replica. It is unknown if the write was acknowledged, so
//! recovery keeps the newest valid data, which is correct either way.
//!
//! 1. Collect a report from every in-sync replica. Remove replicas that are incomplete or missing committed writes.
//!    A damaged replica stays, because it may have blocks that the others have lost (PROTOCOL S23).
//! 2. For each block with an uncommitted record on any replica, select the newest version that has valid data
//!    (`in_doubt`).
//! 3. *Equalize* the block: write it to all replicas as a new write of the new epoch, even if it is zeroed, freed or
//!    apparently identical everywhere. A crash during this step just leaves the block in doubt again.
//! 4. Persist the commit watermark and open the shard.
//!
//! For example, in epoch 4 with both watermarks at 3.1041:
//!
//! ```text
//! block   replica a            replica b       source   rewritten as
//! 7       3.1042, valid        no record       a        4.1044
//! 8       3.1043, not landed   3.1043, valid   b        4.1045
//! ```
//!
//! The watermark stays at 3.1041 until 4.1045 is durable. At 4.1044 it would be above 3.1043, and after another crash
//! nothing would show that block 8 differs. No other block can differ, because a device serves no data without its
//! record (S2).
//!
//! A read-only replica cannot be equalized. If anything is in doubt, it therefore leaves the set, or stays there alone
//! and skips steps 2 and 3, because it agrees with itself (S35).
//!
//! With snapshots, steps 2 and 3 apply to each delta separately (SNAPSHOTS H5).

pub(crate) mod in_doubt;

use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_io::{Buffer, Bug, PrimaryEpoch, VolumeId, World};
use ashlar_store::lane::{LayerUpdate, ReadData};
use ashlar_store::{Blocks, COUNTER_MAX, Checksum, EXTENT_BLOCKS, ExtentIndex, ShardId, Version};

use crate::block_set::BlockSet;
use crate::history::{ANCESTORS_MAX, DeltaExtent};
use crate::in_sync_set::{FailureSink, InSyncTracker, SetListener};
use crate::layout::Layout;
use crate::member::{Member, Role};
use crate::membership::{Membership, RemovalReason, ReplicaId};
use crate::peer::{Condition, DataOf, Inventory, Peer, PeerError, ReplicaReport, UpdateKind, upper_bound};
use crate::range_lock::{LockMode, RangeLock};
use crate::runs::{chunks, group_runs, max_read_blocks};
use crate::shard::{
    AtOpen, Content, ExtentChecksums, Job, Listener, Recipients, Shard, ShardError, ShardGroup, ShardState,
    WhenFull,
};
use in_doubt::{BlockVersions, ReportedUpdate, Scope};

/// Sequence numbers that are skipped if every replica may have lost its newest records: more than a shard uses in a
/// month, and few enough for millions of such takeovers.
const LOST_SEQUENCES_MAX: u64 = 1 << 38;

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
        shard: ShardId,
        /// The replica that can be neither used nor removed.
        replica: ReplicaId,
        reason: String,
    },
    /// No in-sync replica is available.
    #[error("failed to open shard {shard}: no in-sync replica is available")]
    NoReplica { shard: ShardId },
    /// The primary epoch is not newer than all epochs seen by the replicas.
    #[error(
        "failed to open shard {shard} under primary epoch {epoch}: its replicas have already seen epoch {seen}"
    )]
    StaleEpoch {
        shard: ShardId,
        /// The requested epoch.
        epoch: PrimaryEpoch,
        /// The highest epoch found on any replica.
        seen: PrimaryEpoch,
    },
    /// The history or the ancestors are out of range.
    #[error(
        "failed to open volume {volume}: its snapshots must be below its head, and a segment can have at most \
         {ANCESTORS_MAX} ancestors"
    )]
    InvalidHistory { volume: VolumeId },
    /// In-doubt blocks could not be rewritten.
    #[error("failed to resolve in-doubt writes: {0}")]
    Equalize(#[from] ShardError),
}

/// What an in-sync replica has when the shard opens.
struct MemberReport<P> {
    member: Rc<Member<P>>,
    /// With layers, its extents are those of all deltas.
    report: ReplicaReport,
    /// See [`Inventory::inherited`].
    inherited: Vec<ExtentIndex>,
    /// See [`Inventory::updates`].
    updates: Vec<LayerUpdate>,
}

impl<P> MemberReport<P> {
    fn new(member: Rc<Member<P>>, mut report: ReplicaReport, inventory: Option<Inventory>) -> Self {
        let Some(Inventory { extents, inherited, updates }) = inventory else {
            return Self { member, report, inherited: Vec::new(), updates: Vec::new() };
        };
        report.extents = extents;
        Self { member, report, inherited, updates }
    }
}

/// The in-doubt blocks of an extent in one delta, and what each replica has for them. Indexed like the reports.
struct InDoubtExtent<'a> {
    extent: DeltaExtent,
    blocks: &'a BlockSet,
    versions: Vec<BlockVersions>,
    /// The checksums from which the versions were derived. Empty without a delta.
    checksums: Vec<Option<ExtentChecksums>>,
    /// See [`in_doubt::take_regressed`]. Empty with a delta.
    regressed: Vec<BlockSet>,
}

/// Where equalization takes a block from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    NotInDoubt,
    /// The index of the report with the newest valid version.
    Replica(usize),
    /// No replica has a valid version.
    Unknown,
}

/// Creates a shard with those of `peers` that are in sync.
fn attach<W: World, P: Peer<W>, M: Membership>(
    group: &Rc<ShardGroup<W, P>>,
    segment: &Rc<InSyncTracker<W, M>>,
    id: ShardId,
    layout: Layout,
    epoch: PrimaryEpoch,
    peers: Vec<(ReplicaId, Rc<P>)>,
) -> Rc<ShardState<W, P>> {
    let failures: Rc<dyn FailureSink> = Rc::clone(segment) as Rc<dyn FailureSink>;
    let shard = ShardState::new(group, id, layout, failures, epoch);
    for (replica, peer) in peers {
        if segment.set().contains(replica) {
            shard.add_member(replica, peer, Role::InSync);
        }
    }
    shard.subscribe(segment);
    shard.update_tracking();
    shard
}

/// Opens a shard that was just created on every in-sync replica, and so has nothing to recover (PROTOCOL R21).
pub(crate) fn open_empty<W: World, P: Peer<W>, M: Membership>(
    group: &Rc<ShardGroup<W, P>>,
    segment: &Rc<InSyncTracker<W, M>>,
    id: ShardId,
    layout: Layout,
    epoch: PrimaryEpoch,
    peers: Vec<(ReplicaId, Rc<P>)>,
) -> Shard<W, P> {
    let shard = attach(group, segment, id, layout, epoch, peers);
    if group.history.has_ancestors(id.segment.index) {
        // Any extent may be inherited, so no discard may be skipped (SNAPSHOTS H4).
        for extent in shard.all_extents() {
            shard.mark_present(extent);
        }
    }
    shard.versions.end_recovery();
    commit_if_unwritten(&shard);
    Shard(shard)
}

/// Opens shard `id` under the previously unused primary epoch `epoch` (PROTOCOL R1). `peers` are the available
/// replicas; those outside the in-sync set are ignored.
pub(crate) async fn open<W: World, P: Peer<W>, M: Membership>(
    group: &Rc<ShardGroup<W, P>>,
    segment: &Rc<InSyncTracker<W, M>>,
    id: ShardId,
    layout: Layout,
    epoch: PrimaryEpoch,
    peers: Vec<(ReplicaId, Rc<P>)>,
) -> Result<Shard<W, P>, OpenError> {
    let shard = attach(group, segment, id, layout, epoch, peers);
    let reports = collect_reports(&shard, segment).await?;
    // Detach replicas that left the set before reporting. They may be missing writes and must not receive the commit
    // watermark.
    let has_reported = |member: &Rc<Member<P>>| reports.iter().any(|entry| Rc::ptr_eq(&entry.member, member));
    for member in shard.members.current().iter().filter(|member| !has_reported(member)) {
        member.set_role(Role::Out);
    }
    let seen = reports.iter().map(|entry| entry.report.highest_version()).fold(Version::ZERO, upper_bound);
    if seen.epoch >= epoch {
        return Err(OpenError::StaleEpoch { shard: id, epoch, seen: seen.epoch });
    }
    let are_damaged = reports.iter().all(|entry| entry.report.condition == Condition::Damaged);
    let mut used = seen.sequence;
    if are_damaged && seen.sequence < COUNTER_MAX / 2 {
        used += LOST_SEQUENCES_MAX;
    }
    let last = if shard.world.bug(Bug::RestartSequence) { 0 } else { used };
    let committed = reports.iter().map(|entry| entry.report.committed).fold(Version::ZERO, Version::max);
    shard.versions.resume(last, AtOpen { sequence: used, committed });
    for MemberReport { member, report, inherited, .. } in &reports {
        for extent in &report.extents {
            shard.mark_present(extent.index);
        }
        if !shard.world.bug(Bug::DropInheritedDiscard) {
            for extent in inherited {
                shard.mark_present(*extent);
            }
        }
        if report.is_read_only {
            shard.mark_read_only(member);
        }
        shard.damage.add(member.replica, report);
        if report.condition == Condition::Damaged {
            for extent in report.uncertain_extents() {
                shard.damage.add_unseen(extent, Blocks::ALL);
            }
        }
    }
    equalize(&shard, &reports).await?;
    shard.versions.end_recovery();
    commit_recovery(&shard, &reports).await?;
    if seen == Version::ZERO {
        commit_if_unwritten(&shard);
    }
    Ok(Shard(shard))
}

/// Gives a shard that was never written a commit watermark. Its replicas can then prove that they are empty, and were
/// not re-created after the loss of a device (PROTOCOL R27).
fn commit_if_unwritten<W: World, P: Peer<W>>(shard: &ShardState<W, P>) {
    let newest = shard.versions.newest();
    if newest.sequence == 0 {
        shard.commit(newest);
    }
}

impl<W: World, P: Peer<W>> ShardState<W, P> {
    fn subscribe<M: Membership>(self: &Rc<Self>, segment: &InSyncTracker<W, M>) {
        let listener: Rc<dyn SetListener> = Rc::new(Listener(Rc::downgrade(self)));
        segment.subscribe(Rc::downgrade(&listener));
        self.set_listener(listener);
    }

    /// Takes an exclusive lock, which is uncontended because the shard is not open yet.
    async fn lock_exclusive(self: &Rc<Self>, extent: ExtentIndex, blocks: Blocks) -> RangeLock {
        self.lock(extent, blocks, LockMode::Exclusive).await
    }
}

/// Collects the reports of all in-sync replicas, removing unusable ones from the set. If all are unusable, none is
/// removed, so that a later attempt can use whichever recovers first. The result is never empty.
async fn collect_reports<W: World, P: Peer<W>, M: Membership>(
    shard: &Rc<ShardState<W, P>>,
    segment: &Rc<InSyncTracker<W, M>>,
) -> Result<Vec<MemberReport<P>>, OpenError> {
    loop {
        let members = shard.members.in_sync();
        if members.is_empty() {
            return Err(OpenError::NoReplica { shard: shard.id });
        }
        let mut reports = Vec::new();
        let mut intact = 0;
        let mut to_remove: Option<(ReplicaId, RemovalReason)> = None;
        for member in members {
            let lock = shard.watch_lock();
            let state = async {
                let report = shard.initial_report(&member, &lock).await?;
                let inventory = shard.full_inventory(&member, &lock).await?;
                Ok((report, inventory))
            };
            match state.await {
                Ok((report, inventory)) => {
                    match unusable_reason(shard, &report) {
                        Some(reason) => {
                            to_remove = Some((member.replica, RemovalReason::Incomplete(reason.to_owned())))
                        }
                        None => intact += 1,
                    }
                    reports.push(MemberReport::new(member, report, inventory));
                }
                // The replica was removed during the request.
                Err(PeerError::Detached) if member.role() != Role::InSync => {}
                Err(error) => {
                    to_remove = Some((
                        member.replica,
                        RemovalReason::Failed(format!("failed to get replica state: {error}")),
                    ));
                }
            }
        }
        let to_remove =
            to_remove.or_else(|| find_truncated(&reports)).or_else(|| find_unequalizable(&reports));
        let Some((replica, fault)) = to_remove else {
            if reports.is_empty() {
                return Err(OpenError::NoReplica { shard: shard.id });
            }
            return Ok(reports);
        };
        if intact == 0 || segment.remove(replica, fault.clone()).await.is_err() {
            return Err(OpenError::NoCompleteReplica { shard: shard.id, replica, reason: fault.to_string() });
        }
        if let Some(member) = shard.members.get(replica) {
            member.set_role(Role::Out);
        }
    }
}

/// Returns the reason why a replica cannot be used, if any.
fn unusable_reason<W: World, P: Peer<W>>(
    shard: &ShardState<W, P>,
    report: &ReplicaReport,
) -> Option<&'static str> {
    match report.condition {
        Condition::Intact | Condition::Damaged => None,
        // The shards on a missing device would be mistaken for unwritten ones (PROTOCOL R4).
        Condition::Incomplete if shard.world.bug(Bug::ServeIncomplete) => None,
        Condition::Incomplete => Some("a device is missing"),
    }
}

/// Finds a replica whose history ends below another replica's commit watermark, meaning that its journal was truncated
/// (PROTOCOL S5).
fn find_truncated<P>(reports: &[MemberReport<P>]) -> Option<(ReplicaId, RemovalReason)> {
    let committed = reports.iter().map(|entry| entry.report.committed.sequence).max()?;
    let end_of = |entry: &MemberReport<P>| in_doubt::contiguous_end(&entry.report).sequence;
    let entry = reports.iter().find(|entry| end_of(entry) < committed)?;
    let end = end_of(entry);
    let reason = format!("journal ends at sequence {end}, but {committed} is committed");
    Some((entry.member.replica, RemovalReason::Incomplete(reason)))
}

/// Finds the replica to remove if blocks are in doubt that some replica cannot rewrite (PROTOCOL S35). That is a
/// read-only one, unless the others have lost metadata or are read-only too and have fewer updates.
fn find_unequalizable<P>(reports: &[MemberReport<P>]) -> Option<(ReplicaId, RemovalReason)> {
    let is_in_doubt = reports.iter().any(|entry| !entry.report.tail.is_empty() || !entry.updates.is_empty());
    if reports.len() < 2 || !is_in_doubt || !reports.iter().any(|entry| entry.report.is_read_only) {
        return None;
    }
    let worst = reports.iter().min_by_key(|MemberReport { report, .. }| {
        (report.condition == Condition::Intact, !report.is_read_only, in_doubt::contiguous_end(report))
    })?;
    let reason = match worst.report.is_read_only {
        true => "its device is read-only",
        false => "it has lost metadata, and the intact replica is read-only",
    };
    Some((worst.member.replica, RemovalReason::Incomplete(reason.to_owned())))
}

/// Rewrites every in-doubt block on all replicas (PROTOCOL R8).
async fn equalize<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    reports: &[MemberReport<P>],
) -> Result<(), ShardError> {
    if reports.iter().any(|entry| entry.report.is_read_only) || shard.world.bug(Bug::OpenBeforeEqual) {
        return Ok(());
    }
    if !shard.is_plain() {
        return equalize_deltas(shard, reports).await;
    }
    let writes_only = shard.world.bug(Bug::ReconcileWritesOnly);
    let scope = if writes_only { Scope::WritesOnly } else { Scope::All };
    let extents = in_doubt::find_blocks(reports.iter().map(|entry| &entry.report), scope);
    let committed = shard.versions.at_open().committed;
    for (&index, blocks) in &extents {
        let mut versions = Vec::new();
        let mut regressed = Vec::new();
        for MemberReport { report, .. } in reports {
            let mut own = in_doubt::block_versions(report, index);
            regressed.push(in_doubt::take_regressed(report, index, committed, &mut own));
            versions.push(own);
        }
        let extent = DeltaExtent { delta: None, index };
        let in_doubt = InDoubtExtent { extent, blocks, versions, checksums: Vec::new(), regressed };
        equalize_extent(shard, reports, &in_doubt).await?;
        shard.world.yield_now().await;
    }
    Ok(())
}

/// Equalizes each in-doubt block within the delta of its updates. Updates that no view sees are ignored.
async fn equalize_deltas<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    reports: &[MemberReport<P>],
) -> Result<(), ShardError> {
    let mut extents: BTreeMap<_, Vec<ReportedUpdate>> = BTreeMap::new();
    for (replica, entry) in reports.iter().enumerate() {
        let layered: &[_] = if shard.world.bug(Bug::SkipLayerRecovery) { &[] } else { &entry.updates };
        let plain = entry.report.tail.iter().filter_map(in_doubt::as_layer_update);
        for update in plain.chain(layered.iter().cloned()) {
            if let Some(delta) = shard.group.history.delta_of(update.tag.layer) {
                extents
                    .entry((delta, update.tag.index))
                    .or_default()
                    .push(ReportedUpdate { replica, update });
            }
        }
    }
    for ((delta, index), mut updates) in extents {
        updates.sort_by_key(|reported| reported.update.version);
        let extent = DeltaExtent { delta: Some(delta), index };
        let mut blocks = BlockSet::default();
        for reported in &updates {
            blocks.add(reported.update.tag.blocks);
        }
        let unwritten = if shard.inherits(extent) { Checksum::UNWRITTEN } else { Checksum::ZERO };
        let mut versions = Vec::new();
        let mut checksums = Vec::new();
        for (replica, MemberReport { member, report, .. }) in reports.iter().enumerate() {
            let lock = shard.lock(index, Blocks::ALL, LockMode::Optimistic).await;
            let stored =
                query_source(shard, member, async || shard.checksums(member, &lock, extent).await).await?;
            versions.push(match &stored {
                Some(stored) => {
                    in_doubt::delta_versions(replica, report.committed, &updates, stored, unwritten)
                }
                None => Vec::new(),
            });
            checksums.push(stored);
        }
        let in_doubt = InDoubtExtent { extent, blocks: &blocks, versions, checksums, regressed: Vec::new() };
        equalize_extent(shard, reports, &in_doubt).await?;
        shard.world.yield_now().await;
    }
    Ok(())
}

async fn equalize_extent<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    reports: &[MemberReport<P>],
    in_doubt: &InDoubtExtent<'_>,
) -> Result<(), ShardError> {
    let InDoubtExtent { extent, blocks, ref versions, ref checksums, .. } = *in_doubt;
    assert_eq!(versions.len(), reports.len(), "all replicas are considered as the source");
    let source_of = |block: u32| {
        if !blocks.contains(block) {
            return Source::NotInDoubt;
        }
        let ranked = in_doubt::rank_replicas(versions, block);
        match ranked.first() {
            Some(&newest) => Source::Replica(newest),
            None => Source::Unknown,
        }
    };
    let runs = group_runs(Blocks::ALL, EXTENT_BLOCKS, source_of);
    if blocks.is_all()
        && extent.delta.is_none()
        && let [(_, Source::Replica(source))] = runs[..]
        && reports[source].report.extents.iter().all(|stored| stored.index != extent.index)
    {
        // The newest update freed the whole extent.
        let lock = shard.lock_exclusive(extent.index, Blocks::ALL).await;
        shard.group.counters.equalized.add(u64::from(EXTENT_BLOCKS));
        return shard.replicate(lock, extent, UpdateKind::Free).await.map(drop);
    }
    for (run, source) in runs {
        let sums = match source {
            Source::NotInDoubt => continue,
            Source::Replica(source) if extent.delta.is_some() => checksums[source].clone(),
            Source::Replica(source) => {
                let lock = shard.lock(extent.index, run, LockMode::Optimistic).await;
                shard.checksums(&reports[source].member, &lock, extent).await.ok()
            }
            Source::Unknown => None,
        };
        // If the checksums are unavailable, assume that the block has data and read it.
        let content = |block: u32| {
            sums.as_ref().map_or(Content::Data, |sums| shard.content(extent, sums[block as usize]))
        };
        // Each range of zeroes takes a cell of its delta.
        let run_blocks = if extent.delta.is_some() { EXTENT_BLOCKS } else { max_read_blocks::<W>() };
        for (range, content) in group_runs(run, run_blocks, content) {
            shard.group.counters.equalized.add(u64::from(range.count()));
            if let Source::Replica(source) = source
                && let Some(kind) = content.update(range)
            {
                let lock = shard.lock_exclusive(extent.index, range).await;
                write_to_all(shard, lock, extent, kind, &reports[source].member).await?;
                continue;
            }
            for chunk in chunks(range, max_read_blocks::<W>()) {
                equalize_range(shard, reports, in_doubt, chunk).await?;
            }
        }
    }
    Ok(())
}

/// Equalizes a range whose newest data is all on the same replica.
async fn equalize_range<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    reports: &[MemberReport<P>],
    in_doubt: &InDoubtExtent<'_>,
    chunk: Blocks,
) -> Result<(), ShardError> {
    let InDoubtExtent { extent, ref versions, ref checksums, .. } = *in_doubt;
    let read_source = async |source: usize, lock: &RangeLock| {
        let member = &reports[source].member;
        let blocks = lock.blocks();
        let read = async || shard.read_from(member, lock, extent.scope(), extent.index, blocks).await;
        let data = query_source(shard, member, read).await?;
        Ok::<_, ShardError>(data.map(|data| match data {
            ReadData::Buffer(buffer) => shard.write_update(extent.index, blocks, buffer.freeze()),
            ReadData::Zeroes => {
                let stored = checksums.get(source).and_then(Option::as_ref);
                let content = stored.map(|stored| shard.content(extent, stored[blocks.first() as usize]));
                content.and_then(|content| content.update(blocks)).unwrap_or(UpdateKind::Zero(blocks))
            }
        }))
    };
    let lock = shard.lock_exclusive(extent.index, chunk).await;
    if let Some(&source) = in_doubt::rank_replicas(versions, chunk.first()).first()
        && let Some(kind) = read_source(source, &lock).await?
    {
        return write_to_all(shard, lock, extent, kind, &reports[source].member).await;
    }
    drop(lock);
    'blocks: for block in chunk.singles() {
        let lock = shard.lock_exclusive(extent.index, block).await;
        for source in in_doubt::rank_replicas(versions, block.first()) {
            if let Some(kind) = read_source(source, &lock).await? {
                write_to_all(shard, lock, extent, kind, &reports[source].member).await?;
                continue 'blocks;
            }
        }
        // A regressed block passes verification, so read repair would spread it.
        for (MemberReport { member, .. }, regressed) in reports.iter().zip(&in_doubt.regressed) {
            let marks = async || shard.marks(member, &lock, extent, block).await;
            if regressed.contains(block.first())
                && let Some(mark) = query_source(shard, member, marks).await?
            {
                shard.apply_to_one(&lock, member, extent, mark).await?;
            }
        }
        // No replica has a valid version. Read repair looks for other evidence. Without it the block is lost, and
        // host reads will report that.
        let (_lock, data) = shard.read_and_repair(lock, extent, block, None).await;
        if data.is_err() {
            shard.damage.add_unseen(extent.index, block);
        }
    }
    Ok(())
}

/// Reads in-doubt blocks or their checksums. Returns `None` if they are corrupt or the replica has left the in-sync
/// set.
///
/// A replica that has failed but cannot be removed may have the only copy of an acknowledged write (PROTOCOL R3). Older
/// data from another replica must not replace it, so the recovery fails.
async fn query_source<W: World, P: Peer<W>, T>(
    shard: &Rc<ShardState<W, P>>,
    member: &Member<P>,
    request: impl AsyncFn() -> Result<T, PeerError>,
) -> Result<Option<T>, ShardError> {
    while member.role() == Role::InSync {
        match request().await {
            Ok(response) => return Ok(Some(response)),
            Err(error) if error.bad_blocks(Blocks::ALL).is_some() => break,
            Err(_) if member.role() != Role::InSync => break,
            Err(error) => shard.report_and_back_off(member, error).await?,
        }
    }
    Ok(None)
}

/// Gives all replicas the content that `source` has for the locked blocks.
async fn write_to_all<W: World, P: Peer<W>>(
    shard: &Rc<ShardState<W, P>>,
    lock: RangeLock,
    extent: DeltaExtent,
    kind: UpdateKind<DataOf<W>>,
    source: &Rc<Member<P>>,
) -> Result<(), ShardError> {
    debug_assert!(shard.versions.is_recovering(), "equalization ends before the shard serves I/O");
    let blocks = lock.blocks();
    match shard.replicate(lock, extent, kind).await {
        Err(ShardError::NoSpace { .. }) if extent.delta.is_some() => {
            // Only a volatile cache can have lost an acknowledged write on the full replica (SNAPSHOTS H6).
            let when_full = if shard.volatile() { WhenFull::Remove } else { WhenFull::Adopt };
            let lock = shard.lock_exclusive(extent.index, blocks).await;
            shard.converge(&lock, extent, Rc::clone(source), when_full).await
        }
        // After `NoSpace`, the original write has been rolled back on all replicas. It either never completed, or was
        // unflushed and lost with the cache of the full device.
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
    debug_assert!(!shard.versions.is_recovering(), "a recovery is committed after its last write");
    // A damaged replica needs a watermark of the new epoch as the bound of the versions that it has lost.
    let unsettled = |report: &ReplicaReport| {
        !report.tail.is_empty() || report.base.is_some() || report.condition == Condition::Damaged
    };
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
    shard.broadcast(Job::Base(None), Recipients::All).await
}

#[cfg(test)]
mod tests;
