//! Plans volume updates. All requested changes are validated and applied together.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use super::error::PlanError;
use super::{create, resize};
use crate::apply::{clones, execute};
use crate::command::SnapshotChange;
use crate::ids::{IdGenerator, VolumeId};
use crate::reconcile::classifier::{Classifier, parents_first};
use crate::state::{
    ANY_HOST, FailureDomain, IoLimitsUpdate, Locality, Mechanism, Provisioning, Volume, WriteCache,
};
use crate::{ClusterView, Command};

/// The fields to update. `None` leaves a field unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VolumeUpdate {
    pub name: Option<String>,
    /// All labels.
    pub labels: Option<BTreeMap<String, String>>,
    /// Whether the volume has delete protection.
    pub is_protected: Option<bool>,
    /// Size in bytes.
    pub bytes: Option<u64>,
    /// Desired number of replicas.
    pub replica_count: Option<u32>,
    /// Failure domain for replica placement.
    pub domain: Option<FailureDomain>,
    /// Required pool class. `Some(None)` allows any class.
    pub class: Option<Option<String>>,
    /// The name of the node that must have all replicas. `Some(None)` allows any node.
    pub node: Option<Option<String>>,
    /// Resync limit in bytes per second. `Some(None)` removes the limit.
    pub resync_limit: Option<Option<NonZeroU64>>,
    /// Whether the volume follows its host. Any value ends an operator's choice of the primary.
    pub locality: Option<Locality>,
    /// Changes to the limits on host I/O.
    pub io_limits: IoLimitsUpdate,
    /// NQNs of the hosts that may connect.
    pub hosts: Option<BTreeSet<String>>,
    /// Whether each of these mechanisms is required.
    pub security: BTreeMap<Mechanism, bool>,
    /// How snapshots are provisioned.
    pub provisioning: Option<Provisioning>,
    /// The write cache mode. It can change only to write-through, and no host may have access before the update.
    pub write_cache: Option<WriteCache>,
}

impl VolumeUpdate {
    pub(super) fn moves_replicas(&self) -> bool {
        self.replica_count.is_some() || self.domain.is_some() || self.class.is_some() || self.node.is_some()
    }

    /// Returns the commands for every change except the size.
    fn commands(&self, volume: VolumeId, before: &BTreeSet<String>) -> Vec<Command> {
        let Self {
            name,
            labels,
            is_protected,
            bytes: _,
            replica_count,
            domain,
            class,
            node,
            resync_limit,
            locality,
            io_limits,
            hosts,
            security,
            provisioning,
            write_cache,
        } = self.clone();
        let mut commands = Vec::new();
        if let Some(name) = name {
            commands.push(Command::RenameVolume { volume, name });
        }
        if let Some(labels) = labels {
            commands.push(Command::SetLabels { volume, labels });
        }
        if let Some(is_protected) = is_protected {
            commands.push(create::protection(volume, is_protected));
        }
        if let Some(replica_count) = replica_count {
            commands.push(Command::SetReplicaCount { volume, replica_count });
        }
        if let Some(domain) = domain {
            commands.push(Command::SetFailureDomain { volume, domain });
        }
        if let Some(class) = class {
            commands.push(Command::SetClass { volume, class });
        }
        if let Some(node) = node {
            commands.push(Command::PinVolume { volume, node });
        }
        if let Some(bytes_per_s) = resync_limit {
            commands.push(Command::SetResyncLimit { volume, bytes_per_s });
        }
        if let Some(locality) = locality {
            commands.push(Command::SetLocality { volume, locality });
        }
        if io_limits != IoLimitsUpdate::default() {
            commands.push(Command::SetIoLimits { volume, update: io_limits });
        }
        if let Some(mode) = write_cache {
            commands.push(Command::SetWriteCache { volume, mode });
        }
        if let Some(provisioning) = provisioning {
            let change = SnapshotChange::SetProvisioning { volume, provisioning };
            commands.push(Command::ChangeSnapshots { change });
        }

        // A volume never allows any host while it requires a mechanism, not even between two commands.
        let (added, dropped): (BTreeMap<Mechanism, bool>, BTreeMap<Mechanism, bool>) =
            security.into_iter().partition(|(_, is_required)| *is_required);
        if !dropped.is_empty() {
            commands.push(Command::RequireSecurity { volume, mechanisms: dropped });
        }
        if let Some(hosts) = hosts {
            // Removed hosts may still have I/O in flight, so they go through revocation, unless the new list allows any
            // host.
            if !hosts.contains(ANY_HOST) {
                for host in before.difference(&hosts).filter(|host| *host != ANY_HOST) {
                    commands.push(Command::RevokeHost { volume, host: host.clone() });
                }
            }
            commands.push(Command::SetHosts { volume, hosts });
        }
        if !added.is_empty() {
            commands.push(Command::RequireSecurity { volume, mechanisms: added });
        }
        commands
    }
}

/// Validates the update on a clone of the state, and returns its commands.
pub(super) fn commands(
    view: ClusterView<'_>,
    id: VolumeId,
    volume: &Volume,
    update: &VolumeUpdate,
    ids: &mut IdGenerator,
) -> Result<Vec<Command>, PlanError> {
    if let Some(node) = &update.node {
        create::check_pin(view.state, node.as_deref())?;
    }
    let mut state = view.state.clone();
    let mut commands = update.commands(id, &volume.hosts);
    for command in &commands {
        execute(&mut state, command)?;
    }
    if let Some(bytes) = update.bytes
        && let Some(volume) = state.volumes.get(&id)
    {
        let grow = resize::plan(ClusterView { state: &state, ..view }, id, volume, bytes, ids)?;
        execute(&mut state, &grow)?;
        commands.push(grow);
    }
    if let Some(volume) = state.volumes.get_mut(&id).filter(|item| item.history.next_placement.is_some()) {
        // The new settings need their capacity after the flatten.
        clones::unlink(volume);
    }
    if update.moves_replicas()
        && let Some(volume) = state.volumes.get(&id)
    {
        create::check_pool_count(&state, &volume.domain, volume.replica_count)?;
        let classifier = Classifier::new(ClusterView { state: &state, ..view });
        let mut capacity = classifier.capacity();
        // The volume's hidden sources may have changed with it (CONTROL C34).
        let has_changed = |other: &VolumeId, after: &Volume| {
            view.state.volumes.get(other).is_some_and(|before| before.placement() != after.placement())
        };
        let changed = state
            .volumes
            .iter()
            .filter(|(other, after)| **other == id || (after.is_hidden() && has_changed(other, after)));
        let segments = changed.flat_map(|(id, volume)| classifier.unsettled(*id, volume));
        for segment in parents_first(segments) {
            segment.reserve_all(&state, &mut capacity)?;
        }
    }
    Ok(commands)
}
