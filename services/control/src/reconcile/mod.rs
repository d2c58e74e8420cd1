//! The leader's reconcilers, which move the cluster toward its desired state (CONTROL C2, C5).
//!
//! Every reconciler has the same shape. It observes a [`ClusterView`], plans commands without side effects, and leaves
//! it to a `Runner` to propose them, back off and report failures. Commands are compare-and-set, so a plan made from a
//! stale view is rejected and replaced in the next pass. Apart from timers, all progress is in the replicated state,
//! and a new leader resumes the work.
//!
//! Timers count Raft ticks, so time in which the leader was stalled does not count (CONTROL C1).
//!
//! | module | contents |
//! |---|---|
//! | [`failover`] | node liveness, failover and switchover |
//! | `rebuild` | adding and removing replicas |
//! | [`rebalance`] | evening out pool utilization and the number of primaries |
//! | [`drain`] | capacity checks and progress of node and device drains |
//! | [`copy_estimate`] | the data that a drain or a rebalance has yet to copy |
//! | `snapshots` | snapshot schedules, and the timeout of pending snapshots |
//! | `impairments` | gray failures of nodes and devices |
//! | `learner_promotion` | promotion of Raft learners to voters |
//! | `candidates` | the ranking of possible primaries |
//! | `health_events` | events for raised and cleared health conditions |
//! | `classifier` | which replicas stay, must move or are lost |
//! | `family` | the order in which clones and their ancestors move |
//! | `runner` | scheduling, backoff and failure reports |

pub mod copy_estimate;
pub mod drain;
pub mod failover;
pub mod rebalance;

mod candidates;
pub(crate) mod classifier;
mod family;
mod health_events;
mod impairments;
mod learner_promotion;
mod rebuild;
mod runner;
mod snapshots;

use std::time::Duration;

pub use classifier::PlacementError;
pub use learner_promotion::VOTERS_MAX;

use self::failover::Failover;
use self::health_events::HealthEvents;
use self::impairments::{Impairments, relieve_leader};
use self::rebalance::{PrimaryBalancer, ReplicaBalancer};
use self::rebuild::Rebuild;
use self::runner::Runner;
use self::snapshots::Snapshots;
#[cfg(doc)]
use crate::ClusterView;
use crate::ids::IdGenerator;
use crate::raft::{Completion, Member, Storage, TICK, Ticket};

/// All reconcilers of one member. They are active only while it is the leader.
#[derive(Debug)]
pub struct Reconcilers {
    rebuild_after: Option<Duration>,
    ids: IdGenerator,
    leadership: Option<Leadership>,
}

/// Reconciler state that lasts for one term as leader.
#[derive(Debug)]
struct Leadership {
    term: u64,
    elapsed: Duration,
    health_events: HealthEvents,
    failover: Runner<Failover>,
    impairments: Runner<Impairments>,
    rebuild: Runner<Rebuild>,
    replica_balancer: Runner<ReplicaBalancer>,
    primary_balancer: Runner<PrimaryBalancer>,
    snapshots: Runner<Snapshots>,
}

impl Reconcilers {
    /// Creates the reconcilers. `rebuild_after` is how long a node or device may be down before its replicas are
    /// rebuilt elsewhere, or `None` for no limit. `seed` generates replica IDs and must differ on every start.
    pub fn new(rebuild_after: Option<Duration>, seed: u64) -> Self {
        Self { rebuild_after, ids: IdGenerator::new(seed), leadership: None }
    }

    /// Runs the passes that are due and proposes their commands. Call it after every [`Member::tick`].
    pub fn tick<S: Storage>(&mut self, member: &mut Member<S>, now_ms: u64) {
        let Some(live_nodes) = member.live_nodes() else {
            self.leadership = None;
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
            failover,
            impairments,
            rebuild,
            replica_balancer,
            primary_balancer,
            snapshots,
            ..
        } = self.leadership.get_or_insert_with(|| Leadership {
            term,
            elapsed: Duration::ZERO,
            health_events: HealthEvents::default(),
            failover: Runner::new(Failover::default()),
            impairments: Runner::new(Impairments::default()),
            rebuild: Runner::new(Rebuild::new(self.rebuild_after)),
            replica_balancer: Runner::new(ReplicaBalancer::default()),
            primary_balancer: Runner::new(PrimaryBalancer::default()),
            snapshots: Runner::new(Snapshots::default()),
        });
        *elapsed += TICK;
        failover.tick(member, &live_nodes, (now_ms, *elapsed), &mut self.ids);
        impairments.tick(member, &live_nodes, (now_ms, *elapsed), &mut self.ids);
        rebuild.tick(member, &live_nodes, (now_ms, *elapsed), &mut self.ids);
        relieve_leader(member, *elapsed);
        replica_balancer.tick(member, &live_nodes, (now_ms, *elapsed), &mut self.ids);
        primary_balancer.tick(member, &live_nodes, (now_ms, *elapsed), &mut self.ids);
        snapshots.tick(member, &live_nodes, (now_ms, *elapsed), &mut self.ids);
        health_events.tick(member, now_ms, *elapsed);
        learner_promotion::tick(member);
    }

    /// Records the result of a proposal. Tickets of other callers are ignored.
    pub fn on_completion(&mut self, ticket: Ticket, completion: &Completion) {
        if let Some(Leadership {
            failover,
            impairments,
            rebuild,
            replica_balancer,
            primary_balancer,
            snapshots,
            ..
        }) = &mut self.leadership
        {
            failover.on_completion(ticket, completion);
            impairments.on_completion(ticket, completion);
            rebuild.on_completion(ticket, completion);
            replica_balancer.on_completion(ticket, completion);
            primary_balancer.on_completion(ticket, completion);
            snapshots.on_completion(ticket, completion);
        }
    }
}

#[cfg(test)]
mod tests;
