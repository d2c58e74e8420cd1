//! Everything that the cluster has decided. No usage, progress or liveness: those are reports, soft at the leader
//! (CONTROL C10).

mod adoption;
mod credential;
mod difference;
mod event;
mod list;
mod member;
mod newest;
mod node;
mod paths;
mod requests;
mod rows;
mod table;
mod volume;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use adoption::{Adoption, Memory, Moment, Witness};
pub use credential::{Authority, Credential, CredentialRole, Secret};
pub use event::{
    ClusterChange, DeviceChange, EVENTS_MAX, Event, Happening, Named, NodeChange, ReplicaChange, VolumeChange,
};
pub use list::List;
pub use member::{ControlMember, JoinToken};
pub use newest::Newest;
pub use node::{Admission, Device, Node, Pool};
pub use requests::{Answered, Requests};
pub use rows::{BadRow, Changes, Row};
pub use table::Table;
pub use volume::{
    BlockSize, Domain, EXTENT_BYTES, Format, Replica, SEGMENTS_MAX, Segment, Target, Volume, space,
};

use crate::ids::{DeviceId, MemberId, NodeId, PoolId, ReplicaId, SegmentId, VolumeId};
use crate::level::Level;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// The cluster.
    pub cluster: Uuid,
    /// What all members understand.
    pub level: Level,
    /// Rises with each command that changed something: watches go on from here (CONTROL C12).
    pub revision: u64,
    /// The newest time that a command brought, in milliseconds since 1970-01-01 UTC. It never goes back (CONTROL C8).
    pub now_ms: u64,
    /// Who carries the control plane. Raft's own configuration says who votes.
    pub members: Table<MemberId, ControlMember>,
    /// The newest of them ever: ids are never used again (CONTROL C7).
    pub last_member: MemberId,
    /// Permissions to join, by the hashes of their secrets.
    pub tokens: Table<String, JoinToken>,
    /// What vouches for members to clients, by number: the last one signs.
    pub authorities: Table<u32, Authority>,
    /// Who may manage the cluster over the network, by name.
    pub credentials: Table<String, Credential>,
    /// Machines.
    pub nodes: Table<NodeId, Node>,
    /// What they offer.
    pub pools: Table<PoolId, Pool>,
    /// What those are made of.
    pub devices: Table<DeviceId, Device>,
    /// What hosts see.
    pub volumes: Table<VolumeId, Volume>,
    /// Replicas of deleted volumes, and replaced ones, whose space is not free yet, by the pool that they are in.
    /// Without this nothing is freed (PROTOCOL R10), and until it is, the space is not promised to anybody else.
    pub leftovers: Table<PoolId, BTreeMap<ReplicaId, u64>>,
    /// Volumes about which a restored control plane knows too little yet to decide anything.
    pub adopting: Table<VolumeId, Adoption>,
    /// Nodes that said what they remember, if the control plane was ever restored or recovered.
    pub witnesses: Option<BTreeMap<NodeId, Witness>>,
    /// What happened, by number.
    pub events: Table<u64, Event>,
    /// Requests that were answered, so that a repeated one gets the same answer (CONTROL C9).
    pub requests: Requests,
}

impl State {
    /// Of a new cluster: it has no members of earlier versions.
    pub fn new(cluster: Uuid) -> Self {
        Self {
            cluster,
            level: Level::NEWEST,
            revision: 0,
            now_ms: 0,
            members: Table::default(),
            last_member: MemberId::default(),
            tokens: Table::default(),
            authorities: Table::default(),
            credentials: Table::default(),
            nodes: Table::default(),
            pools: Table::default(),
            devices: Table::default(),
            volumes: Table::default(),
            leftovers: Table::default(),
            adopting: Table::default(),
            witnesses: None,
            events: Table::default(),
            requests: Requests::default(),
        }
    }

    /// The volume that people call so.
    pub fn volume(&self, name: &str) -> Option<(VolumeId, &Volume)> {
        self.volumes.iter().find(|(_, volume)| volume.name == name).map(|(id, volume)| (*id, volume))
    }

    /// What vouches for members to clients, once it is needed.
    pub fn authority(&self) -> Option<&Authority> {
        self.authorities.values().next_back()
    }

    /// What the holder of a certificate may do, by its hash.
    pub fn role(&self, certificate: &str, now_ms: u64) -> Option<CredentialRole> {
        let mut valid = self.credentials.values().filter(|one| one.until_ms > now_ms);
        valid.find(|one| one.certificate == certificate).map(|one| one.role)
    }

    /// What people call a pool: `NODE/POOL`.
    pub fn pool_name(&self, id: PoolId) -> String {
        let Some(pool) = self.pools.get(&id) else { return id.to_string() };
        format!("{}/{}", self.node_name(pool.node), pool.name)
    }

    /// The first of these replicas that a segment has already, or a pool until it has freed it. A replica's id names
    /// one copy for ever (PROTOCOL R15).
    pub(crate) fn known_replica(&self, ids: &BTreeSet<ReplicaId>) -> Option<ReplicaId> {
        let segments = self.known_volumes().flat_map(|volume| &volume.segments);
        let placed = segments.flat_map(|segment| segment.replicas.keys());
        let left = self.leftovers.values().flat_map(BTreeMap::keys);
        placed.chain(left).find(|id| ids.contains(id)).copied()
    }

    /// The node that a pool belongs to.
    pub fn node_of(&self, pool: PoolId) -> Option<NodeId> {
        self.pools.get(&pool).map(|pool| pool.node)
    }

    /// The node in which a member runs, once that has registered.
    pub fn node_with(&self, member: MemberId) -> Option<(NodeId, &Node)> {
        self.nodes.iter().find(|(_, node)| node.member == member).map(|(id, node)| (*id, node))
    }

    /// Where other nodes reach a node.
    pub fn address(&self, node: NodeId) -> Option<String> {
        Some(self.members.get(&self.nodes.get(&node)?.member)?.address.clone())
    }

    /// What is on a node is to go elsewhere.
    pub fn is_draining(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.admission == Admission::Draining)
    }

    /// A node is not heard, or not known.
    pub fn is_lost(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_none_or(|node| node.is_lost)
    }

    /// Those included about which nothing can be decided yet.
    fn known_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.values().chain(self.adopting.values().map(|one| &one.newest.volume))
    }

    /// Counts anew what pools have promised, where it was found out and not decided.
    pub(crate) fn count_promised(&mut self) {
        let pools: Vec<PoolId> = self.pools.keys().copied().collect();
        for id in pools {
            let promised_bytes = self.promised(id);
            if let Some(pool) = self.pools.get_mut(&id) {
                pool.promised_bytes = promised_bytes;
            }
        }
    }

    /// A replica of a segment, if it has it still.
    pub fn replica(&self, id: SegmentId, replica: ReplicaId) -> Option<&Replica> {
        self.volumes.get(&id.volume)?.segments.get(id.index as usize)?.replicas.get(&replica)
    }

    /// Replicas that have to leave the devices that they are on.
    pub fn leaving(&self) -> BTreeSet<ReplicaId> {
        self.devices.values().filter_map(|device| device.leaving.as_ref()).flatten().copied().collect()
    }

    /// A replica is in a pool of another class than its volume is to be in.
    pub fn is_misplaced(&self, of: &Volume, replica: &Replica) -> bool {
        let pool = self.pools.get(&replica.pool);
        of.class.as_ref().is_some_and(|class| pool.is_some_and(|pool| pool.class != *class))
    }

    /// Of some segment of a volume, everything that is in sync is in pools that lack a device, or on nodes that are not
    /// heard.
    pub fn lacks_device(&self, volume: &Volume) -> bool {
        let short: BTreeSet<PoolId> =
            self.devices.values().filter(|device| device.is_missing).map(|device| device.pool).collect();
        let is_lost = |pool| self.node_of(pool).is_none_or(|node| self.is_lost(node));
        let is_away = |replica: &Replica| {
            replica.in_sync.is_none() || short.contains(&replica.pool) || is_lost(replica.pool)
        };
        !short.is_empty() && volume.segments.iter().any(|segment| segment.replicas.values().all(is_away))
    }

    /// A node has returned, or a device of it: volumes with copies there may be served again.
    pub(crate) fn try_again(&mut self, node: NodeId) {
        let is_there = |pool: &PoolId| self.node_of(*pool) == Some(node);
        let waiting = self.volumes.iter().filter(|(_, volume)| !volume.lacking.is_empty());
        let waiting = waiting.filter(|(_, volume)| volume.pools().iter().any(is_there)).map(|(id, _)| *id);
        for id in waiting.collect::<Vec<_>>() {
            if let Some(volume) = self.volumes.get_mut(&id) {
                volume.lacking.clear();
            }
        }
    }

    /// Pools that lack a device, or have none, and have no room for the replicas that are in them.
    pub fn short_pools(&self) -> BTreeSet<PoolId> {
        let lacking = self.devices.values().filter(|device| device.is_missing).map(|device| device.pool);
        let is_short = |id: &PoolId| {
            let left: u64 = self.leftovers.get(id).into_iter().flat_map(BTreeMap::values).sum();
            self.pools.get(id).is_some_and(|pool| pool.promised_bytes - left > pool.capacity_bytes)
        };
        let has_device = |id: &PoolId| self.devices.values().any(|device| device.pool == *id);
        let bare = self.pools.keys().copied().filter(|id| !has_device(id));
        lacking.chain(bare).filter(is_short).collect()
    }

    /// Bytes of a pool that replicas were promised, counted anew.
    pub(crate) fn promised(&self, pool: PoolId) -> u64 {
        let segments = self.known_volumes().flat_map(|volume| {
            (0..).zip(&volume.segments).map(|(index, segment)| (volume.segment_space(index), segment))
        });
        let held = segments.filter(|(_, segment)| segment.replicas.values().any(|one| one.pool == pool));
        let left = self.leftovers.get(&pool).into_iter().flat_map(BTreeMap::values);
        held.map(|(bytes, _)| bytes).chain(left.copied()).sum()
    }

    /// What must hold after every command. Says what does not.
    ///
    /// # Errors
    /// The first promise that is broken.
    pub fn check(&self) -> Result<(), String> {
        let mut replicas = BTreeSet::new();
        for (id, volume) in &self.volumes {
            for (index, segment) in volume.segments.iter().enumerate() {
                let at = format!("segment {index} of volume {id}");
                if segment.in_sync().next().is_none() {
                    return Err(format!("{at} has nothing in sync"));
                }
                let pools: BTreeSet<_> = segment.replicas.values().map(|replica| replica.pool).collect();
                if pools.len() != segment.replicas.len() {
                    return Err(format!("{at} has two replicas in one pool"));
                }
                if let Some(pool) = pools.iter().find(|pool| !self.pools.contains_key(*pool)) {
                    return Err(format!("{at} is in pool {pool}, which is not there"));
                }
                if let Some(twice) = segment.replicas.keys().find(|replica| !replicas.insert(**replica)) {
                    return Err(format!("{at} has replica {twice}, which is elsewhere, too"));
                }
            }
        }
        for (id, pool) in &self.pools {
            if !self.nodes.contains_key(&pool.node) {
                return Err(format!("pool {id} is of node {}, which is not there", pool.node));
            }
            let promised = self.promised(*id);
            if promised != pool.promised_bytes {
                return Err(format!("pool {id} counts {} promised bytes of {promised}", pool.promised_bytes));
            }
        }
        if let Some((id, device)) = self.devices.iter().find(|(_, one)| !self.pools.contains_key(&one.pool)) {
            return Err(format!("device {id} is of pool {}, which is not there", device.pool));
        }
        Ok(())
    }
}
