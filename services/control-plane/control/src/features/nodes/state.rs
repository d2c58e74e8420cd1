//! Nodes, pools and devices.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::gray_failure::{Impairment, Stability};
use crate::ids::{Instance, MemberId, NodeId, PoolId, ReplicaId};
use crate::replicas::{CacheRecord, CacheUse};

/// The topology label that every node has, with its name as the value.
const NAME_LABEL: &str = "node";

/// Maximum number of nodes. Together, their controller ID ranges stay below the reserved IDs from 0xFFF0 on.
pub const NODES_MAX: u16 = 128;

/// Number of controller IDs that each node can use in each subsystem.
const CONTROLLER_IDS_PER_NODE: u16 = 511;

/// Controls whether replicas and primaries can be placed on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SchedulingState {
    /// The node accepts new placements.
    #[default]
    Ready,
    /// No new placements; existing ones stay.
    Cordoned,
    /// No new placements; existing ones move to other nodes.
    Draining,
    /// Like `Draining`, but without waiting for hosts that have no other path.
    ForceDraining,
}

/// A machine that runs `ashlard`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// The node name, unique in the cluster.
    pub name: String,
    /// The current process instance. Replicas of an earlier instance must leave the in-sync set and resync (PROTOCOL
    /// R3).
    pub instance: Instance,
    /// The node's Raft member, whose address is also the node's peer address.
    pub member: MemberId,
    /// NVMe/TCP portals, as HOST:PORT.
    pub addresses: Vec<String>,
    /// Topology labels that define failure domains, such as `zone`.
    pub topology: BTreeMap<String, String>,
    /// Whether the node is ready, cordoned or draining.
    pub scheduling: SchedulingState,
    /// Why the node is in maintenance, if it is. It may then be stopped at any time (CONTROL C51).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<String>,
    /// Whether the leader last recorded the node as unreachable.
    pub is_down: bool,
    /// An operator does not expect the node back, so its replicas are rebuilt without delay or limit (CONTROL C11).
    /// Ends when the node is up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_given_up: bool,
    /// An operator has declared that its data will not return, so remedies need not wait for it (PROTOCOL R38). Ends
    /// when the node is up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
    /// The current instance has begun a graceful shutdown.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopping: bool,
    /// The node's gray failure, if the leader has found one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub impairment: Option<Impairment>,
    /// The node's recent faults (CONTROL C54).
    #[serde(default, skip_serializing_if = "crate::state::is_default")]
    pub stability: Stability,
    /// Index of the node's controller ID range. Unique in the cluster, and reused only after the node is removed.
    pub controller_slot: u16,
    /// The most metadata of which one of its devices can store a copy, once the node has reported it (CONTROL C90).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata_capacity_bytes: Option<u64>,
}

impl Node {
    /// Returns the node's NVMe controller IDs. Hosts reject paths to one subsystem that share an ID.
    pub fn controller_ids(&self) -> Range<u16> {
        let first = self.controller_slot % NODES_MAX * CONTROLLER_IDS_PER_NODE;
        first..first + CONTROLLER_IDS_PER_NODE
    }

    /// Returns whether the node is neither cordoned, draining nor in maintenance.
    pub fn is_schedulable(&self) -> bool {
        self.scheduling == SchedulingState::Ready && self.maintenance.is_none()
    }

    /// Returns how many of `labels` match the node's topology.
    pub fn affinity(&self, labels: &BTreeMap<String, String>) -> usize {
        let is_name = |key: &str, value: &str| key == NAME_LABEL && value == self.name;
        labels
            .iter()
            .filter(|(key, value)| self.topology.get(*key) == Some(value) || is_name(key, value))
            .count()
    }
}

/// Devices of a node that share a class.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pool {
    /// The node that owns the pool.
    pub node: NodeId,
    /// The pool name, unique on its node.
    pub name: String,
    /// The device class, such as `nvme`.
    pub class: String,
    /// Bytes that can be written, as reported by the node (CONTROL C11).
    pub capacity_bytes: u64,
    /// A device has a volatile write cache now. See also [`Pool::can_lose_writes_of`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_volatile: bool,
    /// What those caches have kept across restarts, once the node has reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheRecord>,
    /// Bytes provisioned to replicas, including those not yet freed. That is their reservations, and what they
    /// were last reported to hold beyond those (CONTROL C33). Can exceed the capacity if the pool has shrunk.
    pub provisioned_bytes: u64,
}

/// A device, as reported by its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Device {
    pub pool: PoolId,
    /// The current or last known path.
    pub path: String,
    /// The device is absent or has failed.
    pub is_missing: bool,
    /// The device is attached, but takes no writes (PROTOCOL S35).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_read_only: bool,
    /// An operator has asked to remove it while it was missing, so remedies need not wait for it (PROTOCOL R38). Ends
    /// when the device returns.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
    /// The device is much slower than the others of its class.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_slow: bool,
    /// The device had a volatile write cache when it was last attached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_volatile: bool,
    /// Usable bytes when the device was last attached, or 0 if unknown.
    pub capacity_bytes: u64,
    /// The replicas that must move before the device can be removed, or `None` if it is not being drained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draining: Option<BTreeSet<ReplicaId>>,
}

impl Pool {
    /// Returns how `instance` has used the write caches of this pool, or `None` if that is not on record.
    pub fn cache_use_of(&self, instance: Instance) -> Option<CacheUse> {
        if instance == Instance::REOPENED {
            // The device may have returned with its cache turned off.
            return Some(CacheUse::Used);
        }
        self.cache.as_ref()?.cache_use(instance)
    }

    /// Returns whether a power failure can lose writes that `instance` has accepted in this pool (PROTOCOL R3). Unless
    /// the instance has reported otherwise it can, whatever the present cache mode of the drives.
    pub fn can_lose_writes_of(&self, instance: Instance) -> bool {
        self.cache_use_of(instance) != Some(CacheUse::Unused)
    }

    /// Like [`Self::can_lose_writes_of`], but judges an unknown instance by the present cache mode, as 0.6 does.
    pub fn is_volatile_for(&self, instance: Instance) -> bool {
        self.cache_use_of(instance).map_or(self.is_volatile, |cache_use| cache_use != CacheUse::Unused)
    }

    /// Returns `bytes` in parts per million of the capacity.
    pub(crate) fn share_ppm(&self, bytes: u64) -> u64 {
        u64::try_from(u128::from(bytes) * 1_000_000 / u128::from(self.capacity_bytes.max(1)))
            .unwrap_or(u64::MAX)
    }

    /// Returns whether all devices of the pool are missing, read-only or being removed.
    pub(crate) fn is_offline(&self) -> bool {
        self.capacity_bytes == 0
    }

    /// Returns how many more bytes can be provisioned.
    pub fn free_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.provisioned_bytes)
    }
}
