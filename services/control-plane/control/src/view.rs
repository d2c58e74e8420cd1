//! The input to all planning: the replicated state, node liveness, node reports and the time.

use std::collections::BTreeSet;

use crate::ids::{NodeId, PoolId, VolumeId};
use crate::nodes;
use crate::rebuild::RebuildOutlook;
use crate::report::{NodeReport, PoolUsage, Reports, STALE_AFTER};
use crate::state::State;
use crate::volumes::Volume;

/// The cluster as observed at one moment.
#[derive(Debug, Clone, Copy)]
pub struct ClusterView<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// The nodes that the leader can reach.
    pub live_nodes: &'a BTreeSet<NodeId>,
    /// The latest report of each node.
    pub reports: &'a Reports,
    /// Cluster time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl<'a> ClusterView<'a> {
    /// Returns a node's report, unless it is stale or not from the node's registered instance.
    pub fn report(&self, node: NodeId) -> Option<&'a NodeReport> {
        let (report, age) = self.reports.latest(node)?;
        let node = self.state.nodes.get(&node)?;
        (age < STALE_AFTER && report.summary.instance == Some(node.instance)).then_some(report)
    }

    /// Returns whether a volume's primary reports that writes have lately waited for a slow pool (CONTROL C19).
    pub(crate) fn is_delayed_by(&self, id: VolumeId, pool: PoolId) -> bool {
        let primary = self.state.volumes.get(&id).and_then(|volume| volume.primary);
        let report = primary.and_then(|primary| self.report(primary.node)?.volumes.get(&id));
        report.is_some_and(|report| report.delaying_pools.contains(&pool))
    }

    /// Returns the leader's outlook, unless it is empty or unknown.
    pub(crate) fn rebuild_outlook(&self) -> Option<&'a RebuildOutlook> {
        let reports = self.live_nodes.iter().filter_map(|node| self.report(*node));
        reports.map(|report| &report.summary.rebuild_outlook).find(|outlook| !outlook.is_empty())
    }

    /// Returns whether a node has the master key of a volume, if that is known. An unencrypted volume needs none.
    pub(crate) fn can_unlock(&self, node: NodeId, volume: &Volume) -> Option<bool> {
        let Some(encryption) = &volume.encryption else { return Some(true) };
        Some(self.report(node)?.summary.keyring.has(encryption.data_key.master_key))
    }

    /// Returns a pool's physical usage, or `None` if there is no current report on any of its devices.
    pub fn pool_usage(&self, pool: PoolId) -> Option<PoolUsage> {
        let mut usage = None::<PoolUsage>;
        for (id, report) in &self.report(self.state.node_of(pool)?)?.summary.devices {
            if self.state.devices.get(id).is_some_and(|device| device.pool == pool) {
                let usage = usage.get_or_insert_default();
                usage.used_bytes = usage.used_bytes.saturating_add(report.used_bytes);
                usage.free_bytes = usage.free_bytes.saturating_add(report.free_bytes);
            }
        }
        usage
    }

    /// Returns the pools that are too small for their replicas because a device is read-only (PROTOCOL S35).
    pub(crate) fn read_only_pools(&self) -> BTreeSet<PoolId> {
        let reports = self.state.nodes.keys().filter_map(|node| self.report(*node));
        let read_only =
            reports.flat_map(|report| &report.summary.devices).filter(|(_, report)| report.is_read_only);
        let pools = read_only.filter_map(|(id, _)| Some(self.state.devices.get(id)?.pool));
        pools.filter(|pool| nodes::is_undersized(self.state, *pool)).collect()
    }

    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        self.live_nodes.contains(&node)
    }

    pub(crate) fn is_pool_live(&self, pool: PoolId) -> bool {
        self.state.node_of(pool).is_some_and(|node| self.is_live(node))
    }

    pub(crate) fn down_nodes(&self) -> BTreeSet<NodeId> {
        self.state.nodes.keys().copied().filter(|node| !self.is_live(*node)).collect()
    }
}
