//! Derives the limit on volumes with thin snapshots from the cluster state, and reports their usage (SNAPSHOTS F9).

use std::collections::BTreeMap;

use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::report::SharedSpace;
use ashlar_control::state::State;
use ashlar_volume::{SharedUsage, SharingPolicy};
use uuid::Uuid;

use crate::agent::Agent;
use crate::environment::Environment;
use crate::error::AgentError;

impl<E: Environment> Agent<E> {
    /// Returns the bytes of a pool that are not guaranteed to the volumes outside `policy`. A pool guarantees nothing
    /// if it is overcommitted, or too small because a device is missing.
    fn limit_bytes(&self, state: &State, id: PoolId, policy: &SharingPolicy) -> Option<u64> {
        let pool = state.pools.get(&id).filter(|pool| pool.overcommit_percent.is_none())?;
        let devices = || state.devices.iter().filter(|(_, device)| device.pool == id).map(|(id, _)| id.0);
        // Unlike the pool's capacity, this includes draining devices, which keep their data until it has moved.
        let capacity_bytes = self.engine.pool_capacity(devices());
        if pool.provisioned_bytes > capacity_bytes && !devices().all(|device| self.engine.is_attached(device))
        {
            return None;
        }
        let own_bytes = policy.thin.provisioned_bytes + policy.formerly_thin.provisioned_bytes;
        Some(capacity_bytes.saturating_sub(pool.provisioned_bytes.saturating_sub(own_bytes)))
    }

    pub(crate) async fn limit_shared_space(&self) -> Result<(), AgentError> {
        let state = self.env.read_local().await?.state;
        let local = self.engine.state()?;
        // Until then, the member may still be replaying old log entries.
        if !self.is_registered(&state) {
            return Ok(());
        }
        let pools = self.pools()?;
        let mut policies = BTreeMap::<Uuid, SharingPolicy>::new();
        for id in local.replicas.keys() {
            let volume = state.known_record(VolumeId(*id));
            let Some(volume) = volume.filter(|volume| volume.history.uses_shared_space()) else {
                continue;
            };
            for (pool, bytes) in volume.space_by_pool().into_iter().filter(|(pool, _)| pools.contains(pool)) {
                let policy = policies.entry(pool.0).or_default();
                let set = if volume.history.snapshots.is_empty() {
                    &mut policy.formerly_thin
                } else {
                    &mut policy.thin
                };
                set.volumes.insert(*id);
                set.provisioned_bytes += bytes;
            }
        }
        let limited = policies.into_iter().filter_map(|(pool, policy)| {
            Some((
                pool,
                SharingPolicy { limit_bytes: self.limit_bytes(&state, PoolId(pool), &policy)?, ..policy },
            ))
        });
        let usages = self.engine.limit_shared_space(limited.collect()).await?.into_iter();
        let reported = usages.map(|(pool, SharedUsage { limit_bytes, used_bytes, provisioned_bytes })| {
            let unprovisioned_bytes = used_bytes.saturating_sub(provisioned_bytes);
            (PoolId(pool), SharedSpace { limit_bytes, used_bytes, unprovisioned_bytes })
        });
        // The next periodic report carries it.
        self.report.borrow_mut().summary.shared_space = reported.collect();
        Ok(())
    }
}
