//! Reports the write caches of this node's pools, and times their wait for absent replicas (PROTOCOL R3, R31).
//!
//! A pool's wait starts when the control plane has its first report, because no other node can rejoin without a quorum.
//! It starts again when another of its devices appears, because the devices of other nodes may be returning too.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::command::ITEMS_MAX;
use ashlar_control::ids::{DeviceId, PoolId, SegmentId};
use ashlar_control::nodes::{NodeCommand, ReplicaLoss};
use ashlar_control::replicas::{CacheReport, CacheUse};
use ashlar_control::{Command, recovery};
use ashlar_io::Bug;
use ashlar_volume::state::State as NodeState;
use ashlar_volume::{InterruptedReplica, Platform};

use crate::devices::pool_wait::PoolWait;
use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;

pub(crate) struct CacheReporter<E: Environment> {
    node: Rc<LocalNode<E>>,
    pool_waits: RefCell<BTreeMap<PoolId, PoolWait>>,
}

impl<E: Environment> CacheReporter<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>) -> Self {
        Self { node: Rc::clone(node), pool_waits: RefCell::default() }
    }

    /// Brings the cache records of this node's pools up to date. The node must be registered.
    pub(crate) async fn report(&self) -> Result<(), AgentError> {
        let state = self.node.env().read_local().await?.state;
        if self.node.bug(Bug::WaitForAllReplicas) {
            return Ok(());
        }
        let pools = self.node.pools()?;
        self.pool_waits.borrow_mut().retain(|pool, _| pools.contains(pool));
        for id in pools {
            let Some(pool) = state.pools.get(&id) else { continue };
            if pool.node != self.node.id() {
                continue;
            }
            let report = self.cache_report(id)?;
            if pool.cache.as_ref().is_none_or(|known| known.report != report) {
                self.node.commit(Command::Node(NodeCommand::ReportCache { pool: id, report })).await?;
            }
            self.pool_waits.borrow_mut().entry(id).or_default().start(self.node.platform().now());
        }
        Ok(())
    }

    /// Has the replicas whose failed devices have returned count as restarted, and then lets them open.
    pub(crate) async fn report_reopened(&self) -> Result<(), AgentError> {
        let state = self.node.env().read_local().await?.state;
        let local = self.node.engine().state()?;
        let devices = self.node.engine().devices();
        let mut interrupted = devices.interrupted_replicas();
        let is_gone = |entry: &mut InterruptedReplica| {
            local.devices.get(&entry.device).is_none_or(|device| device.presence.is_removed())
        };
        devices.release_replicas(&Vec::from_iter(interrupted.extract_if(.., is_gone)));
        // A control plane that is being recovered would forget the report.
        interrupted.retain(|entry| {
            devices.is_attached(entry.device)
                && !recovery::may_be_stale(&state, entry.segment.volume, self.node.id())
        });
        for chunk in interrupted.chunks(ITEMS_MAX) {
            let replicas = chunk.iter().map(|InterruptedReplica { replica, segment, .. }| {
                (SegmentId { volume: segment.volume, index: segment.index.0 }, *replica)
            });
            let command = Command::Node(NodeCommand::ReportReplicaLoss {
                replicas: replicas.collect(),
                loss: ReplicaLoss::Cache,
            });
            self.node.commit(command).await?;
            devices.release_replicas(chunk);
        }
        Ok(())
    }

    fn cache_report(&self, pool: PoolId) -> Result<CacheReport, AgentError> {
        let local = self.node.engine().state()?;
        let devices =
            local.devices.iter().filter(|(_, device)| device.pool == pool && !device.presence.is_removed());
        let devices = devices.map(|(id, _)| *id);
        let cache_use = self.cache_use(pool, &local, &Vec::from_iter(devices.clone()));
        let cache_id = |device: DeviceId| {
            if self.node.bug(Bug::TrustLostCache) {
                return Some(String::new());
            }
            let id = self.node.engine().devices().cache_id(device)?;
            Some(match local.cache_failures.get(&device) {
                Some(failures) => format!("{id}/{failures}"),
                None => id,
            })
        };
        let attached =
            devices.clone().filter(|device| self.node.engine().devices().is_attached(*device)).collect();
        let limit = if self.node.bug(Bug::SkipReplicaWait) {
            Some(Duration::ZERO)
        } else {
            self.node.engine().replica_wait()
        };
        let devices = devices.map(|device| (device, cache_id(device))).collect();
        let now = self.node.platform().now();
        let stage = self.pool_waits.borrow_mut().entry(pool).or_default().stage(attached, limit, now);
        let wait_s = limit.map(|limit| limit.as_secs());
        let flushed_by = local.flushed_by.get(&pool).cloned().unwrap_or_default();
        Ok(CacheReport { instance: self.node.instance(), cache_use, devices, flushed_by, wait_s, stage })
    }

    fn cache_use(&self, pool: PoolId, local: &NodeState, members: &[DeviceId]) -> CacheUse {
        let devices = self.node.engine().devices();
        // An empty pool or a missing device can start to cache writes before the next report has committed.
        let may_return_volatile = |id: &DeviceId| !devices.is_attached(*id) && local.devices[id].is_volatile;
        if members.iter().any(|id| devices.is_unprotected(*id)) {
            CacheUse::Unprotected
        } else if devices.has_used_cache(pool)
            || members.is_empty()
            || members.iter().any(may_return_volatile)
        {
            CacheUse::Used
        } else {
            CacheUse::Unused
        }
    }
}
