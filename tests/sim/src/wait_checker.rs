//! Checks when a takeover may give up unflushed writes (PROTOCOL R31).
//!
//! The model of a volume permits their loss as soon as all members of an in-sync set have lost their caches. A product
//! that removed the other members too early would thus excuse itself. This check closes that gap: once the control
//! plane knows that the remaining members have restarted since they lost their caches, it may remove the last member
//! that has kept its cache only after the configured wait, and must record an event.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::{Instance, NodeId, PoolId, VolumeId};
use ashlar_control::replicas::ReplicaCommand;
use ashlar_control::state::{EventKind, State, VolumeChange};
use ashlar_control::volumes::Segment;
use ashlar_io::{Instant, World};
use ashlar_sim::SimWorld;

use crate::history::Ending;
use crate::platform::OpenedCaches;

#[derive(Default)]
pub(crate) struct WaitChecker {
    /// When each instance was first seen registered.
    registered: RefCell<BTreeMap<Instance, Instant>>,
    /// For each power loss, the instances whose cached writes it has dropped.
    power_losses: RefCell<Vec<Vec<Instance>>>,
    /// Those of them that had opened a drive without a cache, and whose replicas may therefore have lost nothing.
    pub(crate) durable: RefCell<BTreeSet<Instance>>,
    /// The instances that were told to flush their devices in a graceful stop.
    stopped: RefCell<BTreeSet<Instance>>,
    /// Volumes that need not wait, because an operator has recovered them or a primary has found a damaged replica.
    excused: RefCell<BTreeSet<VolumeId>>,
}

/// An in-sync replica.
struct Member {
    node: NodeId,
    pool: PoolId,
    /// The process under which it joined the set.
    instance: Instance,
}

fn members(state: &State, segment: &Segment) -> Vec<Member> {
    let mut members = Vec::new();
    for replica in segment.replicas.values() {
        if let Some(node) = state.node_of(replica.pool)
            && let Some(instance) = replica.in_sync
        {
            members.push(Member { node, pool: replica.pool, instance });
        }
    }
    members
}

impl WaitChecker {
    pub(crate) fn note_proposal(&self, command: &Command) {
        let mut excused = self.excused.borrow_mut();
        match command {
            Command::Replica(ReplicaCommand::AcceptDataLoss { volume, .. }) => {
                excused.insert(*volume);
            }
            Command::Replica(ReplicaCommand::ChangeInSyncSets { changes, .. }) => excused.extend(
                changes.iter().filter(|change| change.is_incomplete).map(|change| change.segment.volume),
            ),
            _ => {}
        }
    }

    pub(crate) fn note_power_loss(&self, instances: &BTreeMap<Instance, Rc<OpenedCaches>>) {
        self.power_losses.borrow_mut().push(instances.keys().copied().collect());
        let durable = instances.iter().filter(|(_, opened)| opened.durable.get());
        self.durable.borrow_mut().extend(durable.map(|(instance, _)| *instance));
    }

    pub(crate) fn note_graceful_stop(&self, instance: Instance) {
        self.stopped.borrow_mut().insert(instance);
    }

    /// Returns whether a graceful stop has left nothing for a later power loss to drop (PROTOCOL R3). The flush checker
    /// finds out if a node reports a flush that has failed.
    fn has_flushed(&self, state: &State, member: &Member) -> bool {
        let cache = state.pools.get(&member.pool).and_then(|pool| pool.cache.as_ref());
        self.stopped.borrow().contains(&member.instance)
            && cache.is_some_and(|cache| cache.report.flushed_by.contains(&member.instance))
    }

    /// Checks the commits between two states.
    pub(crate) fn observe(
        &self,
        world: &SimWorld,
        replica_wait: Option<Duration>,
        before: &State,
        after: &State,
        ended: &BTreeMap<Instance, Ending>,
    ) {
        let now = world.now();
        let mut registered = self.registered.borrow_mut();
        for node in after.nodes.values() {
            registered.entry(node.instance).or_insert(now);
        }
        let has_lost_cache = |member: &Member| {
            let Member { node, instance, .. } = member;
            let power_losses = self.power_losses.borrow();
            let affected = power_losses.iter().find(|affected| affected.contains(instance));
            let Some(node) = before.nodes.get(node) else { return false };
            affected.is_some_and(|affected| !affected.contains(&node.instance))
                && !self.durable.borrow().contains(instance)
                && !self.has_flushed(after, member)
        };
        // A node's clock may run up to 1% fast.
        let has_waited = |Member { node, .. }: &Member| {
            let since = before.nodes.get(node).and_then(|node| registered.get(&node.instance));
            let Some(wait) = replica_wait else { return false };
            since.is_some_and(|since| now.since(*since) >= wait * 99 / 100)
        };
        for id in after.changed_volumes(before) {
            let Some(old) = before.volumes.get(&id) else { continue };
            let Some(new) = after.volumes.get(&id) else { continue };
            // The flush checker finds out if writes are lost nevertheless.
            if !old.may_have_unflushed_writes() || !new.may_have_unflushed_writes() {
                continue;
            }
            let mut events = after.events.values().rev().take_while(|event| event.revision > before.revision);
            // A takeover records the loss before it removes members.
            let has_event = old.unflushed.may_be_lost
                || events.any(|event| {
                    let EventKind::Volume { volume, change } = &event.kind else { return false };
                    volume.id == id
                        && matches!(change, VolumeChange::PossibleWriteLoss | VolumeChange::Recovered)
                });
            for (old, new) in old.segments.iter().zip(&new.segments) {
                let old = members(before, old);
                let new = members(after, new);
                // Replicas on one node do not wait for each other.
                let gives_up_cache = old.iter().any(|Member { node, instance, .. }| {
                    ended.get(instance) != Some(&Ending::LostCache)
                        && new.iter().all(|other| other.node != *node)
                });
                if !gives_up_cache || !new.iter().all(has_lost_cache) {
                    continue;
                }
                world.simulation().cover("takeovers that gave up a cache");
                if !new.iter().any(has_waited) && !self.excused.borrow().contains(&id) {
                    world
                        .simulation()
                        .fail(format!("volume {id} gave up unflushed writes before its wait ended (R31)"));
                } else if !has_event {
                    world
                        .simulation()
                        .fail(format!("volume {id} gave up unflushed writes without an event (R31)"));
                }
            }
        }
    }
}
