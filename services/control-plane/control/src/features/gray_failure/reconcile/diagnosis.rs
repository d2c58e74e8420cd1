//! Compares the latest measurements of all nodes. Something is slow only if it is poor in absolute terms, its load does
//! not explain that, and at least half of its peers are many times faster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ashlar_io::Bug;

use crate::ClusterView;
use crate::gray_failure::comparison::latency_limit_us;
use crate::gray_failure::{BUSY_NODE_RATE, Impairment, Measurements, Probe, queries};
use crate::ids::{DeviceId, NodeId};
use crate::state::State;

/// How many times faster the peers must be.
const SLOW_FACTOR: u64 = 8;

/// The result of one comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict<Cause> {
    Slow(Cause),
    /// All poor links of a node are blocked, which no load explains and which stalls its writes (CONTROL C53).
    Blocked(Cause),
    /// Fast, busy, or no worse than its peers.
    Normal,
    /// Not measured, or poor with no peer measured.
    Unknown,
}

/// The current measurements of the live nodes.
pub(crate) struct Diagnosis<'a> {
    state: &'a State,
    pub(crate) nodes: BTreeMap<NodeId, &'a Measurements>,
    /// The better of the results from the two ends of each probed link. One that is blocked takes precedence, because
    /// the other may predate the fault.
    links: BTreeMap<[NodeId; 2], Probe>,
    /// The nodes that account for all poor links, each with its best poor link.
    culprits: BTreeMap<NodeId, (Impairment, Probe)>,
}

/// Returns the greatest value that at least half of `values` reach.
fn median<T: Ord + Copy>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

/// Halves a limit for something that is already on record, so that a borderline case does not flap.
fn with_hysteresis(limit: u64, is_on_record: bool) -> u64 {
    if is_on_record { limit / 2 } else { limit }
}

impl<'a> Diagnosis<'a> {
    pub(crate) fn new(view: ClusterView<'a>) -> Self {
        let reports =
            view.live_nodes.iter().filter_map(|id| Some((*id, &view.report(*id)?.summary.measurements)));
        let nodes: BTreeMap<_, _> = reports.filter(|(_, node)| node.round > 0).collect();
        let mut links = BTreeMap::new();
        for (&from, node) in &nodes {
            for (&to, &probe) in node.links.iter().filter(|(to, _)| nodes.contains_key(to)) {
                let best = links.entry([from.min(to), from.max(to)]).or_insert(probe);
                if probe.is_blocked() || (probe.rate > best.rate && !best.is_blocked()) {
                    *best = probe;
                }
            }
        }
        let mut diagnosis = Self { state: view.state, nodes, links, culprits: BTreeMap::new() };
        diagnosis.attribute_poor_links();
        diagnosis
    }

    /// Repeatedly attributes to the node with the most poor links all of those links.
    fn attribute_poor_links(&mut self) {
        let mut poor = self.links.clone();
        poor.retain(|ends, probe| {
            let is_on_record = ends.iter().any(|end| queries::is_impaired(self.state, *end));
            let mut ends = ends.iter().filter_map(|end| self.nodes.get(end));
            ends.all(|end| probe.is_poor(with_hysteresis(latency_limit_us(end), is_on_record)))
        });
        loop {
            let mut counts = BTreeMap::<NodeId, u32>::new();
            for end in poor.keys().flatten() {
                *counts.entry(*end).or_default() += 1;
            }
            let worst =
                counts.into_iter().max_by_key(|(id, count)| (*count, queries::is_impaired(self.state, *id)));
            let Some((id, count)) = worst else { return };
            let links = poor.extract_if(.., |ends, _| ends.contains(&id));
            let Some(([first, second], probe)) = links.max_by_key(|(_, probe)| probe.rate) else { return };
            let peer = if first == id { second } else { first };
            let cause = if count == 1 { Impairment::Link(peer) } else { Impairment::Network };
            self.culprits.insert(id, (cause, probe));
        }
    }

    fn is_far_below(&self, value: u64, reference: u64, is_on_record: bool) -> bool {
        value.max(1).saturating_mul(with_hysteresis(SLOW_FACTOR, is_on_record)) <= reference
            || self.state.has_bug(Bug::IgnoreSlowPeers)
    }

    /// Compares a device of `node` with the others of its class.
    pub(crate) fn device(&self, id: DeviceId, node: &Measurements) -> Verdict<()> {
        let (Some(device), Some(probe)) = (self.state.devices.get(&id), node.devices.get(&id)) else {
            return Verdict::Unknown;
        };
        if !probe.is_poor(with_hysteresis(latency_limit_us(node), device.is_slow)) {
            return Verdict::Normal;
        }
        let probed = self.nodes.values().flat_map(|node| &node.devices);
        // Devices on record are probed even when no others are, and must not vouch for each other.
        let peers = probed.filter(|(peer, _)| {
            **peer != id
                && self.class_of(**peer) == self.class_of(id)
                && self.state.devices.get(*peer).is_some_and(|peer| !peer.is_slow)
        });
        match median(peers.map(|(_, peer)| peer.rate)) {
            Some(reference) if self.is_far_below(probe.rate, reference, device.is_slow) => Verdict::Slow(()),
            Some(_) => Verdict::Normal,
            None => Verdict::Unknown,
        }
    }

    fn class_of(&self, device: DeviceId) -> Option<&str> {
        Some(&self.state.pools.get(&self.state.devices.get(&device)?.pool)?.class)
    }

    /// Compares a node's CPU and links with those of the other nodes.
    pub(crate) fn node(&self, id: NodeId, node: &Measurements) -> Verdict<Impairment> {
        if self.is_starved(id, node) {
            return Verdict::Slow(Impairment::CpuStarved);
        }
        let Some(&(cause, probe)) = self.culprits.get(&id) else { return Verdict::Normal };
        let Some(reference) = median(self.links_without(id).map(|link| link.rate)) else {
            // A link that cannot be compared says nothing about the CPU.
            let was_starved = queries::impairment_of(self.state, id) == Some(Impairment::CpuStarved);
            return if was_starved { Verdict::Normal } else { Verdict::Unknown };
        };
        let is_busy = !probe.is_blocked() && node.load >= BUSY_NODE_RATE.min(reference / 2);
        let is_minority = self.culprits.len() * 2 < self.nodes.len();
        if !is_minority
            || is_busy
            || !self.is_far_below(probe.rate, reference, queries::is_impaired(self.state, id))
        {
            Verdict::Normal
        } else if probe.is_blocked() && cause == Impairment::Network {
            Verdict::Blocked(cause)
        } else {
            Verdict::Slow(cause)
        }
    }

    fn links_without(&self, id: NodeId) -> impl Iterator<Item = &Probe> {
        self.links.iter().filter(move |(ends, _)| !ends.contains(&id)).map(|(_, probe)| probe)
    }

    fn is_starved(&self, id: NodeId, node: &Measurements) -> bool {
        let delay_us = node.scheduling_delay_us;
        let is_on_record = queries::is_impaired(self.state, id);
        let peers = self.nodes.iter().filter(|(peer, _)| **peer != id);
        node.lacks_cpu(with_hysteresis(node.threshold_us, is_on_record))
            && median(peers.map(|(_, peer)| Reverse(peer.scheduling_delay_us)))
                .is_some_and(|Reverse(typical_us)| self.is_far_below(typical_us, delay_us, is_on_record))
            // Idle peers with the same CPU quota stall only while they run probes.
            && median(self.links_without(id).map(|link| Reverse(link.latency_us)))
                .is_none_or(|Reverse(typical_us)| typical_us < delay_us)
    }
}
