//! Follows the committed state, records the moves that start, and checks what must hold under any fault (CONTROL C73).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::gray_failure;
use ashlar_control::ids::{NodeId, SegmentId, VolumeId};
use ashlar_control::rebalance::{self, Locality, MoveCause, MoveStage};
use ashlar_control::state::State;
use ashlar_control::volumes::{FailureDomain, Segment, Volume};
use ashlar_io::{Instant, World};

use crate::cluster::Cluster;
use crate::trace::describe;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long after an outage or a drain a clone may be flattened because of it (CONTROL C48).
const FLATTEN_DELAY_MAX: Duration = Duration::from_secs(30);

/// A move whose new replica has been placed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartedMove {
    pub(crate) segment: SegmentId,
    pub(crate) from: Option<NodeId>,
    pub(crate) to: Option<NodeId>,
    pub(crate) cause: MoveCause,
}

pub(crate) struct Checker {
    cluster: Rc<Cluster>,
    /// The state at the last poll.
    previous: RefCell<State>,
    moves: RefCell<Vec<StartedMove>>,
    /// When a node or a device was last unusable.
    degraded_at: Cell<Option<Instant>>,
}

/// Counts the failure domains that have an in-sync replica of a segment.
fn redundancy(state: &State, volume: &Volume, segment: &Segment) -> usize {
    let mut domains = BTreeSet::new();
    for replica in segment.replicas.values().filter(|replica| replica.in_sync.is_some()) {
        let node = &state.nodes[&state.pools[&replica.pool].node];
        domains.insert(match &volume.spec.domain {
            FailureDomain::Device => state.pool_name(replica.pool),
            FailureDomain::Node => node.name.clone(),
            FailureDomain::Topology(key) => node.topology[key].clone(),
        });
    }
    domains.len()
}

impl Checker {
    /// Starts a checker that runs until the simulation ends.
    pub(crate) fn start(cluster: &Rc<Cluster>) -> Rc<Self> {
        let checker = Rc::new(Self {
            cluster: Rc::clone(cluster),
            previous: RefCell::new(cluster.state()),
            moves: RefCell::default(),
            degraded_at: Cell::default(),
        });
        let task = Rc::clone(&checker);
        cluster.watch(POLL_INTERVAL, move || task.poll());
        checker
    }

    /// Returns all moves so far, oldest first.
    pub(crate) fn moves(&self) -> Vec<StartedMove> {
        self.poll();
        self.moves.borrow().clone()
    }

    /// Counts the replicas of a volume that have started to move toward its host.
    pub(crate) fn locality_moves(&self, volume: VolumeId) -> usize {
        let is_match =
            |started: &&StartedMove| started.segment.volume == volume && started.cause == MoveCause::Locality;
        self.moves().iter().filter(is_match).count()
    }

    fn poll(&self) {
        let state = self.cluster.state();
        let previous = self.previous.replace(state.clone());
        if !gray_failure::slow_pools(&state).is_empty()
            || state.devices.values().any(|device| device.is_missing)
            || state.nodes.values().any(|node| node.is_down || !node.is_schedulable())
            || self.cluster.processes().len() < state.nodes.len()
        {
            self.degraded_at.set(Some(self.cluster.world.now()));
        }
        for id in state.changed_volumes(&previous) {
            if let Err(violation) = self.check_volume(&previous, &state, id) {
                self.cluster.simulation.fail(format!("{violation} (C73): {}", describe(&state, id)));
            }
        }
    }

    fn check_volume(&self, previous: &State, state: &State, id: VolumeId) -> Result<(), String> {
        let Some(before) = previous.volumes.get(&id) else { return Ok(()) };
        let Some(volume) = state.volumes.get(&id) else { return Ok(()) };
        let now = self.cluster.world.now();
        let may_flatten = self.degraded_at.get().is_some_and(|time| now.since(time) <= FLATTEN_DELAY_MAX);
        if !before.is_flattening() && volume.is_flattening() && !may_flatten {
            return Err("a clone is being flattened in a healthy cluster".to_owned());
        }
        for (old, new) in before.segments.iter().zip(&volume.segments) {
            // After several changes, a fault may be to blame for the loss.
            let is_one_change = old.membership_epoch.onward().nth(1) == Some(new.membership_epoch);
            let has_removed_in_sync = old.in_sync().any(|replica| !new.replicas.contains_key(&replica));
            let required = redundancy(previous, before, old).min(volume.spec.replica_count as usize);
            if is_one_change && has_removed_in_sync && redundancy(state, volume, new) < required {
                return Err("the removal of a replica has reduced the redundancy".to_owned());
            }
        }
        for status in rebalance::pending_moves(state).filter(|status| status.plan.segment.volume == id) {
            let plan = status.plan;
            let is_new = previous.segment(plan.segment).is_some_and(|old| old.replica_in(plan.to).is_none());
            if is_new && status.stage != MoveStage::Planned {
                let from = state.node_of(status.from);
                let to = state.node_of(plan.to);
                self.record(state, StartedMove { segment: plan.segment, from, to, cause: plan.cause })?;
            }
        }
        Ok(())
    }

    fn record(&self, state: &State, started: StartedMove) -> Result<(), String> {
        let cluster = &self.cluster;
        self.moves.borrow_mut().push(started);
        if started.cause != MoveCause::Locality {
            cluster.simulation.cover("replicas moved by rebalancing");
            return Ok(());
        }
        cluster.simulation.cover("replicas moved to their host");
        let id = started.segment.volume;
        if state.volumes[&id].spec.locality == Locality::Off {
            return Err("a replica follows its host although locality is off".to_owned());
        }
        // After an outage, the control plane may not know yet that the host has ended.
        let hosts = cluster.hosts.borrow();
        let mut workloads = hosts.iter().filter_map(|host| host.workload.as_ref());
        if !workloads.any(|workload| {
            workload.volume == id && cluster.machine(workload.machine).node(state) == started.to
        }) {
            return Err("a replica moves to a node that has never had its host".to_owned());
        }
        Ok(())
    }
}
