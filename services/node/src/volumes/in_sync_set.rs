//! In-sync set changes of standalone volumes (PROTOCOL R2, R15).
//!
//! Changes are serialized and persisted by the metadata store, then broadcast to all cores. A replica is added once
//! every core with shards of the segment has finished resyncing it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_reactor::{CoreId, CoresHandle};
use ashlar_replication::{InSyncSet, Membership, MembershipEpoch, MembershipError, RemovalReason, ReplicaId};
use ashlar_store::SegmentId;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::cluster::ClusterMembership;
use super::core_state;
use crate::state::{InSync, MetadataStore, SegmentState, State};

type ChangeResult = Result<InSyncSet, MembershipError>;

/// The cores that have finished resyncing a replica and are waiting for the rest.
#[derive(Debug, Default)]
struct Vote {
    cores: BTreeSet<CoreId>,
    waiting: Vec<oneshot::Sender<ChangeResult>>,
}

/// Pending votes. Accessed on the metadata store thread, and when a volume is opened or closed.
#[derive(Debug, Default)]
struct VoteTable {
    /// The primary epoch of each open segment and the cores that own its shards.
    voters: BTreeMap<SegmentId, (u32, BTreeSet<CoreId>)>,
    votes: BTreeMap<(SegmentId, ReplicaId), Vote>,
    /// Recently removed replicas by volume and pool, so that the health log sees brief outages.
    removed: BTreeSet<(Uuid, Uuid)>,
}

/// [`Membership`] for standalone volumes. Clones share their votes.
#[derive(Debug, Clone)]
pub(super) struct LocalMembership {
    metadata: MetadataStore,
    cores: CoresHandle,
    table: Arc<Mutex<VoteTable>>,
    /// The caller's primary epoch, used to reject late votes from before a reopen.
    epoch: u32,
}

/// Returns a segment's persisted in-sync set.
pub(super) fn in_sync_set_of(segment: &SegmentState) -> InSyncSet {
    InSyncSet {
        epoch: MembershipEpoch(segment.membership_epoch),
        members: segment.in_sync().map(ReplicaId).collect(),
    }
}

fn segment_of(state: &mut State, id: SegmentId) -> Result<&mut SegmentState, MembershipError> {
    let volume = state.volumes.get_mut(&id.volume);
    let segment = volume.and_then(|volume| volume.segments.get_mut(id.index as usize));
    segment.ok_or_else(|| MembershipError::Unavailable(format!("segment {id} not found")))
}

/// Returns the segment if its membership epoch is still `expected_epoch`.
fn segment_at_epoch(
    state: &mut State,
    id: SegmentId,
    expected_epoch: MembershipEpoch,
) -> Result<&mut SegmentState, MembershipError> {
    let segment = segment_of(state, id)?;
    if segment.membership_epoch != expected_epoch.0 {
        return Err(MembershipError::Stale(in_sync_set_of(segment)));
    }
    Ok(segment)
}

/// Removes a replica from the in-sync set. Returns the new set and the replica's pool.
fn remove(
    state: &mut State,
    id: SegmentId,
    expected_epoch: MembershipEpoch,
    replica: ReplicaId,
) -> Result<(InSyncSet, Option<Uuid>), MembershipError> {
    let segment = segment_at_epoch(state, id, expected_epoch)?;
    let members: Vec<_> = segment.in_sync().collect();
    if members == [replica.0] {
        return Err(MembershipError::LastMember(replica));
    }
    let mut pool = None;
    for entry in segment.replicas.iter_mut().filter(|entry| entry.id == replica.0) {
        entry.in_sync = InSync::No;
        pool = Some(entry.pool);
    }
    segment.membership_epoch += 1;
    Ok((in_sync_set_of(segment), pool))
}

fn add(
    state: &mut State,
    id: SegmentId,
    expected_epoch: MembershipEpoch,
    replica: ReplicaId,
) -> ChangeResult {
    let segment = segment_at_epoch(state, id, expected_epoch)?;
    let Some(entry) = segment.replicas.iter_mut().find(|entry| entry.id == replica.0) else {
        return Err(MembershipError::Unavailable(format!("{replica} is not a replica of segment {id}")));
    };
    entry.in_sync = InSync::Yes;
    segment.membership_epoch += 1;
    Ok(in_sync_set_of(segment))
}

/// Result of counting one core's vote.
enum VoteOutcome {
    /// Other cores have not voted yet.
    Waiting,
    /// All cores have voted. Holds the result and the waiters to notify.
    Decided(ChangeResult, Vec<oneshot::Sender<ChangeResult>>),
}

impl LocalMembership {
    pub(super) fn new(metadata: MetadataStore, cores: CoresHandle) -> Self {
        Self { metadata, cores, table: Arc::default(), epoch: 0 }
    }

    /// Returns a handle for a volume opened in this primary epoch.
    pub(super) fn for_epoch(&self, epoch: u32) -> Self {
        Self { epoch, ..self.clone() }
    }

    /// Registers the cores that own shards of a segment opened in `epoch`.
    pub(super) fn register_voters(&self, segment: SegmentId, epoch: u32, voters: BTreeSet<CoreId>) {
        self.table.lock().voters.insert(segment, (epoch, voters));
    }

    /// Discards the voters and votes of a closed volume.
    pub(super) fn unregister(&self, volume: Uuid) {
        let mut table = self.table.lock();
        table.voters.retain(|segment, _| segment.volume != volume);
        table.votes.retain(|(segment, _), _| segment.volume != volume);
    }

    /// Returns the replicas removed since the last call, by volume and pool.
    pub(super) fn take_removed(&self) -> BTreeSet<(Uuid, Uuid)> {
        std::mem::take(&mut self.table.lock().removed)
    }

    /// Sends a new in-sync set to every core.
    pub(super) async fn broadcast(&self, segment: SegmentId, set: &InSyncSet) {
        for core in self.cores.ids() {
            let set = set.clone();
            // A core that misses the update gets the current set when its next change is rejected as stale.
            let _ = self
                .cores
                .run_on(core, move || async move { core_state::apply_in_sync_set(segment, set) })
                .await;
        }
    }
}

fn unavailable(error: impl ToString) -> MembershipError {
    MembershipError::Unavailable(error.to_string())
}

impl Membership for LocalMembership {
    async fn remove(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        fault: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        let table = Arc::clone(&self.table);
        let changed = self.metadata.update(move |state| {
            let (set, pool) = remove(state, segment, expected_epoch, replica)?;
            // Pending votes refer to the previous set.
            let mut table = table.lock();
            let invalidated = table.votes.extract_if(.., |(voted_segment, _), _| *voted_segment == segment);
            let waiting: Vec<_> = invalidated.flat_map(|(_, vote)| vote.waiting).collect();
            Ok((set, pool, waiting))
        });
        let (set, pool, waiting) = changed.await.map_err(unavailable)??;
        // Record this only after the state shows the removal, or the health log would conclude that the replica has
        // rejoined.
        self.table.lock().removed.extend(pool.map(|pool| (segment.volume, pool)));
        for waiter in waiting {
            // The waiter may have been canceled.
            let _ = waiter.send(Err(MembershipError::Stale(set.clone())));
        }
        tracing::debug!(%segment, %replica, epoch = set.epoch.0, reason = %fault, "replica removed from in-sync set");
        self.broadcast(segment, &set).await;
        Ok(set)
    }

    async fn add(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        let core = ashlar_reactor::current_core().ok_or_else(|| unavailable("not called on a data core"))?;
        let (reply, response) = oneshot::channel();
        let (table, epoch) = (Arc::clone(&self.table), self.epoch);
        let counted = self.metadata.update(move |state| {
            segment_at_epoch(state, segment, expected_epoch)?;
            let mut table = table.lock();
            let open = table.voters.get(&segment).filter(|(open_epoch, _)| *open_epoch == epoch);
            let Some(voters) = open.map(|(_, voters)| voters.clone()) else {
                return Err(unavailable("volume was closed or reopened"));
            };
            let vote = table.votes.entry((segment, replica)).or_default();
            vote.cores.insert(core);
            vote.waiting.push(reply);
            if !voters.is_subset(&vote.cores) {
                return Ok(VoteOutcome::Waiting);
            }
            let all = table.votes.remove(&(segment, replica)).unwrap_or_default();
            let decided = add(state, segment, expected_epoch, replica);
            // Pending votes for the segment's other replicas refer to the previous set.
            let invalidated = table.votes.extract_if(.., |(voted_segment, _), _| *voted_segment == segment);
            let stale = segment_of(state, segment).map(|segment| in_sync_set_of(segment));
            for waiter in invalidated.flat_map(|(_, vote)| vote.waiting) {
                // The waiter may have been canceled.
                let _ = waiter.send(stale.clone().and_then(|set| Err(MembershipError::Stale(set))));
            }
            Ok(VoteOutcome::Decided(decided, all.waiting))
        });
        if let VoteOutcome::Decided(decided, waiting) = counted.await.map_err(unavailable)?? {
            if let Ok(set) = &decided {
                tracing::debug!(%segment, %replica, epoch = set.epoch.0, "replica added to in-sync set");
                self.broadcast(segment, set).await;
            }
            for waiter in waiting {
                // The waiter may have been canceled.
                let _ = waiter.send(decided.clone());
            }
        }
        response.await.map_err(|_| unavailable("in-sync set change was canceled"))?
    }
}

/// Dispatches in-sync set changes by volume type.
#[derive(Clone)]
pub(super) enum VolumeMembership {
    /// A standalone volume, whose set is kept in the metadata store.
    Node(LocalMembership),
    /// A cluster volume, whose set is kept by the control plane.
    Cluster(ClusterMembership),
}

impl Membership for VolumeMembership {
    async fn remove(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        fault: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        match self {
            VolumeMembership::Node(node) => node.remove(segment, expected_epoch, replica, fault).await,
            VolumeMembership::Cluster(cluster) => {
                cluster.remove(segment, expected_epoch, replica, fault).await
            }
        }
    }

    async fn add(
        &self,
        segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        match self {
            VolumeMembership::Node(node) => node.add(segment, expected_epoch, replica).await,
            VolumeMembership::Cluster(cluster) => cluster.add(segment, expected_epoch, replica).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use ashlar_reactor::{Cores, CoresConfig};
    use uuid::Uuid;

    use super::*;
    use crate::state::{ReplicaState, StateDirectory, VolumeState};

    const SEGMENT: SegmentId = SegmentId { volume: Uuid::from_u128(1), index: 0 };

    fn replica(number: u128) -> ReplicaId {
        ReplicaId(Uuid::from_u128(number))
    }

    fn membership_epoch(epoch: u64) -> MembershipEpoch {
        MembershipEpoch(epoch)
    }

    /// Two cores that both have shards of a segment with replicas 10 (in sync) and 11 (not).
    struct Fixture {
        cores: Cores,
        membership: LocalMembership,
        _directory: tempfile::TempDir,
    }

    impl Fixture {
        fn start() -> Fixture {
            let directory = tempfile::tempdir().expect("create temp directory");
            let cores = Cores::start(&CoresConfig::unpinned(2)).expect("cores");
            let metadata = StateDirectory::lock(directory.path())
                .and_then(|directory| MetadataStore::start(directory, || State::new(Uuid::from_u128(7))))
                .expect("start metadata store");
            let replica_state = |number, in_sync| ReplicaState {
                id: Uuid::from_u128(number),
                pool: Uuid::nil(),
                devices: BTreeSet::new(),
                in_sync,
            };
            let replicas = vec![replica_state(10, InSync::Yes), replica_state(11, InSync::No)];
            let segments = vec![SegmentState { membership_epoch: 5, replicas }];
            let volume = VolumeState {
                name: "v".to_owned(),
                bytes: 4096,
                segment_bytes: 4 << 20,
                shards: 1,
                primary_epoch: 1,
                segments,
                scrub: crate::state::ScrubState::default(),
            };
            let membership = LocalMembership::new(metadata.clone(), cores.handle());
            membership.register_voters(SEGMENT, 0, cores.handle().ids().collect());
            let created = metadata.update(move |state| state.volumes.insert(SEGMENT.volume, volume));
            block_on(created).expect("create volume");
            Fixture { cores, membership, _directory: directory }
        }

        fn add(&self, core: u16, epoch: u64, number: u128) -> ashlar_reactor::Reply<ChangeResult> {
            let membership = self.membership.clone();
            self.cores.handle().run_on(CoreId(core), move || async move {
                membership.add(SEGMENT, membership_epoch(epoch), replica(number)).await
            })
        }

        fn remove(&self, epoch: u64, number: u128) -> ChangeResult {
            let membership = self.membership.clone();
            let request = self.cores.handle().run_on(CoreId(0), move || async move {
                membership
                    .remove(
                        SEGMENT,
                        membership_epoch(epoch),
                        replica(number),
                        &RemovalReason::Failed("a test".to_owned()),
                    )
                    .await
            });
            request.wait().expect("run on core")
        }
    }

    fn block_on<T>(future: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().build().expect("build runtime").block_on(future)
    }

    #[test]
    fn replica_is_added_after_all_cores_vote() {
        let fixture = Fixture::start();
        let (first, second) = (fixture.add(0, 5, 11), fixture.add(1, 5, 11));
        let set = first.wait().expect("run on core").expect("add replica");
        assert_eq!((set.epoch, set.members.len()), (membership_epoch(6), 2));
        assert_eq!(second.wait().expect("run on core").expect("add replica"), set);
    }

    #[test]
    fn vote_after_close_is_rejected() {
        let fixture = Fixture::start();
        fixture.membership.unregister(SEGMENT.volume);
        let late = fixture.add(0, 5, 11).wait().expect("run on core");
        assert!(matches!(late, Err(MembershipError::Unavailable(_))), "{late:?}");
        // The vote is also rejected after a reopen.
        fixture.membership.register_voters(SEGMENT, 1, [CoreId(0)].into());
        let late = fixture.add(0, 5, 11).wait().expect("run on core");
        assert!(matches!(late, Err(MembershipError::Unavailable(_))), "{late:?}");
    }

    #[test]
    fn removal_invalidates_pending_votes() {
        let fixture = Fixture::start();
        let voted = fixture.add(0, 5, 11);
        // The vote is stale whether it arrives before or after the removal.
        let set = fixture.remove(5, 11).expect("remove replica");
        assert_eq!(set.epoch, membership_epoch(6));
        assert_eq!(voted.wait().expect("run on core"), Err(MembershipError::Stale(set)));
    }

    #[test]
    fn rejects_last_member_removal_and_stale_epoch() {
        let fixture = Fixture::start();
        assert_eq!(fixture.remove(5, 10), Err(MembershipError::LastMember(replica(10))));
        assert!(
            matches!(fixture.remove(4, 11), Err(MembershipError::Stale(set)) if set.epoch == membership_epoch(5))
        );
    }
}
