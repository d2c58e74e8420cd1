//! Spread groups: one-replica volumes that should not fail together, such as those of a database that replicates itself
//! (CONTROL C74).

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{NodeId, VolumeId};
use crate::projects::QualifiedName;
use crate::state::State;
use crate::volumes::Volume;
use crate::{rebalance, replicas};

/// The label whose value names a volume's spread group within its project.
pub const SPREAD_GROUP_LABEL: &str = "spread-group";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Group<'a> {
    project: &'a str,
    name: &'a str,
}

impl<'a> Group<'a> {
    /// Replicated volumes are in no group, because they survive the failure of a node wherever they are.
    fn new(volume_name: &'a str, labels: &'a BTreeMap<String, String>, replica_count: u32) -> Option<Self> {
        if replica_count > 1 {
            return None;
        }
        Some(Self {
            project: QualifiedName::parse(volume_name).project,
            name: labels.get(SPREAD_GROUP_LABEL)?,
        })
    }

    fn of(volume: &'a Volume) -> Option<Self> {
        if volume.is_hidden() {
            return None;
        }
        Self::new(&volume.name, &volume.spec.labels, volume.spec.replica_count)
    }
}

/// A volume of a group, and the nodes that have its data.
#[derive(Debug)]
struct Member {
    id: VolumeId,
    nodes: BTreeSet<NodeId>,
    /// The node to which the volume follows its host.
    followed: Option<NodeId>,
}

/// All spread groups of a cluster.
#[derive(Debug)]
pub(crate) struct SpreadGroups<'a>(BTreeMap<Group<'a>, Vec<Member>>);

impl<'a> SpreadGroups<'a> {
    pub(crate) fn new(state: &'a State) -> Self {
        let mut groups = BTreeMap::<Group<'a>, Vec<Member>>::new();
        for (&id, volume) in &state.volumes {
            if let Some(group) = Group::of(volume) {
                let nodes = replicas::replica_nodes(state, volume);
                groups.entry(group).or_default().push(Member {
                    id,
                    nodes,
                    followed: rebalance::followed_node(state, id, volume),
                });
            }
        }
        Self(groups)
    }

    /// Returns whether a volume is in a group that has other volumes.
    pub(crate) fn has_others(&self, id: VolumeId, volume: &'a Volume) -> bool {
        self.others(id, volume).next().is_some()
    }

    /// Returns whether a volume may follow its host: `to` will have no more others of its group than `from`.
    ///
    /// The others count where they will end up, so that volumes can trade places. Of those that are on their way to the
    /// same node, the one with the lowest ID goes first.
    pub(crate) fn allows_move(&self, id: VolumeId, volume: &'a Volume, from: NodeId, to: NodeId) -> bool {
        let count = |node: NodeId| {
            let will_be_there = |other: &&Member| match other.followed {
                Some(followed) => followed == node && (other.nodes.contains(&node) || other.id < id),
                None => other.nodes.contains(&node),
            };
            self.others(id, volume).filter(will_be_there).count()
        };
        count(to) <= count(from)
    }

    fn others(&self, id: VolumeId, volume: &'a Volume) -> impl Iterator<Item = &Member> {
        let members = Group::of(volume).and_then(|group| self.0.get(&group));
        members.into_iter().flatten().filter(move |member| member.id != id)
    }
}

/// Counts on each node the other volumes in the group of a volume with these settings, or returns `None` if it is in no
/// group. `name` is the qualified name.
pub(crate) fn group_counts(
    state: &State,
    name: &str,
    labels: &BTreeMap<String, String>,
    replica_count: u32,
) -> Option<BTreeMap<NodeId, usize>> {
    let group = Group::new(name, labels, replica_count)?;
    let mut counts = BTreeMap::new();
    for other in state.volumes.values().filter(|other| other.name != name && Group::of(other) == Some(group))
    {
        for node in replicas::replica_nodes(state, other) {
            *counts.entry(node).or_default() += 1;
        }
    }
    Some(counts)
}
