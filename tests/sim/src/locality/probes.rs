//! Exact checks in a cluster without faults, which random runs and scripts share (CONTROL C72, C73).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::failover::PathPolicy;
use ashlar_control::ids::{NodeId, VolumeId};
use ashlar_control::nodes::{NodeCommand, SchedulingState};
use ashlar_control::operator::Request;
use ashlar_control::rebalance::{self, Locality, MoveCause};
use ashlar_control::revision::StateRevision;
use ashlar_control::state::{EXTENT_BYTES, EventKind, PrimaryChangeCause, State};
use ashlar_io::World;
use ashlar_workflows as workflows;

use super::checker::Checker;
use super::pod::Pod;
use crate::harness::Harness;
use crate::host;
use crate::rpc::{timeout, wait_until};
use crate::trace::describe;

/// Time within which the primary must follow a host to a node that has the data.
const FOLLOW_LIMIT: Duration = Duration::from_secs(8);

/// Time after the delay within which a move would have started.
const START_TIME: Duration = Duration::from_secs(3);

/// How long nothing must change in a cluster that is at rest. Every reconciler runs meanwhile.
const REST_TIME: Duration = Duration::from_secs(4);

/// Time within which all volumes must have reached their hosts. After a host has lost a path, a switchover waits for
/// connections that are 30 s old (CONTROL C18).
const REST_TIMEOUT: Duration = Duration::from_secs(120);

/// A volume must move to a pool that is then provisioned to at most this share.
const ROOMY_PERCENT: u64 = 85;

pub(crate) struct Probes<'a> {
    harness: &'a Harness,
    pub(crate) checker: Rc<Checker>,
}

/// Returns the space that `node` needs for the segments of a volume of which it has no replica.
fn missing_bytes(state: &State, id: VolumeId, node: NodeId) -> u64 {
    let volume = &state.volumes[&id];
    let remote = (0..).zip(&volume.segments).filter(|(_, segment)| {
        segment.replicas.values().all(|replica| state.node_of(replica.pool) != Some(node))
    });
    remote.map(|(index, _)| volume.segment_space(index)).sum()
}

/// Returns whether a volume should follow its host: locality is on, and no operator has chosen a primary.
fn follows(state: &State, id: VolumeId) -> bool {
    state.volumes[&id].spec.locality != Locality::Off
        && state.paths.get(&id).is_none_or(|paths| paths.requested_primary.is_none())
}

/// Returns whether nothing excuses a volume from being local on `node`.
fn must_be_local(state: &State, id: VolumeId, node: NodeId) -> bool {
    let bytes = missing_bytes(state, id, node);
    let shares_data = state.volumes.iter().any(|(other, volume)| {
        volume.ancestors().iter().any(|ancestor| *other == id || ancestor.volume == id)
    });
    let mut pools = state.pools.values().filter(|pool| pool.node == node);
    let has_room =
        pools.any(|pool| (pool.provisioned_bytes + bytes) * 100 <= pool.capacity_bytes * ROOMY_PERCENT);
    follows(state, id) && (bytes == 0 || (has_room && !shares_data))
}

impl<'a> Probes<'a> {
    /// Also starts the [`Checker`].
    pub(crate) fn new(harness: &'a Harness) -> Self {
        Self { harness, checker: Checker::start(&harness.cluster) }
    }

    fn state(&self) -> State {
        self.harness.cluster.state()
    }

    fn node(&self, machine: usize) -> NodeId {
        self.harness.cluster.machine(machine).node(&self.state()).expect("the node is registered")
    }

    fn delay(&self) -> Duration {
        Duration::from_secs(self.state().rebalance.locality_delay_s.into())
    }

    fn violation(&self, pod: &Pod, problem: &str) -> String {
        format!("{problem}; the host is on n{}: {}", pod.machine(), describe(&self.state(), pod.volume))
    }

    /// Returns whether a machine has a replica of every segment of a volume.
    pub(crate) fn has_data(&self, volume: VolumeId, machine: usize) -> bool {
        missing_bytes(&self.state(), volume, self.node(machine)) == 0
    }

    /// Returns whether the pod's node serves its volume, and has all the data.
    pub(crate) fn is_local(&self, pod: &Pod) -> bool {
        self.has_data(pod.volume, pod.machine()) && self.is_served_on(pod.volume, pod.machine())
    }

    fn is_served_on(&self, volume: VolumeId, machine: usize) -> bool {
        host::path_to(&self.harness.cluster, volume).is_some_and(|path| path.machine() == machine)
    }

    /// Waits for `duration`, and fails if any replica of the pod's volume has started to follow it since `moves` did.
    async fn check_no_move(
        &self,
        pod: &Pod,
        moves: usize,
        duration: Duration,
        when: &str,
    ) -> Result<(), String> {
        self.harness.cluster.world.sleep(duration).await;
        if self.checker.locality_moves(pod.volume) > moves {
            return Err(self.violation(pod, &format!("a replica has moved {when} (C73)")));
        }
        Ok(())
    }

    /// Waits for longer than the delay, during which no replica may follow the pod.
    pub(crate) async fn check_data_stays(&self, pod: &Pod, when: &str) -> Result<(), String> {
        let moves = self.checker.locality_moves(pod.volume);
        self.check_no_move(pod, moves, self.delay() + START_TIME, when).await
    }

    /// Checks that the primary joins a pod whose node has the data.
    pub(crate) async fn check_follows(&self, pod: &Pod) -> Result<(), String> {
        let cluster = &self.harness.cluster;
        let followed =
            timeout(&cluster.world, FOLLOW_LIMIT, wait_until(&cluster.world, || self.is_local(pod))).await;
        cluster.simulation.cover("primaries that followed within seconds");
        followed.ok_or_else(|| self.violation(pod, "the primary has not followed its host (C72)"))
    }

    /// Moves a pod to each of `machines`, where it stays for `stay`, which is less than the delay.
    pub(crate) async fn wander(&self, pod: &Pod, machines: &[usize], stay: Duration) -> Result<(), String> {
        let moves = self.checker.locality_moves(pod.volume);
        for &machine in machines {
            pod.move_to(machine);
            self.check_no_move(pod, moves, stay, "to a host that keeps moving").await?;
        }
        self.harness.cluster.simulation.cover("hosts that kept moving");
        Ok(())
    }

    /// Migrates a pod that has just started, for longer than the delay.
    pub(crate) async fn migrate_slowly(&self, pod: &Pod, machine: usize) -> Result<(), String> {
        let source = pod.start_migration(machine);
        self.check_data_stays(pod, "during a live migration").await?;
        pod.disconnect(&source);
        self.harness.cluster.simulation.cover("live migrations that outlasted the delay");
        Ok(())
    }

    /// Moves the primary of a pod that has just started to another machine, where it must stay.
    pub(crate) async fn move_primary_away(&self, pod: &Pod, machine: usize) -> Result<(), String> {
        let Harness { cluster, operator, .. } = self.harness;
        let to = self.node(machine);
        // The request overtakes the host's first connections otherwise.
        operator.pause().await;
        let moved = workflows::failover::switch_over(&**operator, pod.volume, to, PathPolicy::Preserve).await;
        operator.outcome(moved).ok_or_else(|| self.violation(pod, "failed to move the volume"))?;
        self.check_data_stays(pod, "against an operator's choice").await?;
        if !self.is_served_on(pod.volume, machine) {
            return Err(self.violation(pod, "locality has undone an operator's move (C72)"));
        }
        cluster.simulation.cover("operator moves that outranked a host");
        Ok(())
    }

    /// Cuts the power of a pod's node once that is the primary, and starts the pod on `machine`, which has the data.
    pub(crate) async fn die_with_primary(&self, pod: &Pod, machine: usize) -> Result<(), String> {
        let cluster = &self.harness.cluster;
        self.check_follows(pod).await?;
        let victim = cluster.machine(pod.machine());
        host::submit(cluster, 8, &mut self.harness.random());
        cluster.simulation.after_steps(self.harness.random().below(400)).await;
        cluster.cut_power(&victim);
        cluster.simulation.cover("hosts that died with their primary");
        // The failover may not have begun, or may have chosen another node.
        cluster.world.sleep(Duration::from_millis(self.harness.random().below(4_000))).await;
        pod.move_to(machine);
        self.check_follows(pod).await?;
        cluster.start(&victim);
        Ok(())
    }

    /// Creates a volume that leaves room for at most `free_extents` on a machine with one pool.
    pub(crate) async fn fill(&self, machine: usize, free_extents: u64) -> Result<VolumeId, String> {
        let operator = &self.harness.operator;
        let state = self.state();
        let node = self.node(machine);
        let pool = state.pools.values().find(|pool| pool.node == node).ok_or("the node has no pool")?;
        let mut request = operator.create_request(1, None, &mut self.harness.random());
        let Request::CreateVolume { volume, new } = &mut request else { unreachable!("not a creation") };
        let volume = *volume;
        let bytes =
            ((pool.capacity_bytes - pool.provisioned_bytes) / EXTENT_BYTES - free_extents) * EXTENT_BYTES;
        new.bytes = Some(bytes);
        // Rebalancing gains nothing by moving a single segment of this size.
        new.segment_bytes = bytes.next_multiple_of(new.segment_bytes);
        let set_others = |scheduling| {
            let others = state.nodes.keys().filter(|other| **other != node);
            let commands =
                others.map(|&node| Command::Node(NodeCommand::SetScheduling { node, scheduling })).collect();
            operator.propose(Command::Batch { commands })
        };
        let is_created = set_others(SchedulingState::Cordoned).await
            && operator.execute(&request).await
            && set_others(SchedulingState::Ready).await;
        if is_created { Ok(volume) } else { Err(format!("failed to fill n{machine}")) }
    }

    /// Checks that the volumes of `pods`, which stay where they are, become local and that all moves then end.
    pub(crate) async fn check_rest(&self, pods: &[Rc<Pod>]) -> Result<(), String> {
        let cluster = &self.harness.cluster;
        let world = &cluster.world;
        let is_located = |pod: &Pod| {
            rebalance::home_of(&self.state(), pod.volume)
                .is_some_and(|home| home.node == self.node(pod.machine()))
        };
        self.harness.converge(Duration::ZERO).await?;
        for pod in pods {
            let located = timeout(world, FOLLOW_LIMIT, wait_until(world, || is_located(pod))).await;
            located.ok_or_else(|| self.violation(pod, "the control plane has not located a host (C72)"))?;
        }
        // Moves that were planned before the hosts were known may still finish.
        self.harness.converge(Duration::ZERO).await?;
        let earlier_moves = self.checker.moves().len();
        let revision = self.state().revision;
        let start = world.now();
        loop {
            let has_changed = timeout(world, REST_TIME, cluster.changed.notified()).await.is_some();
            for pod in pods {
                self.check_no_fight(pod, earlier_moves, revision)?;
            }
            let state = self.state();
            let is_late = |pod: &&Rc<Pod>| {
                must_be_local(&state, pod.volume, self.node(pod.machine())) && !self.is_local(pod)
            };
            let problem = match pods.iter().find(is_late) {
                Some(pod) => self.violation(pod, "a volume has not become local (C73)"),
                None if has_changed || !state.replica_moves.is_empty() => {
                    "the cluster does not come to rest (C73)".to_owned()
                }
                None => break,
            };
            if world.now().since(start) > REST_TIMEOUT {
                return Err(problem);
            }
        }
        for pod in pods {
            cluster.simulation.cover(if self.is_local(pod) {
                "volumes at rest on their host's node"
            } else {
                "volumes at rest elsewhere"
            });
        }
        Ok(())
    }

    /// Checks that nothing has left a pod's node, and that no segment has moved there twice, after the first
    /// `earlier_moves` and after `revision`.
    fn check_no_fight(&self, pod: &Pod, earlier_moves: usize, revision: StateRevision) -> Result<(), String> {
        let state = self.state();
        if !follows(&state, pod.volume) {
            return Ok(());
        }
        let node = self.node(pod.machine());
        let mut arrived = BTreeSet::new();
        for started in self.checker.moves().split_off(earlier_moves) {
            let is_needless = started.segment.volume == pod.volume
                && match started.cause {
                    MoveCause::Utilization => started.from == Some(node) && started.to != Some(node),
                    MoveCause::SharedNode => false,
                    MoveCause::Locality => !arrived.insert(started.segment),
                };
            if is_needless {
                return Err(
                    self.violation(pod, &format!("locality and rebalancing fight (C73) in {started:?}"))
                );
            }
        }
        for event in state.events.values().rev().take_while(|event| event.revision > revision) {
            if let EventKind::Primary { volume, from, cause: PrimaryChangeCause::Rebalance, .. } = &event.kind
                && volume.id == pod.volume
                && *from == Some(state.node_name(node))
            {
                return Err(self.violation(pod, "rebalancing has taken the primary from its host (C72)"));
            }
        }
        Ok(())
    }
}
