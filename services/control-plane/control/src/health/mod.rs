//! The health model: a pure function from the state and the node reports to a list of conditions (CONTROL C16).
//!
//! Nodes report facts, and only the rules here judge them. The API, the CLI, events, metrics and the CSI plugin show
//! the result without adding logic of their own. Any member can evaluate its own [`Observation`], with or without a
//! leader. Whatever it cannot observe is a condition too, so an empty list always means a healthy cluster.

mod changes;
mod condition;
mod confirmation;
mod incident_record;
mod incidents;
mod key;
mod kind;
mod objects;
mod observation;
mod outage;
mod record;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::ids::{DeviceId, PoolId, VolumeId};
use crate::pki::{self, PkiView};
use crate::volumes::{self, VolumeHealth, adoption_condition};
use crate::{
    ClusterView, backups, cluster, encryption, failover, gray_failure, hosts, nodes, notifications, policies,
    projects, rebuild, snapshots, trash,
};

pub use changes::HealthChanges;
pub use condition::Condition;
pub(crate) use condition::Diagnosis;
pub use confirmation::Confirmation;
pub use incident_record::{
    IncidentId, IncidentKey, IncidentNotice, IncidentPhase, IncidentRecord, PastIncidents,
};
pub use incidents::Incident;
pub use key::{ConditionKey, Object};
pub use kind::{Kind, Severity};
pub use observation::Observation;
pub(crate) use record::record_health;

/// Maximum number of conditions of one kind that are listed individually. One failure can affect thousands of volumes.
pub const LISTED_PER_KIND_MAX: usize = 100;

/// Appends the conditions that hold in a view, except those of volumes.
type Rule = fn(ClusterView<'_>, &mut Vec<Condition>);

const RULES: &[Rule] = &[
    backups::check_health,
    encryption::check_health,
    gray_failure::check_health,
    crate::integrity::check_scrubs,
    notifications::check_health,
    policies::check_health,
    projects::check_health,
    rebuild::check_health,
    snapshots::check_health,
];

impl Observation {
    /// Returns all conditions, most severe first and grouped by kind.
    pub fn conditions(&self) -> Vec<Condition> {
        let mut found = self.infrastructure_conditions();
        found.extend(trash::monitored_volumes(&self.state).flat_map(self.volume_checker()));
        sorted(found)
    }

    /// Returns the conditions of everything but volumes, most severe first.
    pub fn infrastructure_conditions(&self) -> Vec<Condition> {
        let mut found = Vec::new();
        cluster::check_health(self, &mut found);
        nodes::check_health(self, &mut found);
        pki::check_health(PkiView { state: &self.state, voters: &self.voters }, self.now_ms, &mut found);
        for rule in RULES {
            rule(self.view(), &mut found);
        }
        sorted(found)
    }

    /// Returns the NQNs of the hosts that are connected to a volume, but not to its primary.
    pub fn stranded_host_nqns(&self, id: VolumeId) -> Vec<String> {
        failover::map_stranded_hosts(self.view(), id, |nqn, _| nqn.to_owned())
    }

    /// Says what follows from the declared loss of a device, or returns `None` if it has not been declared lost. The
    /// declaration stays when the removal of the device is refused (PROTOCOL R38).
    pub fn describe_declared_loss(&self, device: DeviceId) -> Option<String> {
        self.state.devices.get(&device).filter(|known| known.is_lost)?;
        let mut text = "The device is now declared lost, so until it returns, `ashlar volume recover` and \
                        `accept-lost-blocks` do not wait for it"
            .to_owned();
        let conditions = trash::monitored_volumes(&self.state).flat_map(self.volume_checker());
        let outages = Vec::from_iter(conditions.filter(|found| {
            found.kind == Kind::VolumeUnavailable && found.caused_by.contains(&Object::Device(device))
        }));
        if let [_, _, ..] = outages[..] {
            text += &format!(
                ". {} volumes are unavailable without it; see `ashlar cluster check` for all before you give up data",
                outages.len()
            );
        }
        if let Some(Condition { object, remedy, .. }) = outages.first() {
            text += &format!(
                ". The next step is for {}, which is unavailable: {remedy}",
                object.describe(&self.state)
            );
        }
        Some(text)
    }

    /// Returns the pools that the `conditions` of a volume blame for an outage, each with the cause. The last in-sync
    /// replica stays in sync when its node or device fails, so its state does not show that.
    pub fn unavailable_pools(&self, conditions: &[Condition]) -> BTreeMap<PoolId, &'static str> {
        let mut pools = BTreeMap::new();
        let critical = conditions.iter().filter(|found| found.kind.severity() == Severity::Critical);
        for found in critical.clone() {
            let Object::Volume(id) = &found.object else { continue };
            let Some(volume) = self.state.volumes.get(id) else { continue };
            let restored = volume.integrity.restored_segments.keys();
            let restored = restored.filter_map(|index| volume.segments.get(*index as usize));
            let replicas = restored.flat_map(|segment| segment.replicas.values());
            let members = replicas.filter(|replica| replica.in_sync.is_some());
            pools.extend(members.map(|replica| (replica.pool, "restored from an image")));
        }
        for object in critical.flat_map(|found| &found.caused_by) {
            match object {
                Object::Device(id) => {
                    let missing = self.state.devices.get(id).filter(|device| device.is_missing);
                    pools.extend(missing.map(|device| (device.pool, "a device is missing")));
                }
                Object::Node(node) if !self.live_nodes.contains(node) => {
                    let local = self.state.pools.iter().filter(|(_, pool)| pool.node == *node);
                    pools.extend(local.map(|(id, _)| (*id, "its node is unreachable")));
                }
                _ => {}
            }
        }
        pools
    }

    /// Returns a function that lists the conditions of one volume, most severe first. The cost of a call does not
    /// depend on the number of volumes.
    pub fn volume_checker(&self) -> impl Fn(VolumeId) -> Vec<Condition> {
        // Between its dropouts, a flapping node has its normal speed.
        let slow_pools = gray_failure::measured_slow_pools(&self.state);
        let pending = rebuild::PendingRebuilds::new(self.view());
        move |id| {
            let mut found = Vec::new();
            match self.state.volumes.get(&id) {
                Some(volume) => {
                    hosts::check_health(self.view(), id, volume, &mut found);
                    volumes::check_health(self, id, volume, &slow_pools, pending.as_ref(), &mut found);
                }
                None => found.extend(adoption_condition(&self.state, id)),
            }
            sorted(found)
        }
    }

    /// Returns a function that tells whether the absence of a condition on an object shows that it has ended.
    pub(crate) fn conclusiveness_checker(&self) -> impl Fn(&Object) -> bool {
        let volume_conditions = self.volume_checker();
        move |object| match object {
            Object::Volume(id) if trash::trashed_volume(&self.state, *id).is_some() => true,
            Object::Volume(id) => VolumeHealth::from_conditions(&volume_conditions(*id)).is_available(),
            _ => object.node(&self.state).is_none_or(|node| {
                !self.state.nodes.contains_key(&node) || self.view().report(node).is_some()
            }),
        }
    }
}

/// Sorts conditions, and keeps one per kind and object.
pub(crate) fn sorted(mut found: Vec<Condition>) -> Vec<Condition> {
    found.sort_by_key(|condition| {
        (Reverse(condition.kind.severity()), condition.kind, condition.object.clone())
    });
    found.dedup_by(|a, b| a.kind == b.kind && a.object == b.object);
    found
}

/// Returns up to [`LISTED_PER_KIND_MAX`] conditions of each kind from a sorted list.
pub fn listed(conditions: &[Condition]) -> impl Iterator<Item = &Condition> {
    conditions.chunk_by(|a, b| a.kind == b.kind).flat_map(|same| same.iter().take(LISTED_PER_KIND_MAX))
}

/// Returns the only condition of a node that cannot take an [`Observation`].
pub fn member_failed(cause: &str) -> Condition {
    Kind::MemberFailed.on(
        Object::Cluster,
        cause,
        "check this node's log and state directory, and query another node",
    )
}

#[cfg(test)]
mod tests;
