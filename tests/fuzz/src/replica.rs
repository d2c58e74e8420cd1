//! A simulated node with two cores that serves replicas of [`SHARD`] to a primary.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use ashlar_io::{CoreId, Instance, NodeId, VolumeId};
use ashlar_replication::remote::{Identity, ReplicaServer, ServerNode, TakeoverLedger, TakeoverRecord};
use ashlar_replication::{LocalPeer, PeerError, ReplicaId};
use ashlar_sim::cores::CoreQueues;
use ashlar_sim::disk::Device;
use ashlar_sim::{ProcessSettings, SimWorld, Simulation};
use uuid::Uuid;

use crate::device::{SHARD, formatted, open_disk, open_shard, superblock};

const CLUSTER: Uuid = Uuid::from_u128(1);
pub(crate) const PRIMARY: Identity =
    Identity { cluster: CLUSTER, node: NodeId(Uuid::from_u128(10)), instance: Instance(Uuid::from_u128(11)) };
const SERVER: Identity =
    Identity { cluster: CLUSTER, node: NodeId(Uuid::from_u128(20)), instance: Instance(Uuid::from_u128(21)) };

/// The replica on each core.
pub(crate) const REPLICAS: [ReplicaId; 2] = [ReplicaId(Uuid::from_u128(30)), ReplicaId(Uuid::from_u128(31))];

pub(crate) type Server = ReplicaServer<SimWorld, Core>;

/// One core's access to the node.
#[derive(Clone)]
pub(crate) struct Core {
    index: CoreId,
    queues: Rc<CoreQueues>,
    servers: Rc<RefCell<Vec<Weak<Server>>>>,
    takeover: Rc<Cell<Option<(VolumeId, TakeoverRecord)>>>,
}

impl TakeoverLedger for Core {
    fn last(&self, volume: VolumeId) -> Option<TakeoverRecord> {
        match self.takeover.get() {
            Some((recorded, takeover)) if recorded == volume => Some(takeover),
            _ => None,
        }
    }

    async fn record(&self, volume: VolumeId, takeover: TakeoverRecord) -> Result<(), PeerError> {
        self.takeover.set(Some((volume, takeover)));
        Ok(())
    }
}

impl ServerNode<SimWorld> for Core {
    fn core(&self) -> CoreId {
        self.index
    }

    fn core_count(&self) -> u16 {
        REPLICAS.len() as u16
    }

    fn call<T, F, Fut>(
        &self,
        core: CoreId,
        task: F,
    ) -> impl Future<Output = Option<T>> + Unpin + use<T, F, Fut> + 'static
    where
        T: Send + 'static,
        F: FnOnce(Rc<Server>) -> Fut + Send + 'static,
        Fut: Future<Output = T> + 'static,
    {
        let server = self.servers.borrow()[core.index()].clone();
        self.queues.call((self.index.0, core.0), async move { Some(task(server.upgrade()?).await) })
    }
}

/// The state of one core.
pub(crate) struct Replica {
    pub(crate) server: Rc<Server>,
    pub(crate) device: Device,
    pub(crate) peer: Rc<LocalPeer<SimWorld>>,
}

/// Starts the node with empty replicas.
pub(crate) async fn start(simulation: &Simulation) -> (SimWorld, Vec<Replica>) {
    let world = simulation.start(ProcessSettings::named("replica"));
    let queues = CoreQueues::new(world.clone());
    let core = Core { index: CoreId::FIRST, queues, servers: Rc::default(), takeover: Rc::default() };
    let mut replicas = Vec::new();
    for (index, replica) in (0..).map(CoreId).zip(REPLICAS) {
        let server = Server::new(world.clone(), Core { index, ..core.clone() }, SERVER);
        core.servers.borrow_mut().push(Rc::downgrade(&server));
        let device = formatted(simulation);
        let disk = open_disk(&world, &device).await;
        let peer = Rc::new(open_shard(&world, &disk, &superblock()).await.expect("open shard"));
        server.register(replica, SHARD, Rc::clone(&peer));
        replicas.push(Replica { server, device, peer });
    }
    (world, replicas)
}
