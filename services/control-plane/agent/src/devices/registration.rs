//! Keeps the control plane's records of this node, its pools and its devices up to date.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::FeatureLevel;
use ashlar_control::ids::PoolId;
use ashlar_control::nodes::NodeCommand;
use ashlar_control::state::State;
use ashlar_control::{Command, recovery};
use ashlar_io::Bug;
use ashlar_io::sync::Notify;
use ashlar_volume::task::until;
use tokio::sync::{Mutex, MutexGuard};

use crate::devices::cache_reports::CacheReporter;
use crate::devices::import_plan::imported_name;
use crate::environment::{ControlError, Environment};
use crate::error::AgentError;
use crate::node::failures::{FailureLog, Task};
use crate::node::local_node::LocalNode;
use crate::state::slow_pools::LatencyLimits;

/// Interval for checking the registration when nothing has changed locally.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Class of pools that do not configure one.
const DEFAULT_CLASS: &str = "any";

/// The registration fields that come from the node's configuration.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    pub name: String,
    /// Advertised portal addresses.
    pub addresses: Vec<String>,
    /// Topology labels.
    pub topology: BTreeMap<String, String>,
    /// What counts as slow on this node.
    pub latency_limits: LatencyLimits,
}

pub(crate) struct Registration<E: Environment> {
    node: Rc<LocalNode<E>>,
    /// Set once the registration has started. The lock serializes registrations and changes of pool ownership.
    info: Mutex<Option<NodeInfo>>,
    due: Notify,
    /// Taken before `info`.
    device_changes: Mutex<()>,
    caches: CacheReporter<E>,
}

impl<E: Environment> Registration<E> {
    pub(crate) fn new(node: &Rc<LocalNode<E>>) -> Self {
        Self {
            node: Rc::clone(node),
            info: Mutex::default(),
            due: Notify::default(),
            device_changes: Mutex::default(),
            caches: CacheReporter::new(node),
        }
    }

    /// Registers the node, and again whenever that may be necessary.
    pub(crate) async fn run(self: Rc<Self>, info: NodeInfo, failures: Rc<FailureLog>) {
        let previous = self.info.lock().await.replace(info);
        debug_assert!(previous.is_none(), "the registration is started once");
        loop {
            let delay = failures.record(Task::Registration, self.register().await).unwrap_or(CHECK_INTERVAL);
            let changed = until(self.due.notified(), self.node.engine().devices().devices_changed());
            self.node.timeout(delay, changed).await;
        }
    }

    /// Replaces the portal addresses. Before the registration has started, this does nothing.
    pub(crate) async fn set_portals(&self, addresses: Vec<String>) {
        if let Some(info) = self.info.lock().await.as_mut() {
            info.addresses = addresses;
        }
        self.request_check();
    }

    /// Has the registration checked without waiting for the next interval.
    pub(crate) fn request_check(&self) {
        self.due.notify_one();
    }

    /// Serializes adding and retiring devices, so that a pool's last device is recognized as such. No removal of a
    /// device is registered while the guard exists.
    pub(super) async fn lock_devices(&self) -> MutexGuard<'_, ()> {
        self.device_changes.lock().await
    }

    /// Gives up every pool whose import by another node was committed before this call.
    pub(super) async fn release_imported_pools(&self) -> Result<(), AgentError> {
        debug_assert!(self.device_changes.try_lock().is_err(), "the caller has locked the devices");
        self.node.env().read().await?;
        let _registration = self.info.lock().await;
        self.reconcile_pool_owners().await
    }

    /// Gives up the pools that other nodes have imported, and reclaims those whose import a restored control plane has
    /// forgotten.
    async fn reconcile_pool_owners(&self) -> Result<(), AgentError> {
        debug_assert!(self.info.try_lock().is_err(), "pools change their owner under the registration lock");
        let to = self.node.id();
        let local = self.node.engine().state()?;
        let other_owner = |state: &State, pool: PoolId| {
            state.node_of(pool).filter(|node| *node != to && local.cluster == Some(state.cluster))
        };
        let has_attached_device = |pool: PoolId| {
            let devices = self.node.engine().devices();
            local.devices.iter().any(|(id, device)| device.pool == pool && devices.is_attached(*id))
        };
        let state = self.node.env().read_local().await?.state;
        for (name, &pool) in local.pools.iter().filter(|(_, pool)| other_owner(&state, **pool).is_some()) {
            let state = self.node.env().read().await?.state;
            let Some(from) = other_owner(&state, pool) else { continue };
            if !recovery::awaits_report(&state, to) || *name != imported_name(pool) {
                tracing::warn!(
                    pool = name,
                    node = state.node_name(from),
                    "releasing pool imported by another node"
                );
                self.node.engine().pool_imports().release_pool(pool).await?;
            } else if state.nodes.contains_key(&to) && has_attached_device(pool) {
                self.node
                    .commit(Command::Node(NodeCommand::MovePool { pool, from, to, name: name.clone() }))
                    .await?;
            }
        }
        Ok(())
    }

    /// Brings the records up to date. Does nothing until the registration has started.
    pub(super) async fn register(&self) -> Result<(), AgentError> {
        let info = self.info.lock().await;
        let Some(info) = info.as_ref() else { return Ok(()) };
        self.reconcile_pool_owners().await?;
        // First, because the return of a device starts takeovers.
        self.caches.report_reopened().await?;
        // The local state is enough to see that nothing needs doing, but it can be far behind after a start or join.
        let mut state = self.node.env().read_local().await?.state;
        if !self.plan_registration(&state, info)?.is_empty() {
            state = self.node.env().read().await?.state;
            for command in self.plan_registration(&state, info)? {
                self.node.commit(command).await?;
            }
        }
        self.caches.report().await?;
        match self.effective_name(&state, info)? {
            name if name == info.name => Ok(()),
            kept => Err(AgentError::NameInUse { name: info.name.clone(), kept: Some(kept) }),
        }
    }

    /// Returns the configured name, or the registered one if another node has taken that.
    fn effective_name(&self, state: &State, info: &NodeInfo) -> Result<String, AgentError> {
        if state.nodes.iter().all(|(id, node)| *id == self.node.id() || node.name != info.name) {
            return Ok(info.name.clone());
        }
        let registered = state.nodes.get(&self.node.id()).map(|node| node.name.clone());
        registered.ok_or_else(|| AgentError::NameInUse { name: info.name.clone(), kept: None })
    }

    fn plan_registration(&self, state: &State, info: &NodeInfo) -> Result<Vec<Command>, AgentError> {
        let node = self.node.id();
        let instance = self.node.instance();
        let member = self.node.env().identity().ok_or(ControlError::NotInCluster)?.id;
        let name = self.effective_name(state, info)?;
        let NodeInfo { addresses, topology, .. } = info.clone();
        let is_current = state.nodes.get(&node).is_some_and(|known| {
            known.name == name
                && known.instance == instance
                && known.member == member
                && known.addresses == addresses
                && known.topology == topology
        });
        let mut commands = Vec::new();
        if !is_current {
            commands.push(Command::Node(NodeCommand::Register {
                node,
                name,
                instance,
                member,
                addresses,
                topology,
            }));
        }
        let known_capacity = state.nodes.get(&node).and_then(|known| known.metadata_capacity_bytes);
        if state.feature_level >= FeatureLevel::V0_7
            && let Some(bytes) = self.node.engine().backups().capacity_bytes()
            && known_capacity != Some(bytes)
        {
            commands.push(Command::Node(NodeCommand::SetMetadataCapacity { node, bytes }));
        }
        commands.extend(self.plan_storage(state)?);
        Ok(commands)
    }

    /// Returns the updates to pools and devices. Pools come first: a device is reported missing only after its pool's
    /// capacity excludes it.
    fn plan_storage(&self, state: &State) -> Result<Vec<Command>, AgentError> {
        let node = self.node.id();
        let local = self.node.engine().state()?;
        let mut pools = self.node.pools()?;
        pools.retain(|pool| state.node_of(*pool).is_none_or(|owner| owner == node));
        let devices = local.devices.iter().map(|(id, device)| (*id, device));
        let devices: BTreeMap<_, _> = devices
            .filter(|(_, device)| !device.presence.is_removed() && pools.contains(&device.pool))
            .collect();
        let mut commands = Vec::new();
        for (name, pool) in self.node.engine().pools().ids()?.into_iter().filter(|(_, id)| pools.contains(id))
        {
            let in_pool = || devices.iter().filter(|(_, device)| device.pool == pool);
            let staying = in_pool()
                .filter(|(id, _)| state.devices.get(*id).is_none_or(|known| known.draining.is_none()))
                .filter(|(id, _)| !self.node.engine().devices().is_read_only(**id));
            let capacity_bytes = self.node.engine().devices().pool_capacity(staying.map(|(id, _)| *id));
            let is_volatile = in_pool().next().is_none() || in_pool().any(|(_, device)| device.is_volatile);
            let imported = if name == imported_name(pool) { state.pools.get(&pool) } else { None };
            let class = self.node.engine().pools().class(&name).or(imported.map(|pool| pool.class.as_str()));
            let class = class.unwrap_or(DEFAULT_CLASS).to_owned();
            let is_current = state.pools.get(&pool).is_some_and(|known| {
                known.name == name
                    && known.class == class
                    && known.capacity_bytes == capacity_bytes
                    && known.is_volatile == is_volatile
            });
            if !is_current {
                commands.push(Command::Node(NodeCommand::SetPool {
                    pool,
                    node,
                    name,
                    class,
                    capacity_bytes,
                    is_volatile,
                }));
            }
        }
        for (&device, record) in &devices {
            let pool = record.pool;
            let path = record.path.display().to_string();
            let is_missing = !self.node.engine().devices().is_attached(device)
                && !self.node.bug(Bug::AgentHidesMissingDevice);
            let is_read_only = self.node.engine().devices().is_read_only(device);
            let is_volatile = record.is_volatile;
            let known = state.devices.get(&device);
            let last_capacity = known.map_or(0, |known| known.capacity_bytes);
            let capacity_bytes = if self.node.engine().devices().is_attached(device) {
                self.node.engine().devices().pool_capacity([device].into_iter())
            } else {
                last_capacity
            };
            let is_current = known.is_some_and(|known| {
                known.pool == pool
                    && known.path == path
                    && known.is_missing == is_missing
                    && known.is_read_only == is_read_only
                    && known.is_volatile == is_volatile
                    && known.capacity_bytes == capacity_bytes
            });
            if !is_current {
                commands.push(Command::Node(NodeCommand::SetDevice {
                    device,
                    pool,
                    path,
                    is_missing,
                    is_read_only,
                    is_volatile,
                    capacity_bytes,
                }));
            }
        }
        let removed = state
            .devices
            .iter()
            .filter(|(id, known)| state.node_of(known.pool) == Some(node) && !devices.contains_key(id));
        // A pool that is being imported has no local record yet.
        let removed = removed.filter(|(_, known)| local.pools.values().any(|pool| *pool == known.pool));
        // Clients take the removal to mean that the device is closed, which a retirement waits for under this lock.
        if self.device_changes.try_lock().is_ok() {
            commands.extend(
                removed.map(|(device, _)| Command::Node(NodeCommand::RemoveDevice { device: *device })),
            );
        }
        Ok(commands)
    }
}

#[cfg(test)]
mod tests {

    use ashlar_control::snapshots::clone_shards_max;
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
