//! The one ranking of a volume's possible primaries (CONTROL C18).
//!
//! Host connectivity, drains, impaired nodes, locality and rebalancing all move primaries. Three rules keep them from
//! undoing each other's work:
//!
//! 1. A switchover never disconnects a host from the primary. Of hosts that have no node in common, the ones that are
//!    being served keep the volume.
//! 2. A switchover goes to a node with a strictly better [`Rank`]. Rebalancing may also choose an equal one.
//! 3. A switchover never goes to a node that cannot reach the data of every segment (CONTROL C53).
//!
//! The primary therefore comes to rest unless connectivity keeps changing, which the delays below dampen.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;

use super::link_quality::LinkQuality;
use crate::failover::Connectivity;
use crate::ids::{NodeId, VolumeId};
use crate::nodes::SchedulingState;
use crate::rebuild::Classifier;
use crate::state::PrimaryChangeCause;
use crate::volumes::Volume;
use crate::{ClusterView, gray_failure, rebalance, replicas};

/// Minimum time between two switchovers for host paths, if they pause the I/O of other hosts.
const HOLD_DOWN_MS: u64 = 10_000;

/// For how long after a switchover for host paths other switchovers require stable paths.
const DAMPING_MS: u64 = 600_000;

/// How long a host must be connected to its own node before the primary follows it. A host that connects only briefly
/// then causes no switchover.
const FOLLOW_DELAY_MS: u64 = 3_000;

/// That delay doubles each time the node fails as the primary, up to this limit.
const FOLLOW_BACKOFF_MAX_MS: u64 = 600_000;

/// Whether a node can decrypt a volume (ENCRYPTION E10).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum KeyAccess {
    Present,
    Unknown,
    Missing,
}

/// The suitability of a node as primary. Lower is better, and earlier fields take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    key: KeyAccess,
    /// The links to all nodes with the latest data of some segment are blocked.
    is_cut_off: bool,
    /// Hosts that are connected to the volume, but not through this node.
    unserved_hosts: usize,
    /// The node has the latest data of no segment, so all I/O takes another network hop.
    lacks_data: bool,
    /// The node is being drained, is in maintenance, or has a replica that must move.
    is_leaving: bool,
    /// The latest data of some segment is only behind slow links.
    has_slow_source: bool,
    is_impaired: bool,
    /// The node has not been stable for long enough since its last fault (CONTROL C54).
    is_on_probation: bool,
    /// The volume follows its host, which runs on another node (CONTROL C72).
    is_remote: bool,
    scheduling: Option<SchedulingState>,
    affinity: Reverse<usize>,
}

impl Rank {
    /// Returns whether a switchover that could be left undone may go to the node.
    fn suits_optional_move(self) -> bool {
        !(self.lacks_data || self.is_leaving || self.is_impaired || self.is_on_probation)
    }
}

/// The nodes that can be a volume's primary.
pub(crate) struct Candidates<'a> {
    view: ClusterView<'a>,
    id: VolumeId,
    volume: &'a Volume,
    /// See [`rebalance::followed_node`].
    followed: Option<NodeId>,
    hosts: Connectivity<'a>,
    /// Number of segments whose latest data each candidate has. Empty if the data of any segment is unavailable.
    segments: BTreeMap<NodeId, usize>,
    /// Each candidate's link to the segment that it reaches worst, unless that link is good.
    links: BTreeMap<NodeId, LinkQuality>,
    /// Nodes with a replica that must move.
    vacating: BTreeSet<NodeId>,
}

impl<'a> Candidates<'a> {
    pub(crate) fn new(classifier: &Classifier<'a>, id: VolumeId, volume: &'a Volume) -> Self {
        let view = classifier.view;
        let state = classifier.view.state;
        let mut segments = BTreeMap::<NodeId, usize>::new();
        let mut vacating = BTreeSet::new();
        let mut source_sets = BTreeSet::new();
        for segment in &volume.segments {
            let latest = replicas::latest_data(state, volume, segment);
            let Some(sources) = latest.sources(|node| view.is_live(node)) else {
                segments.clear();
                break;
            };
            for node in sources.iter() {
                *segments.entry(*node).or_default() += 1;
            }
            if !source_sets.contains(sources) {
                source_sets.insert(sources.clone());
            }
        }
        let is_eligible = |node: &NodeId| view.is_live(*node) && !volume.blocked_nodes.contains(node);
        segments.retain(|node, _| is_eligible(node));
        let hosts = Connectivity::new(view, id, volume);
        // Only a connected host makes a node without data worth promoting.
        if !segments.is_empty() {
            for node in hosts.nodes().filter(is_eligible) {
                segments.entry(node).or_default();
            }
        }
        let mut links = BTreeMap::new();
        for &node in segments.keys() {
            let qualities = source_sets.iter().map(|sources| {
                classifier.links.best(node, sources.iter().copied().filter(|source| view.is_live(*source)))
            });
            if let Some(worst) = qualities.max().filter(|worst| *worst != LinkQuality::Good) {
                links.insert(node, worst);
            }
        }
        if state.has_bug(Bug::PromoteCutOffNode) {
            links.clear();
        }
        for segment in classifier.unsettled(id, volume) {
            let nodes = segment.all.replicas.values().filter_map(|replica| state.node_of(replica.pool));
            vacating.extend(nodes.filter(|node| segment.vacates(state, *node)));
        }
        let followed = if state.has_bug(Bug::IgnoreLocalHost) {
            None
        } else {
            rebalance::followed_node(state, id, volume)
        };
        Self { view, id, volume, followed, hosts, segments, links, vacating }
    }

    fn rank(&self, id: NodeId) -> Rank {
        let node = self.view.state.nodes.get(&id);
        let link = self.links.get(&id).copied().unwrap_or(LinkQuality::Good);
        Rank {
            key: match self.view.can_unlock(id, self.volume) {
                Some(true) => KeyAccess::Present,
                None => KeyAccess::Unknown,
                Some(false) => KeyAccess::Missing,
            },
            is_cut_off: link == LinkQuality::Blocked,
            unserved_hosts: self.hosts.unserved(id),
            lacks_data: self.segments.get(&id).is_none_or(|count| *count == 0),
            is_leaving: self.view.state.is_leaving(id) || self.vacating.contains(&id),
            has_slow_source: link != LinkQuality::Good,
            is_impaired: gray_failure::is_impaired(self.view.state, id),
            is_on_probation: gray_failure::faults_of(self.view.state, id).is_on_probation(),
            is_remote: self.followed.is_some_and(|followed| followed != id),
            scheduling: node.map(|node| node.scheduling),
            affinity: Reverse(node.map_or(0, |node| node.affinity(&self.volume.spec.preferred_topology))),
        }
    }

    /// Selects destinations for a switchover, which never goes to a node that is shutting down or cut off.
    fn select(&self, is_selected: impl Fn(NodeId, Rank) -> bool) -> Vec<NodeId> {
        self.segments
            .keys()
            .copied()
            .filter(|node| self.view.state.nodes.get(node).is_some_and(|node| !node.is_stopping))
            .filter(|node| {
                let rank = self.rank(*node);
                !rank.is_cut_off && is_selected(*node, rank)
            })
            .collect()
    }

    /// Sorts nodes, best first. Ties go to the most local segments, and then to the fewest primaries in `load`.
    pub(super) fn sort(&self, nodes: &mut [NodeId], load: &BTreeMap<NodeId, u32>) {
        nodes.sort_by_cached_key(|node| {
            (self.rank(*node), Reverse(self.segments.get(node).copied()), load.get(node).copied())
        });
    }

    /// Returns the nodes that can replace a failed primary.
    pub(super) fn failover_targets(&self) -> Vec<NodeId> {
        self.segments.keys().copied().collect()
    }

    /// Returns why a working primary should move, with the nodes that it may move to now. There may be none yet.
    pub(crate) fn switchover(&self) -> Option<(PrimaryChangeCause, Vec<NodeId>)> {
        let state = self.view.state;
        let primary = self.volume.primary?.node;
        let current = self.rank(primary);
        if current.key == KeyAccess::Missing && !state.has_bug(Bug::KeepLockedPrimary) {
            // No host is being served, so none can lose its path.
            let nodes = self.select(|_, rank| rank.key == KeyAccess::Present);
            return Some((PrimaryChangeCause::KeyMissing, nodes));
        }
        if current.unserved_hosts > 0 {
            let nodes = self.reroute_targets(primary);
            if !nodes.is_empty() {
                return Some((PrimaryChangeCause::HostPath, nodes));
            }
        }

        if current.is_leaving {
            let cause = self.departure_cause(primary);
            let is_remedy: fn(Rank) -> bool = match cause {
                PrimaryChangeCause::Rebalance => |rank| !rank.is_on_probation,
                _ => |_| true,
            };
            Some((cause, self.better_nodes(primary, current, is_remedy)))
        } else if current.is_cut_off {
            // A node that has the data is better even if it is the one to blame.
            Some((PrimaryChangeCause::Impaired, self.better_nodes(primary, current, |_| true)))
        } else if current.is_impaired {
            Some((
                PrimaryChangeCause::Impaired,
                self.better_nodes(primary, current, |rank| !rank.is_impaired),
            ))
        } else if current.lacks_data && !self.hosts.is_requested(primary) && !self.has_replica_on(primary) {
            Some((
                PrimaryChangeCause::Locality,
                self.better_nodes(primary, current, Rank::suits_optional_move),
            ))
        } else if current.unserved_hosts > 0 {
            Some((PrimaryChangeCause::HostPath, Vec::new()))
        } else if current.is_remote {
            self.follow_host(primary, current)
        } else {
            None
        }
    }

    fn has_replica_on(&self, node: NodeId) -> bool {
        self.volume.pools().into_iter().any(|pool| self.view.state.node_of(pool) == Some(node))
    }

    /// Returns the nodes that outrank `current`, the rank of `primary`, and can safely take over from it.
    fn better_nodes(&self, primary: NodeId, current: Rank, is_remedy: fn(Rank) -> bool) -> Vec<NodeId> {
        self.select(|node, rank| {
            rank < current && !rank.is_leaving && is_remedy(rank) && self.is_safe(primary, node)
        })
    }

    /// Returns the switchover to the host's node, if that is better than `primary` (CONTROL C72). It has no destination
    /// while only time has to pass, so that the reconciler keeps checking.
    fn follow_host(&self, primary: NodeId, current: Rank) -> Option<(PrimaryChangeCause, Vec<NodeId>)> {
        let state = self.view.state;
        let nodes = self.select(|_, rank| rank < current && !rank.is_remote && rank.suits_optional_move());
        let home = rebalance::home_of(state, self.id).filter(|home| nodes.contains(&home.node))?;
        if self.hosts.has_other_request(home.node) && !state.has_bug(Bug::LocalityOverridesRequest) {
            return None;
        }
        let is_backing_off = home.failures.is_some_and(|failures| {
            let backoff_ms = FOLLOW_DELAY_MS.saturating_mul(2_u64.saturating_pow(failures.count));
            self.view.now_ms.abs_diff(failures.last_ms) < backoff_ms.min(FOLLOW_BACKOFF_MAX_MS)
        });
        let is_due = self.hosts.time_at_home_ms()? >= FOLLOW_DELAY_MS
            && !is_backing_off
            && self.is_safe(primary, home.node);
        Some((PrimaryChangeCause::LocalHost, if is_due { nodes } else { Vec::new() }))
    }

    fn departure_cause(&self, primary: NodeId) -> PrimaryChangeCause {
        let state = self.view.state;
        let mut replicas = self.volume.segments.iter().flat_map(|segment| &segment.replicas);
        let is_rebalanced = !state.is_leaving(primary)
            && replicas.any(|(id, replica)| {
                state.replica_moves.contains_key(id) && state.node_of(replica.pool) == Some(primary)
            });
        if is_rebalanced { PrimaryChangeCause::Rebalance } else { PrimaryChangeCause::Drain }
    }

    /// Returns the nodes to which the primary may move to even out the load. No other policy would move it back.
    pub(crate) fn rebalance_targets(&self) -> Vec<NodeId> {
        let Some(primary) = self.volume.primary.map(|primary| primary.node) else { return Vec::new() };
        if self.hosts.is_requested(primary)
            || rebalance::local_node(self.view.state, self.id, self.volume) == Some(primary)
        {
            return Vec::new();
        }
        let current = self.rank(primary);
        // A node with few local segments would send most reads over the network.
        let most_segments = self.segments.values().copied().max().unwrap_or(0);
        self.select(|node, rank| {
            node != primary
                && self.segments.get(&node).is_some_and(|count| count * 2 >= most_segments)
                && rank <= current
                && rank.suits_optional_move()
                && self.is_safe(primary, node)
        })
    }

    /// Returns the nodes that would serve a stranded host in addition to all hosts of `primary`.
    fn reroute_targets(&self, primary: NodeId) -> Vec<NodeId> {
        if self.hosts.was_rerouted_within(HOLD_DOWN_MS) && self.hosts.nodes().any(|node| node == primary) {
            return Vec::new();
        }
        let ignores_others = self.view.state.has_bug(Bug::RerouteForAnyHost);
        self.select(|node, rank| {
            rank.key == KeyAccess::Present
                && self.hosts.gains_host(primary, node)
                && (ignores_others || !self.hosts.loses_host(primary, node))
        })
    }

    /// Returns whether a switchover that is not urgent leaves every host with a reliable path.
    fn is_safe(&self, from: NodeId, to: NodeId) -> bool {
        self.hosts.missing_path(from, to).is_none()
            && (!self.hosts.was_rerouted_within(DAMPING_MS) || self.hosts.is_stable(to))
    }
}
