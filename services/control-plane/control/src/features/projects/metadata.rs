//! Keeps each node's metadata within the space that its devices have for a copy of it (CONTROL C90).
//!
//! A node stores the record of every volume that has a replica on it. The state machine cannot know how well a record
//! compresses, so it charges an estimate that errs on the high side. The estimate decides whether a command is
//! rejected, so changing it needs a feature level.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::Bug;

use super::Share;
use crate::backups::BACKUP_PREFIX;
use crate::command::Command;
use crate::hosts::{HostBinding, HostCommand};
use crate::ids::NodeId;
use crate::policies::Timing;
use crate::snapshots::SnapshotCommand;
use crate::state::{Rejection, State};
use crate::volumes::{Volume, VolumeCommand};

/// The compressed sizes of the parts of a record, without the text that users choose. Random IDs take most of it.
const VOLUME_BYTES: usize = 256;
const SEGMENT_BYTES: usize = 24;
const REPLICA_BYTES: usize = 48;
const SNAPSHOT_BYTES: usize = 56;
const POLICY_BYTES: usize = 64;
const GRANT_BYTES: usize = 80;
const ADDRESS_BYTES: usize = 16;
const REGISTRANT_BYTES: usize = 56;

/// What every volume is charged for hosts, so that it can be attached however full its nodes are. Two attachments fit.
const PREPAID_HOST_BYTES: usize = 384;

/// The snapshots of backups that are not charged, so that backups always work: the base, and the one being uploaded.
const FREE_BACKUP_SNAPSHOTS: usize = 2;

/// A node keeps this fraction of its capacity for what is not charged or cannot be refused: its own devices, the
/// roster, lost blocks, rebuilds, and the snapshots that replace older ones.
const RESERVE_DIVISOR: u64 = 4;

fn text_bytes(entries: &BTreeMap<String, String>) -> usize {
    entries.iter().map(|(key, value)| key.len() + value.len()).sum()
}

impl Volume {
    /// Estimates what the volume adds to the compressed metadata of a node.
    pub(crate) fn metadata_bytes(&self) -> u64 {
        let spec = &self.spec;
        let text = self.name.len() + text_bytes(&spec.labels) + text_bytes(&spec.preferred_topology);
        // Moves and rebuilds add replicas for a while, which must not change what a project may do.
        let segments = self.segments.len() * (SEGMENT_BYTES + spec.replica_count as usize * REPLICA_BYTES);
        let hosts = self.host_bytes().max(PREPAID_HOST_BYTES);
        (VOLUME_BYTES + text + segments + hosts + self.snapshot_bytes() + self.policy_bytes()) as u64
    }

    fn host_bytes(&self) -> usize {
        let grants: usize = self.grants.all_hosts().map(|nqn| GRANT_BYTES + nqn.len()).sum();
        let addresses = self.grants.bindings().map(|(_, binding)| match binding {
            HostBinding::Addresses(addresses) => addresses.len() * ADDRESS_BYTES,
            HostBinding::Unbound | HostBinding::AnyAddress => 0,
        });
        grants + addresses.sum::<usize>() + self.reservations.state.registrants().len() * REGISTRANT_BYTES
    }

    fn snapshot_bytes(&self) -> usize {
        let names = || self.history.snapshots.values().map(|snapshot| &snapshot.name);
        let of_backups = names().filter(|name| name.starts_with(BACKUP_PREFIX)).skip(FREE_BACKUP_SNAPSHOTS);
        let others = names().filter(|name| !name.starts_with(BACKUP_PREFIX));
        others.chain(of_backups).map(|name| SNAPSHOT_BYTES + name.len()).sum()
    }

    fn policy_bytes(&self) -> usize {
        let policies = self.policies.iter().map(|assignment| match &assignment.policy.timing {
            Timing::Interval(_) => POLICY_BYTES + assignment.policy.name.len(),
            Timing::Cron(expression) => POLICY_BYTES + assignment.policy.name.len() + expression.len(),
        });
        policies.sum()
    }
}

/// How the metadata of one node is divided, in bytes.
#[derive(Debug, Clone)]
pub(crate) struct NodeMetadata {
    limit: u64,
    used: BTreeMap<String, u64>,
    /// Whether the cluster has several projects. A single one may use everything.
    is_shared: bool,
}

impl NodeMetadata {
    /// Returns the share of a project, by the rule for tables (CONTROL C67).
    pub(crate) fn share(&self, project: &str) -> Share {
        let used = self.used.get(project).copied().unwrap_or(0);
        if self.is_shared {
            Share::new(used, self.total(), self.limit)
        } else {
            Share { used, limit: self.limit }
        }
    }

    /// Returns whether three quarters are used, so that new replicas should go elsewhere.
    pub(crate) fn is_crowded(&self) -> bool {
        self.total() >= self.limit - self.limit / 4
    }

    fn total(&self) -> u64 {
        self.used.values().sum()
    }
}

/// Returns the metadata of the nodes that have reported their capacity, which none does below the level of 0.7. A
/// volume counts once for each of a node's pools that it uses.
pub(crate) fn node_metadata(state: &State) -> BTreeMap<NodeId, NodeMetadata> {
    let is_shared = state.projects.keys().any(|name| name != super::DEFAULT_PROJECT);
    let mut nodes = BTreeMap::new();
    for (id, node) in &state.nodes {
        if let Some(capacity) = node.metadata_capacity_bytes {
            let limit = capacity - capacity / RESERVE_DIVISOR;
            nodes.insert(*id, NodeMetadata { limit, used: BTreeMap::new(), is_shared });
        }
    }
    if nodes.is_empty() {
        return nodes;
    }
    for ((pool, project), bytes) in state.volume_index.metadata_by_pool(&state.volumes) {
        if let Some(node) = state.node_of(pool).and_then(|node| nodes.get_mut(&node)) {
            *node.used.entry(project).or_default() += bytes;
        }
    }
    nodes
}

/// Returns whether one of a volume's nodes has no room for more metadata of its project.
pub(crate) fn is_metadata_full(state: &State, volume: &Volume) -> bool {
    let metadata = node_metadata(state);
    let mut nodes = nodes_of(state, volume).filter_map(|node| metadata.get(&node));
    nodes.any(|node| node.share(volume.project()).is_full())
}

fn nodes_of(state: &State, volume: &Volume) -> impl Iterator<Item = NodeId> {
    volume.pools().into_iter().filter_map(|pool| state.node_of(pool))
}

/// Returns whether a command is a request that can make a record grow. Repairs and deletions are never refused.
fn is_refusable(command: &Command) -> bool {
    match command {
        Command::Batch { commands } => commands.iter().any(is_refusable),
        Command::Volume(
            VolumeCommand::Create(_) | VolumeCommand::Update(_) | VolumeCommand::SetReservations { .. },
        )
        | Command::Host(HostCommand::Grant { .. } | HostCommand::Attach { .. })
        | Command::Policy(_) => true,
        // A policy can always replace its oldest snapshot. Its reconciler skips the runs that would add one.
        Command::Snapshot(SnapshotCommand::Create { policy, .. }) => policy.is_none(),
        _ => false,
    }
}

/// Checks that `command` has not made a project grow beyond its share of any node's metadata. A project that is beyond
/// it already keeps what it has.
pub(crate) fn check_metadata(before: &State, state: &mut State, command: &Command) -> Result<(), Rejection> {
    if !is_refusable(command) || state.has_bug(Bug::IgnoreMetadataLimit) {
        return Ok(());
    }
    state.update_index();
    let mut affected = BTreeSet::new();
    for volume in state.changed_volumes(before).into_iter().filter_map(|id| state.volumes.get(&id)) {
        affected.extend(nodes_of(state, volume).map(|node| (node, volume.project())));
    }
    let metadata = node_metadata(state);
    for (node, project) in affected {
        let Some(share) = metadata.get(&node).map(|metadata| metadata.share(project)) else { continue };
        let has_grown =
            || node_metadata(before).get(&node).is_some_and(|old| old.share(project).used < share.used);
        if share.used > share.limit && has_grown() {
            return Err(Rejection::QuotaExceeded(format!(
                "project {project} would have {} KiB of metadata on node {}, where it may have {} KiB; \
                 {METADATA_REMEDY}",
                share.used.div_ceil(1024),
                state.node_name(node),
                share.limit / 1024
            )));
        }
    }
    Ok(())
}

pub(super) const METADATA_REMEDY: &str = "delete unused snapshots, volumes or host grants, or add a larger device to \
                                          the node, which raises its limit up to a device size of 64 GiB";
