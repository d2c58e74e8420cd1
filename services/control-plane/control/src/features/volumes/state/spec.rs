//! The settings of a volume: their defaults, how they may change, and what a copy inherits.
//!
//! A new setting starts with a field in [`VolumeSpec`]. The compiler then asks for the other decisions in this file.
//! The record, the Raft commands and the descriptions in backups embed the type, and need no change.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use serde::{Deserialize, Deserializer, Serialize};

use crate::hosts::{ANY_HOST, Mechanism};
use crate::rebalance::Locality;
use crate::state::{Rejection, is_default};
use crate::volumes::{
    BlockSize, FailureDomain, IoLimits, IoLimitsUpdate, PlacementSettings, Volume, WriteCache,
};

/// Maximum replica count (design §7).
pub const REPLICAS_MAX: u32 = 3;

/// The settings of a volume. Its JSON is part of the backup format, so a field can be added, but not renamed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VolumeSpec {
    /// Desired number of replicas, from 1 to [`REPLICAS_MAX`].
    pub replica_count: u32,
    /// What the replicas of a segment must not share.
    #[serde(deserialize_with = "domain_or_null")]
    pub domain: FailureDomain,
    /// Required pool class, or `None` for any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// The name of the node that must have all replicas, or `None` for any. See [`Volume::pinned_node`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Topology labels of the preferred location for the primary, usually that of the hosts.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub preferred_topology: BTreeMap<String, String>,
    /// Whether the primary and a replica follow the host (CONTROL C72, C73).
    #[serde(skip_serializing_if = "is_default")]
    pub locality: Locality,
    #[serde(skip_serializing_if = "is_default")]
    pub block_size: BlockSize,
    #[serde(skip_serializing_if = "is_default")]
    pub write_cache: WriteCache,
    /// Whether the volume has no reservation, and is charged only for what it has written (CONTROL C33).
    #[serde(skip_serializing_if = "is_default")]
    pub is_thin: bool,
    /// Whether the reservation also covers the overwrites after a snapshot. Never set for a thin volume.
    #[serde(skip_serializing_if = "is_default")]
    pub has_thick_snapshots: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub io_limits: IoLimits,
    /// Resync bandwidth limit in bytes per second. With `None`, resync is throttled only in favor of host I/O.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resync_limit: Option<NonZeroU64>,
    /// The mechanisms that every host must use.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub required_security: BTreeSet<Mechanism>,
    /// Whether the volume may be neither deleted, reverted nor overwritten by a restore (CONTROL C62).
    #[serde(skip_serializing_if = "is_default")]
    pub is_protected: bool,
    /// The labels, by which policies select volumes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// The backups of 0.5 have a null domain for a volume that was deleted before it had a description.
fn domain_or_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<FailureDomain, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or(FailureDomain::Node))
}

/// The planner of a new volume adapts the failure domain and the write cache mode to the cluster.
impl Default for VolumeSpec {
    fn default() -> Self {
        Self {
            replica_count: 2,
            domain: FailureDomain::Node,
            class: None,
            node: None,
            preferred_topology: BTreeMap::new(),
            locality: Locality::default(),
            block_size: BlockSize::default(),
            write_cache: WriteCache::default(),
            is_thin: false,
            has_thick_snapshots: false,
            io_limits: IoLimits::default(),
            resync_limit: None,
            required_security: BTreeSet::new(),
            is_protected: false,
            labels: BTreeMap::new(),
        }
    }
}

/// The settings that a request gives, named as in [`VolumeSpec`]. The others keep their values, or get their defaults.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SpecPatch {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replica_count: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain: Option<FailureDomain>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub class: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub node: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preferred_topology: Option<BTreeMap<String, String>>,
    /// Any value ends an operator's choice of the primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locality: Option<Locality>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block_size: Option<BlockSize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_cache: Option<WriteCache>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_thin: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_thick_snapshots: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    pub io_limits: IoLimitsUpdate,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub resync_limit: Option<Option<NonZeroU64>>,
    /// Whether each of these mechanisms is required.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub required_security: BTreeMap<Mechanism, bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_protected: Option<bool>,
    /// All labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
}

/// Reads a null as `Some(None)`, which clears a setting. By default it would be taken for an absent field.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

impl SpecPatch {
    /// Returns `base` with the given settings.
    pub fn applied_to(&self, base: &VolumeSpec) -> VolumeSpec {
        let patch = self.clone();
        let base = base.clone();
        let mut required_security = base.required_security;
        for (mechanism, is_required) in patch.required_security {
            if is_required {
                required_security.insert(mechanism);
            } else {
                required_security.remove(&mechanism);
            }
        }
        VolumeSpec {
            replica_count: patch.replica_count.unwrap_or(base.replica_count),
            domain: patch.domain.unwrap_or(base.domain),
            class: patch.class.unwrap_or(base.class),
            node: patch.node.unwrap_or(base.node),
            preferred_topology: patch.preferred_topology.unwrap_or(base.preferred_topology),
            locality: patch.locality.unwrap_or(base.locality),
            block_size: patch.block_size.unwrap_or(base.block_size),
            write_cache: patch.write_cache.unwrap_or(base.write_cache),
            is_thin: patch.is_thin.unwrap_or(base.is_thin),
            has_thick_snapshots: patch.has_thick_snapshots.unwrap_or(base.has_thick_snapshots),
            io_limits: patch.io_limits.applied_to(base.io_limits),
            resync_limit: patch.resync_limit.unwrap_or(base.resync_limit),
            required_security,
            is_protected: patch.is_protected.unwrap_or(base.is_protected),
            labels: patch.labels.unwrap_or(base.labels),
        }
    }

    /// Returns whether the patch gives one of the [`PlacementSettings`].
    pub(crate) fn moves_replicas(&self) -> bool {
        self.replica_count.is_some() || self.domain.is_some() || self.class.is_some() || self.node.is_some()
    }
}

/// How a new volume gets the data of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyKind {
    /// It shares the blocks and the pools of a snapshot.
    Clone,
    /// It is a further volume with the contents of a backup, perhaps in another cluster.
    Restore,
    /// It replaces the volume that was backed up, after the loss of its cluster.
    Recovery,
}

impl VolumeSpec {
    /// Returns the settings that a copy of this volume has, unless its request gives others (CONTROL C70).
    pub fn inherit(&self, kind: CopyKind) -> Self {
        let source = self.clone();
        // The data has a block size, and a copy is no less protected than its source. A thin source may be far larger
        // than any pool could reserve.
        let common = Self {
            replica_count: source.replica_count,
            block_size: source.block_size,
            is_thin: source.is_thin,
            required_security: source.required_security.clone(),
            ..Self::default()
        };
        match kind {
            CopyKind::Clone => Self { domain: source.domain, class: source.class, ..common },
            CopyKind::Restore => Self { labels: source.labels, ..common },
            // A node of the same name in the new cluster would be another machine.
            CopyKind::Recovery => Self { node: None, ..source },
        }
    }

    /// Checks the rules that hold for every volume.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        let count = self.replica_count;
        if !(1..=REPLICAS_MAX).contains(&count) {
            return Err(Rejection::Invalid(format!(
                "invalid replica count {count}: must be between 1 and {REPLICAS_MAX}"
            )));
        }
        if self.is_thin && self.has_thick_snapshots {
            return Err(Rejection::Invalid(
                "a thin volume cannot have thick snapshots; use `--provisioning reserved` or \
                 `--snapshot-provisioning thin`"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    pub fn placement(&self) -> PlacementSettings {
        PlacementSettings {
            replica_count: self.replica_count,
            domain: self.domain.clone(),
            class: self.class.clone(),
            node: self.node.clone(),
        }
    }

    pub(crate) fn with_placement(self, placement: PlacementSettings) -> Self {
        let PlacementSettings { replica_count, domain, class, node } = placement;
        Self { replica_count, domain, class, node, ..self }
    }
}

impl Volume {
    /// Returns the settings that the user has asked for. A clone may have to be flattened before they take effect.
    pub fn requested_spec(&self) -> VolumeSpec {
        self.spec.clone().with_placement(self.requested_placement())
    }

    /// Checks that the settings may become `new`. Whether the pools have the space for that is checked later.
    pub(crate) fn check_transition(&self, new: &VolumeSpec) -> Result<(), Rejection> {
        new.check()?;
        let old = &self.spec;
        let name = &self.name;
        let fixed = [
            ("block size", new.block_size != old.block_size),
            ("preferred topology", new.preferred_topology != old.preferred_topology),
        ];
        if let Some((setting, _)) = fixed.iter().find(|(_, has_changed)| *has_changed) {
            return Err(Rejection::Invalid(format!(
                "the {setting} of volume {name} cannot be changed; choose it when you create a volume"
            )));
        }
        // An operator may still have to repair, move or throttle what a hidden volume holds, but no more than that.
        let concerns_head = new.write_cache != old.write_cache
            || new.is_thin != old.is_thin
            || new.has_thick_snapshots != old.has_thick_snapshots
            || new.is_protected != old.is_protected;
        if self.is_hidden() && concerns_head {
            return Err(Rejection::NotFound(format!("volume {name}")));
        }
        if new.write_cache != old.write_cache {
            self.check_write_cache_change(new.write_cache)?;
        }
        Ok(())
    }

    /// A volume can become write-through while no host has access. A later grant follows the change in the log, so a
    /// node that admits a host because of it already uses the new mode.
    ///
    /// The opposite change is always rejected. A block device that was created without a cache may never flush, and it
    /// outlasts reconnects and revocations. The target cannot tell when the last one is gone (NVME N16).
    fn check_write_cache_change(&self, mode: WriteCache) -> Result<(), Rejection> {
        let name = &self.name;
        if mode == WriteCache::WriteBack {
            return Err(Rejection::Invalid(format!(
                "cannot make volume {name} write-back, because hosts that have seen it as write-through may never \
                 flush: use a copy from `ashlar volume clone {name} NEW --write-cache write-back`"
            )));
        }
        let Some(host) = self.grants.all_hosts().next() else { return Ok(()) };
        let host = if host == ANY_HOST { "any host".to_owned() } else { format!("host {host}") };
        Err(Rejection::InUse(format!(
            "cannot change the write cache mode of volume {name} while {host} has access: run `nvme disconnect` on \
             every host, and then `ashlar volume revoke {name} --all`"
        )))
    }
}
