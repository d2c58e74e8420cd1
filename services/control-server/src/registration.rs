//! Registers this node's inventory with the cluster. Only differences are proposed, so an idle cluster commits nothing
//! (CONTROL C10).

use std::collections::BTreeMap;

use ashlar_control::Command;
use ashlar_control::ids::{DeviceId, Instance, NodeId, PoolId};
use ashlar_control::raft::Identity;
use ashlar_control::state::State;
use tonic::Status;
use uuid::Uuid;

use crate::leader::raft_error_status;
use crate::plane::ControlPlane;

/// A node's identity, pools and devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInventory {
    /// The node ID recorded on its devices. A node without devices uses its member's disk ID.
    pub id: Option<Uuid>,
    /// The instance ID, generated at process start (PROTOCOL R3).
    pub instance: Uuid,
    /// The node name, unique in the cluster.
    pub name: String,
    /// NVMe/TCP portals for hosts.
    pub addresses: Vec<String>,
    /// Topology labels, such as `zone`.
    pub topology: BTreeMap<String, String>,
    /// The node's pools.
    pub pools: Vec<PoolInventory>,
    /// The devices of those pools, including missing ones.
    pub devices: Vec<DeviceInventory>,
}

/// A device as observed by its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceInventory {
    /// The device ID.
    pub id: Uuid,
    /// The pool ID.
    pub pool: Uuid,
    /// The current or last known path.
    pub path: String,
    /// The device is absent or has failed.
    pub is_missing: bool,
    /// Bytes available for provisioning.
    pub bytes: u64,
}

/// A pool as observed by its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolInventory {
    /// The pool ID.
    pub id: Uuid,
    /// The pool name, unique on its node.
    pub name: String,
    /// The device class.
    pub class: String,
    /// The devices have a volatile write cache and may lose unflushed writes on power loss.
    pub is_volatile: bool,
}

impl ControlPlane {
    /// Brings the cluster's record of this node up to date.
    ///
    /// # Errors
    /// Fails if the node is not in a cluster, there is no leader or the registration is rejected, for example because
    /// the name is taken.
    pub async fn register(&self, inventory: &NodeInventory) -> Result<(), Status> {
        let mut desired = inventory.clone();
        let raft = self.member()?;
        let commands = raft.read_local(move |member| {
            let (state, local) = (member.state(), member.identity());
            desired.name = effective_name(state, local, &desired)?;
            Some((plan_updates(state, local, &desired), desired.name))
        });
        let name_conflict = |detail: &str| {
            Status::failed_precondition(format!(
                "node name {} is already in use{detail}; set a unique `name` in the [cluster] section of \
                 the configuration and restart ashlard",
                inventory.name
            ))
        };
        let (commands, known_as) =
            commands.await.map_err(raft_error_status)?.ok_or_else(|| name_conflict(""))?;
        for command in commands {
            let rejection = self.propose(command).await?.err();
            rejection.map_or(Ok(()), |rejection| Err(Status::failed_precondition(rejection.to_string())))?;
        }
        if known_as == inventory.name {
            Ok(())
        } else {
            Err(name_conflict(&format!(" (this node remains {known_as})")))
        }
    }
}

fn node_id(local: Identity, inventory: &NodeInventory) -> NodeId {
    NodeId(inventory.id.unwrap_or(local.disk.0))
}

/// Returns the name to register. On a conflict, that is the node's previous name, or `None` for a new node.
fn effective_name(state: &State, local: Identity, inventory: &NodeInventory) -> Option<String> {
    let id = node_id(local, inventory);
    match state.nodes.iter().any(|(other, node)| *other != id && node.name == inventory.name) {
        true => state.nodes.get(&id).map(|node| node.name.clone()),
        false => Some(inventory.name.clone()),
    }
}

/// Returns the commands needed to make the state match the inventory.
fn plan_updates(state: &State, local: Identity, inventory: &NodeInventory) -> Vec<Command> {
    let (id, instance, member) = (node_id(local, inventory), Instance(inventory.instance), local.id);
    let NodeInventory { name, addresses, topology, .. } = inventory.clone();
    let is_known = state.nodes.get(&id).is_some_and(|node| {
        (&node.name, node.instance, node.member) == (&name, instance, member)
            && (&node.addresses, &node.topology) == (&addresses, &topology)
    });
    let node = (!is_known).then_some(Command::RegisterNode {
        node: id,
        name,
        instance,
        member,
        addresses,
        topology,
    });
    // A draining device contributes no capacity.
    let is_draining = |device: &&DeviceInventory| {
        state.devices.get(&DeviceId(device.id)).is_some_and(|known| known.draining.is_some())
    };
    let capacity_bytes = |pool: &PoolInventory| -> u64 {
        let in_pool = inventory.devices.iter().filter(|device| device.pool == pool.id);
        in_pool.filter(|device| !is_draining(device)).map(|device| device.bytes).sum()
    };
    let pools = inventory.pools.iter().filter(|pool| {
        state.pools.get(&PoolId(pool.id)).is_none_or(|known| {
            (&known.name, &known.class, known.capacity_bytes, known.is_volatile)
                != (&pool.name, &pool.class, capacity_bytes(pool), pool.is_volatile)
        })
    });
    let set = |pool: &PoolInventory| Command::SetPool {
        pool: PoolId(pool.id),
        node: id,
        name: pool.name.clone(),
        class: pool.class.clone(),
        capacity_bytes: capacity_bytes(pool),
        is_volatile: pool.is_volatile,
    };
    let devices = inventory.devices.iter().filter(|device| {
        state.devices.get(&DeviceId(device.id)).is_none_or(|known| {
            (known.pool.0, &known.path, known.is_missing) != (device.pool, &device.path, device.is_missing)
        })
    });
    let set_device = |device: &DeviceInventory| Command::SetDevice {
        device: DeviceId(device.id),
        pool: PoolId(device.pool),
        path: device.path.clone(),
        is_missing: device.is_missing,
    };
    let removed = state.devices.iter().filter(|(device, known)| {
        state.node_of(known.pool) == Some(id)
            && inventory.devices.iter().all(|local_device| local_device.id != device.0)
    });
    let remove = removed.map(|(device, _)| Command::RemoveDevice { device: *device });
    node.into_iter().chain(pools.map(set)).chain(devices.map(set_device)).chain(remove).collect()
}

#[cfg(test)]
mod tests {
    use ashlar_control::ids::{DiskId, MemberId};
    use ashlar_control::{Entry, apply};

    use super::*;

    #[test]
    fn only_changes_are_proposed() {
        let pool = |number| PoolInventory {
            id: Uuid::from_u128(number),
            name: number.to_string(),
            class: "nvme".to_owned(),
            is_volatile: false,
        };
        let mut inventory = NodeInventory {
            id: None,
            instance: Uuid::from_u128(2),
            name: "a".to_owned(),
            addresses: vec!["127.0.0.1:4420".to_owned()],
            topology: BTreeMap::new(),
            pools: vec![pool(3), pool(4)],
            devices: vec![DeviceInventory {
                id: Uuid::from_u128(8),
                pool: Uuid::from_u128(3),
                path: "/dev/x".to_owned(),
                is_missing: false,
                bytes: 5,
            }],
        };
        let disk = DiskId(Uuid::from_u128(1));
        let local = Identity { cluster: Uuid::nil(), incarnation: 1, id: MemberId(1), disk };
        let mut state = State::new(Uuid::nil());
        let mut register = |inventory: &NodeInventory| {
            let commands = plan_updates(&state, local, inventory);
            let count = commands.len();
            for command in commands {
                apply(&mut state, &Entry { now_ms: 0, request: None, command }).expect("apply command");
            }
            count
        };
        assert_eq!([register(&inventory), register(&inventory)], [4, 0]);
        inventory.instance = Uuid::from_u128(7);
        inventory.devices[0].bytes = 6;
        assert_eq!([register(&inventory), register(&inventory)], [2, 0]);
        inventory.devices[0].is_missing = true;
        assert_eq!([register(&inventory), register(&inventory)], [1, 0]);
        inventory.devices.clear();
        assert_eq!([register(&inventory), register(&inventory)], [2, 0]);
        assert_eq!(effective_name(&state, local, &inventory).as_deref(), Some("a"));
        let other = Identity { disk: DiskId(Uuid::from_u128(9)), ..local };
        assert_eq!(effective_name(&state, other, &inventory), None, "a new node needs a unique name");
        let other = NodeInventory { name: "b".to_owned(), ..inventory.clone() };
        assert_eq!(effective_name(&state, local, &other).as_deref(), Some("b"));
    }
}
