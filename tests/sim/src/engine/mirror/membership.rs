//! A simulated membership service with random latency, lost requests and lost responses.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_replication::{InSyncSet, Membership, MembershipEpoch, MembershipError, RemovalReason, ReplicaId};
use ashlar_sim::executor::Simulation;
use ashlar_sim::random::Random;
use ashlar_store::ids::SegmentId;

/// An in-sync set that survives simulated crashes.
#[derive(Clone)]
pub(super) struct SimMembership(Rc<Inner>);

struct Inner {
    simulation: Simulation,
    set: RefCell<InSyncSet>,
    random: RefCell<Random>,
}

impl SimMembership {
    pub(super) fn new(simulation: &Simulation, members: Vec<ReplicaId>, random: Random) -> Self {
        let set = RefCell::new(InSyncSet { epoch: MembershipEpoch(1), members });
        Self(Rc::new(Inner { simulation: simulation.clone(), set, random: RefCell::new(random) }))
    }

    pub(super) fn set(&self) -> InSyncSet {
        self.0.set.borrow().clone()
    }

    pub(super) fn contains(&self, replica: ReplicaId) -> bool {
        self.0.set.borrow().contains(replica)
    }

    async fn delay(&self) {
        let micros = match self.0.random.borrow_mut().below(8) {
            0 => 200_000,
            1..=3 => 2_000,
            _ => return,
        };
        let delay = self.0.random.borrow_mut().below(micros);
        self.0.simulation.world().sleep(Duration::from_micros(delay)).await;
    }

    fn fails(&self) -> bool {
        self.0.random.borrow_mut().one_in(12)
    }

    async fn submit(
        &self,
        expected_epoch: MembershipEpoch,
        change: impl FnOnce(&mut Vec<ReplicaId>) -> Result<(), MembershipError>,
    ) -> Result<InSyncSet, MembershipError> {
        self.delay().await;
        if self.fails() {
            return Err(MembershipError::Unavailable("the request was lost".to_owned()));
        }
        let committed = self.apply(expected_epoch, change)?;
        self.0.simulation.note(format!("in sync: {:?} from epoch {}", committed.members, committed.epoch.0));
        self.delay().await;
        if self.fails() {
            return Err(MembershipError::Unavailable("the reply was lost".to_owned()));
        }
        Ok(committed)
    }

    fn apply(
        &self,
        expected_epoch: MembershipEpoch,
        change: impl FnOnce(&mut Vec<ReplicaId>) -> Result<(), MembershipError>,
    ) -> Result<InSyncSet, MembershipError> {
        let mut set = self.0.set.borrow_mut();
        if set.epoch != expected_epoch {
            return Err(MembershipError::Stale(set.clone()));
        }
        change(&mut set.members)?;
        set.epoch.0 += 1;
        Ok(set.clone())
    }
}

impl Membership for SimMembership {
    async fn remove(
        &self,
        _segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
        fault: &RemovalReason,
    ) -> Result<InSyncSet, MembershipError> {
        self.0.simulation.note(format!("removal of {replica} requested: {fault}"));
        self.submit(expected_epoch, |members| {
            if members[..] == [replica] {
                return Err(MembershipError::LastMember(replica));
            }
            members.retain(|member| *member != replica);
            Ok(())
        })
        .await
    }

    async fn add(
        &self,
        _segment: SegmentId,
        expected_epoch: MembershipEpoch,
        replica: ReplicaId,
    ) -> Result<InSyncSet, MembershipError> {
        self.submit(expected_epoch, |members| {
            members.push(replica);
            Ok(())
        })
        .await
    }
}
