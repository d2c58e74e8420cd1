//! The work of the leader on each tick: the [reconcilers](crate::reconcile), events for health conditions, and the
//! choice of Raft voters.

mod health_events;
mod incident_events;

use std::time::Duration;

use self::health_events::HealthEvents;
use crate::cluster::VoterSelection;
use crate::failover::Failover;
use crate::gray_failure::{Aging, Impairments, QuorumWatch, relieve_leader};
use crate::ids::IdGenerator;
use crate::policies::Policies;
use crate::raft::{Completion, Member, Storage, TICK, Ticket};
use crate::rebalance::{PrimaryBalancer, ReplicaBalancer, SETTLE_TIME};
use crate::rebuild::{Rebuild, RebuildOutlook, SpareCapacity};
use crate::reconcile::Runner;
use crate::snapshots::Snapshots;
use crate::trash::Trash;
use crate::{ClusterView, Command, Entry};

/// All reconcilers of one member. They are active only while it is the leader.
#[derive(Debug)]
pub struct Reconcilers {
    rebuild_after: Option<Duration>,
    settle_time: Duration,
    ids: IdGenerator,
    quorum: QuorumWatch,
    leadership: Option<Leadership>,
}

/// Reconciler state that lasts for one term as leader.
#[derive(Debug)]
struct Leadership {
    term: u64,
    elapsed: Duration,
    health_events: HealthEvents,
    voters: VoterSelection,
    failover: Runner<Failover>,
    impairments: Runner<Impairments>,
    aging: Runner<Aging>,
    rebuild: Runner<Rebuild>,
    spare_capacity: SpareCapacity,
    replica_balancer: Runner<ReplicaBalancer>,
    primary_balancer: Runner<PrimaryBalancer>,
    snapshots: Runner<Snapshots>,
    policies: Runner<Policies>,
    trash: Runner<Trash>,
}

impl Reconcilers {
    /// Creates the reconcilers. `rebuild_after` is how long a node or device may be down before its replicas are
    /// rebuilt elsewhere, or `None` for no limit. `seed` generates replica IDs and must differ on every start.
    pub fn new(rebuild_after: Option<Duration>, seed: u64) -> Self {
        Self {
            rebuild_after,
            settle_time: SETTLE_TIME,
            ids: IdGenerator::new(seed),
            quorum: QuorumWatch::default(),
            leadership: None,
        }
    }

    /// Replaces [`SETTLE_TIME`], so that a short simulation can rebalance between its faults.
    #[must_use]
    pub fn with_settle_time(self, settle_time: Duration) -> Self {
        Self { settle_time, ..self }
    }

    /// Runs the passes that are due and proposes their commands. Call it after every [`Member::tick`].
    pub fn tick<S: Storage>(&mut self, member: &mut Member<S>, now_ms: u64) {
        self.quorum.tick(member, now_ms);
        let Some(live_nodes) = member.live_nodes() else {
            self.leadership = None;
            member.set_rebuild_outlook(RebuildOutlook::default());
            return;
        };
        // A plan could commit only after a node that it takes for down has returned, which would make it wrong.
        if !member.reaches_quorum() {
            return;
        }
        let term = member.status().term;
        self.leadership.take_if(|leadership| leadership.term != term);
        let Leadership {
            elapsed,
            health_events,
            voters,
            failover,
            impairments,
            aging,
            rebuild,
            spare_capacity,
            replica_balancer,
            primary_balancer,
            snapshots,
            policies,
            trash,
            ..
        } = self.leadership.get_or_insert_with(|| Leadership {
            term,
            elapsed: Duration::ZERO,
            health_events: HealthEvents::default(),
            voters: VoterSelection::new(),
            failover: Runner::new(Failover::default()),
            impairments: Runner::new(Impairments::default()),
            aging: Runner::new(Aging::default()),
            rebuild: Runner::new(Rebuild::new(self.rebuild_after)),
            spare_capacity: SpareCapacity::default(),
            replica_balancer: Runner::new(ReplicaBalancer::new(self.settle_time)),
            primary_balancer: Runner::new(PrimaryBalancer::new(self.settle_time)),
            snapshots: Runner::new(Snapshots::default()),
            policies: Runner::new(Policies::default()),
            trash: Runner::new(Trash::default()),
        });
        *elapsed += TICK;
        rewind_time(member, now_ms);
        failover.tick(member, &live_nodes, now_ms, *elapsed, &mut self.ids);
        impairments.tick(member, &live_nodes, now_ms, *elapsed, &mut self.ids);
        aging.tick(member, &live_nodes, now_ms, *elapsed, &mut self.ids);
        rebuild.tick(member, &live_nodes, now_ms, *elapsed, &mut self.ids);
        let view =
            ClusterView { state: member.state(), live_nodes: &live_nodes, reports: member.reports(), now_ms };
        let shortfalls = spare_capacity.update(view, *elapsed).clone();
        member.set_rebuild_outlook(RebuildOutlook { shortfalls, ..rebuild.reconciler().outlook().clone() });
        relieve_leader(member, *elapsed);
        replica_balancer.tick(member, &live_nodes, now_ms, *elapsed, &mut self.ids);
        primary_balancer.tick(member, &live_nodes, now_ms, *elapsed, &mut self.ids);
        snapshots.tick(member, &live_nodes, now_ms, *elapsed, &mut self.ids);
        policies.tick(member, &live_nodes, now_ms, *elapsed, &mut self.ids);
        trash.tick(member, &live_nodes, now_ms, *elapsed, &mut self.ids);
        health_events.tick(member, now_ms, *elapsed);
        voters.tick(member, *elapsed);
    }

    /// Records the result of a proposal. Tickets of other callers are ignored.
    pub fn on_completion(&mut self, ticket: Ticket, completion: &Completion) {
        if let Some(Leadership {
            failover,
            impairments,
            aging,
            rebuild,
            replica_balancer,
            primary_balancer,
            snapshots,
            policies,
            trash,
            ..
        }) = &mut self.leadership
        {
            failover.on_completion(ticket, completion);
            impairments.on_completion(ticket, completion);
            aging.on_completion(ticket, completion);
            rebuild.on_completion(ticket, completion);
            replica_balancer.on_completion(ticket, completion);
            primary_balancer.on_completion(ticket, completion);
            snapshots.on_completion(ticket, completion);
            policies.on_completion(ticket, completion);
            trash.on_completion(ticket, completion);
        }
    }
}

/// Makes the state follow clocks that were ahead and have been corrected (CONTROL C8).
fn rewind_time<S: Storage>(member: &mut Member<S>, now_ms: u64) {
    if member.state().is_ahead_of(now_ms) {
        let command = Command::RewindTime { to_ms: now_ms };
        // The next tick repeats a proposal that has not been applied.
        drop(member.propose(&Entry { now_ms, request: None, command }));
    }
}

#[cfg(test)]
mod tests;
