//! Which replicas of a cluster's volume are in sync, decided by the control plane at the request of the volume's target
//! (PROTOCOL R2, R3, R15).
//!
//! Data cores ask; the control side of the node talks to the control plane. A replica is added when every core that has
//! shards of the segment said that they are in step with one and the same process (PROTOCOL R3).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_control::apply::{Outcome, Refusal};
use ashlar_control::command::{Command, Membership as Change};
use ashlar_control::ids::{self, Instance, VolumeId};
use ashlar_control::state::{Segment, State, Target};
use ashlar_control_server::ControlPlane;
use ashlar_reactor::{CoreId, CoresHandle};
use ashlar_replication::{Fault, InSyncSet, Membership, MembershipEpoch, MembershipError, ReplicaId};
use ashlar_store::SegmentId;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use uuid::Uuid;

use super::memory::{moment, remember};
use crate::state::Keeper;
use crate::volumes::part;

/// A replica of a segment.
type Of = (u32, ReplicaId);

type Decided = Result<InSyncSet, MembershipError>;

/// What shall become of a replica.
#[derive(Debug, Clone, Copy)]
enum Wish {
    /// This process is in step.
    Join(Instance),
    /// It is out of sync.
    Leave {
        /// It lacks something, as it says itself.
        is_incomplete: bool,
    },
}

/// Cores that said that they are in step with a process that has a replica, and wait for the others.
#[derive(Debug)]
struct Vote {
    process: Uuid,
    /// The in-sync set that all of them knew (PROTOCOL R2).
    at: MembershipEpoch,
    cores: BTreeSet<CoreId>,
    waiting: Vec<oneshot::Sender<Decided>>,
}

/// Decides for one opening of a volume. Clones decide together.
#[derive(Clone)]
pub(in crate::volumes) struct ClusterMembership(Arc<Inner>);

struct Inner {
    plane: Arc<ControlPlane>,
    runtime: tokio::runtime::Handle,
    cores: CoresHandle,
    keeper: Keeper,
    volume: Uuid,
    target: Target,
    /// The target epoch; true once nothing is served under it any more.
    epoch: u32,
    ended: watch::Sender<bool>,
    /// Cores that have shards of a segment.
    voters: BTreeMap<u32, BTreeSet<CoreId>>,
    votes: Mutex<BTreeMap<Of, Vote>>,
    /// The process that has each replica, as each core reached it to bring it back.
    reached: Mutex<BTreeMap<(CoreId, Of), Uuid>>,
}

/// The in-sync set of a segment as the cluster has it.
pub(super) fn set_of(segment: &Segment) -> InSyncSet {
    let members = segment.in_sync().map(|replica| ReplicaId(replica.0)).collect();
    InSyncSet { epoch: MembershipEpoch(segment.membership_epoch), members }
}

fn unavailable(error: impl ToString) -> MembershipError {
    MembershipError::Unavailable(error.to_string())
}

impl ClusterMembership {
    pub(super) fn new(
        (plane, cores, keeper): (Arc<ControlPlane>, CoresHandle, Keeper),
        (volume, target, epoch): (Uuid, Target, u32),
        voters: BTreeMap<u32, BTreeSet<CoreId>>,
    ) -> Self {
        Self(Arc::new(Inner {
            plane,
            runtime: tokio::runtime::Handle::current(),
            cores,
            keeper,
            volume,
            target,
            epoch,
            ended: watch::Sender::new(false),
            voters,
            votes: Mutex::default(),
            reached: Mutex::default(),
        }))
    }

    /// The volume is not served any more: whoever waits for a decision hears that another target will decide.
    pub(super) fn end(&self) {
        self.0.ended.send_replace(true);
    }

    /// A core brings a replica of a segment back, which this process has.
    pub(super) fn reached(&self, core: Option<CoreId>, replica: Of, process: Uuid) {
        if let Some(core) = core {
            self.0.reached.lock().insert((core, replica), process);
        }
    }

    /// Asks on the control side: the control plane's connections live there.
    async fn decide(
        &self,
        segment: SegmentId,
        at: MembershipEpoch,
        replica: ReplicaId,
        wish: Wish,
    ) -> Decided {
        let inner = Arc::clone(&self.0);
        let mut ended = self.0.ended.subscribe();
        let decided = self.0.runtime.spawn(async move {
            tokio::select! {
                decided = inner.decide(segment, at, replica, wish) => decided,
                // The sender lives as long as `inner`.
                _ = ended.wait_for(|ended| *ended) => Err(MembershipError::NotTheTarget { epoch: inner.epoch + 1 }),
            }
        });
        let decided = decided.await.map_err(unavailable)?;
        if let Ok(set) = &decided {
            self.tell(segment, set).await;
        }
        decided
    }

    /// Brings a decision to every core.
    async fn tell(&self, segment: SegmentId, set: &InSyncSet) {
        for core in self.0.cores.ids() {
            let set = set.clone();
            // A core that is too busy to hear of it learns of it when it asks for a change itself.
            let _ = self.0.cores.run_on(core, move || async move { part::adopt(segment, set) }).await;
        }
    }
}

impl Inner {
    async fn decide(
        &self,
        segment: SegmentId,
        at: MembershipEpoch,
        replica: ReplicaId,
        wish: Wish,
    ) -> Decided {
        let id = ids::SegmentId { volume: VolumeId(self.volume), index: segment.index };
        let (joins, is_incomplete) = match wish {
            Wish::Join(process) => (Some(process), false),
            Wish::Leave { is_incomplete } => (None, is_incomplete),
        };
        let replica_id = ids::ReplicaId(replica.0);
        let (epoch, target_epoch) = (at.0, self.epoch);
        let change = Change { segment: id, epoch, target_epoch, replica: replica_id, joins, is_incomplete };
        let command = Command::ChangeMembers { target: self.target, changes: vec![change] };
        let outcome = self.plane.propose(command).await.map_err(|status| unavailable(status.message()))?;
        let judged = match outcome {
            Ok(Outcome::Items(items)) => items.into_iter().next(),
            Ok(Outcome::Done) => None,
            Err(refusal) => Some(Err(refusal)),
        };
        let own = self.target.node;
        let now = move |state: &State| match state.volumes.get(&id.volume) {
            Some(volume) => Ok((volume.clone(), state.revision)),
            // A volume that was deleted is served by nobody.
            None => Err(!state.is_unsure(id.volume, own)),
        };
        let now = self.plane.read(now).await.map_err(|status| unavailable(status.message()))?;
        let (volume, revision) = now.map_err(|is_deleted| match is_deleted {
            true => MembershipError::NotTheTarget { epoch: self.epoch + 1 },
            false => unavailable("the control plane has lost data, and has yet to hear what its nodes know"),
        })?;
        let (segment, epoch) = (volume.segments.get(id.index as usize), volume.target_epoch);
        let set = set_of(segment.ok_or_else(|| unavailable("the volume has no such segment"))?);
        // Before anything is written without a replica that has left: whoever asks later who has everything must not be
        // told of that one (PROTOCOL R10).
        let at = moment(&self.plane, revision);
        remember(&self.keeper, at, [(id.volume, volume)].into()).await.map_err(unavailable)?;
        match judged {
            Some(Ok(_)) => Ok(set),
            Some(Err(Refusal::Stale { .. })) => Err(MembershipError::Stale(set)),
            Some(Err(Refusal::LastMember)) => Err(MembershipError::LastMember(replica)),
            // Others have the replica by now.
            Some(Err(Refusal::Unknown(_))) => Err(MembershipError::NotInStep(replica)),
            Some(Err(Refusal::NotTheTarget(_))) => Err(MembershipError::NotTheTarget { epoch }),
            Some(Err(other)) => Err(unavailable(other)),
            None => Err(unavailable("the control plane gave no answer")),
        }
    }
}

impl Membership for ClusterMembership {
    async fn remove(
        &self,
        segment: SegmentId,
        at: MembershipEpoch,
        replica: ReplicaId,
        fault: &Fault,
    ) -> Result<InSyncSet, MembershipError> {
        let is_incomplete = matches!(fault, Fault::Incomplete(_));
        let set = self.decide(segment, at, replica, Wish::Leave { is_incomplete }).await?;
        tracing::debug!(%segment, %replica, epoch = set.epoch.0, why = %fault, "a replica left");
        // Votes were for the set before.
        let void: Vec<Vote> = {
            let mut votes = self.0.votes.lock();
            votes.extract_if(.., |(of, _), _| *of == segment.index).map(|(_, vote)| vote).collect()
        };
        for one in void.into_iter().flat_map(|vote| vote.waiting) {
            // Whoever asked may have gone.
            let _ = one.send(Err(MembershipError::Stale(set.clone())));
        }
        Ok(set)
    }

    async fn add(
        &self,
        segment: SegmentId,
        at: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        let core = ashlar_reactor::current_core().ok_or_else(|| unavailable("asked outside a data core"))?;
        let key = (segment.index, replica);
        let process = self.0.reached.lock().get(&(core, key)).copied();
        let process = process.ok_or_else(|| unavailable("the replica was not reached"))?;
        let (answer, answered) = oneshot::channel();
        let (all, void) = {
            let mut votes = self.0.votes.lock();
            // Whoever is in step with another process is so no more, nor whoever knew another set.
            let is_void = |of: &Of, vote: &mut Vote| *of == key && (vote.process, vote.at) != (process, at);
            let void = votes.extract_if(.., is_void).next();
            let new = || Vote { process, at, cores: BTreeSet::new(), waiting: Vec::new() };
            let vote = votes.entry(key).or_insert_with(new);
            vote.cores.insert(core);
            vote.waiting.push(answer);
            let voters = self.0.voters.get(&segment.index);
            let is_decided = voters.is_none_or(|voters| voters.is_subset(&vote.cores));
            (is_decided.then(|| votes.remove(&key)).flatten(), void)
        };
        for one in void.into_iter().flat_map(|(_, vote)| vote.waiting) {
            // Whoever asked may have gone.
            let _ = one.send(Err(unavailable("the replica's node was started again, or the set changed")));
        }
        if let Some(vote) = all {
            let decided = self.decide(segment, at, replica, Wish::Join(Instance(process))).await;
            for one in vote.waiting {
                // As above.
                let _ = one.send(decided.clone());
            }
        }
        answered.await.map_err(|_| unavailable("the decision was given up"))?
    }
}
