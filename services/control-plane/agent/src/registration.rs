//! Keeps the control plane's records of this node, its pools and its devices up to date.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::{DeviceId, PoolId};
use ashlar_control::state::State;
use ashlar_io::Bug;
use ashlar_volume::task::until;

use crate::agent::{Agent, NodeInfo};
use crate::environment::{ControlError, Environment};
use crate::error::AgentError;
use crate::failures::Task;
use crate::gray_monitor;
use crate::import_plan::imported_name;

/// Interval for checking the registration when nothing has changed locally.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Class of pools that do not configure one.
const DEFAULT_CLASS: &str = "any";

impl<E: Environment> Agent<E> {
    /// Starts registering and measuring the node. Call this once hosts can connect.
    pub fn start_registration(self: &Rc<Self>, info: NodeInfo) {
        let slow_threshold = info.slow_threshold;
        self.spawn(async move |agent| gray_monitor::run(agent, slow_threshold).await);
        self.spawn(async |agent| {
            *agent.info.lock().await = Some(info);
            loop {
                let delay =
                    agent.record(Task::Registration, agent.register().await).unwrap_or(CHECK_INTERVAL);
                agent
                    .timeout(delay, until(agent.registration_due.notified(), agent.engine.devices_changed()))
                    .await;
            }
        });
    }

    /// Returns whether this process and all its pools are registered in `state`.
    pub(crate) fn is_registered(&self, state: &State) -> bool {
        state.nodes.get(&self.local.node).is_some_and(|node| node.instance == self.local.instance)
            && self
                .pools()
                .is_ok_and(|pools| pools.iter().all(|pool| state.node_of(*pool) == Some(self.local.node)))
    }

    pub(crate) async fn register(&self) -> Result<(), AgentError> {
        let info = self.info.lock().await;
        let Some(info) = info.as_ref() else { return Ok(()) };
        self.reconcile_pool_owners().await?;
        // The local state is enough to see that nothing needs doing, but it can be far behind after a start or join.
        let mut state = self.env.read_local().await?.state;
        if !self.plan_registration(&state, info)?.is_empty() {
            state = self.env.read().await?.state;
            for command in self.plan_registration(&state, info)? {
                self.commit(command).await?;
            }
        }
        self.report_caches().await?;
        match self.effective_name(&state, info)? {
            name if name == info.name => Ok(()),
            kept => Err(AgentError::NameInUse { name: info.name.clone(), kept: Some(kept) }),
        }
    }

    /// Returns the configured name, or the registered one if another node has taken that.
    fn effective_name(&self, state: &State, info: &NodeInfo) -> Result<String, AgentError> {
        if state.nodes.iter().all(|(id, node)| *id == self.local.node || node.name != info.name) {
            return Ok(info.name.clone());
        }
        let registered = state.nodes.get(&self.local.node).map(|node| node.name.clone());
        registered.ok_or_else(|| AgentError::NameInUse { name: info.name.clone(), kept: None })
    }

    fn plan_registration(&self, state: &State, info: &NodeInfo) -> Result<Vec<Command>, AgentError> {
        let node = self.local.node;
        let instance = self.local.instance;
        let member = self.env.identity().ok_or(ControlError::NotInCluster)?.id;
        let name = self.effective_name(state, info)?;
        let NodeInfo { addresses, topology, .. } = info.clone();
        let is_current = state.nodes.get(&node).is_some_and(|known| {
            (&known.name, known.instance, known.member) == (&name, instance, member)
                && (&known.addresses, &known.topology) == (&addresses, &topology)
        });
        let update = (!is_current).then_some(Command::RegisterNode {
            node,
            name,
            instance,
            member,
            addresses,
            topology,
        });
        Ok(update.into_iter().chain(self.plan_storage(state)?).collect())
    }

    /// Returns the updates to pools and devices. Pools come first: a device is reported missing only after its pool's
    /// capacity excludes it.
    fn plan_storage(&self, state: &State) -> Result<Vec<Command>, AgentError> {
        let node = self.local.node;
        let local = self.engine.state()?;
        let mut pools = self.pools()?;
        pools.retain(|pool| state.node_of(*pool).is_none_or(|owner| owner == node));
        let devices = local.devices.iter().map(|(id, device)| (DeviceId(*id), device));
        let devices: BTreeMap<_, _> = devices
            .filter(|(_, device)| !device.presence.is_removed() && pools.contains(&PoolId(device.pool)))
            .collect();
        let mut commands = Vec::new();
        for (name, id) in self.engine.pools()?.into_iter().filter(|(_, id)| pools.contains(&PoolId(*id))) {
            let in_pool = || devices.iter().filter(|(_, device)| device.pool == id);
            let staying = in_pool()
                .filter(|(id, _)| state.devices.get(*id).is_none_or(|known| known.draining.is_none()));
            let capacity_bytes = self.engine.pool_capacity(staying.map(|(id, _)| id.0));
            let is_volatile = in_pool().next().is_none() || in_pool().any(|(_, device)| device.is_volatile);
            let imported = state.pools.get(&PoolId(id)).filter(|_| name == imported_name(id));
            let class = self.engine.class(&name).or(imported.map(|pool| pool.class.as_str()));
            let pool = PoolId(id);
            let class = class.unwrap_or(DEFAULT_CLASS).to_owned();
            let known = state
                .pools
                .get(&pool)
                .map(|known| (&known.name, &known.class, known.capacity_bytes, known.is_volatile));
            if known != Some((&name, &class, capacity_bytes, is_volatile)) {
                commands.push(Command::SetPool { pool, node, name, class, capacity_bytes, is_volatile });
            }
        }
        for (&device, record) in &devices {
            let pool = PoolId(record.pool);
            let path = record.path.display().to_string();
            let is_missing = !self.engine.is_attached(device.0) && !self.bug(Bug::AgentHidesMissingDevice);
            let known = state.devices.get(&device);
            let last_capacity = known.map_or(0, |known| known.capacity_bytes);
            let capacity_bytes = match self.engine.is_attached(device.0) {
                true => self.engine.pool_capacity([device.0].into_iter()),
                false => last_capacity,
            };
            let known = known.map(|known| (known.pool, &known.path, known.is_missing, known.capacity_bytes));
            if known != Some((pool, &path, is_missing, capacity_bytes)) {
                commands.push(Command::SetDevice { device, pool, path, is_missing, capacity_bytes });
            }
        }
        let removed = state
            .devices
            .iter()
            .filter(|(id, known)| state.node_of(known.pool) == Some(node) && !devices.contains_key(id));
        // A pool that is being imported has no local record yet.
        let removed = removed.filter(|(_, known)| local.pools.values().any(|pool| *pool == known.pool.0));
        // Clients take the removal to mean that the device is closed, which a retirement waits for under this lock.
        if self.device_changes.try_lock().is_ok() {
            commands.extend(removed.map(|(device, _)| Command::RemoveDevice { device: *device }));
        }
        Ok(commands)
    }
}

#[cfg(test)]
mod tests {
    use ashlar_control::state::clone_shards_max;
    use ashlar_io::BLOCK_BYTES;
    use ashlar_store::format::{Layout, Root};

    /// Nodes report only capacities, from which the control plane infers the shard limit (CONTROL C33).
    #[test]
    fn admitted_clones_take_at_most_about_half_of_a_lane() {
        for gib in (1..=1024).chain([4 << 10, 64 << 10]) {
            let layout = Layout::plan((gib << 30) / BLOCK_BYTES as u64, 1).expect("plan layout");
            assert!(clone_shards_max(gib << 30) * 100 <= Root::shards_max(&layout) * 55, "{gib} GiB");
        }
    }
}
