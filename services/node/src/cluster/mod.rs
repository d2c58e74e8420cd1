//! The node's part in a cluster: its member of the control plane, what it tells of itself, and what it does of what the
//! cluster decided.
//!
//! | file | what |
//! |---|---|
//! | `following` | volumes that concern this node |
//! | `discovery` | where else hosts find them |
//! | `exports` | how hosts see them |
//! | `holding` | what other nodes ask |

pub(crate) mod discovery;
mod exports;
mod following;
mod holding;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use ashlar_control::member::StorageFailure;
use ashlar_control_server::access::{Hosts, Secured, greet};
use ashlar_control_server::api::Door;
use ashlar_control_server::listener::{Doors, admit};
use ashlar_control_server::{ControlPlane, Disk, NodeFacts, Settings, api};
use ashlar_control_store::RocksDisk;
use ashlar_proto::control::v1::holder_service_server::HolderServiceServer;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::device_service_server::DeviceServiceServer;
use ashlar_target::Target;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tonic::Code;
use uuid::Uuid;

use self::following::{OPENED_TOGETHER, Served, Site};
use self::holding::Holding;
use crate::api::{Devices, for_members};
use crate::config::{ClusterSettings, Name};
use crate::storage::Storage;
use crate::volumes::{Engine, Serving};

/// The member's folder, within that of the state.
pub(crate) const FOLDER: &str = "control";

/// How often it is looked whether there is something new to tell.
const TELL_AGAIN: Duration = Duration::from_secs(2);

/// Connections of other nodes' cores that wait for one of this node's.
const LINKS_WAITING: usize = 64;

/// Clients of the management API that have come and are not asked yet who they are.
const GUESTS_WAITING: usize = 64;

/// How long a node that stops waits until others serve what it served.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);

/// How long a node that starts waits until hosts can see its volumes of the cluster.
const EXPORTED_MAX: Duration = Duration::from_secs(5);

/// How often it is looked whether it has let go of them.
const LEFT_AGAIN: Duration = Duration::from_millis(10);

/// Opens a member's databases.
pub(crate) fn open_disk(folder: &Path) -> Result<Disk, StorageFailure> {
    Ok(Box::new(RocksDisk::open(folder)?))
}

/// The node's part in a cluster.
#[derive(Debug)]
pub struct Cluster {
    plane: Arc<ControlPlane>,
    listens: SocketAddr,
    /// This process.
    instance: Uuid,
    serving: Option<Serving>,
    /// Volumes of the cluster that are served here.
    served: Arc<Served>,
    /// What hosts connect to.
    target: Arc<OnceLock<Target<Storage>>>,
    /// Clients of the management API that come over the network, until somebody serves them.
    guests: Mutex<Option<mpsc::Receiver<Secured>>>,
    /// What follows the cluster's decisions, until the node stops.
    following: Mutex<JoinSet<()>>,
}

impl Cluster {
    /// Listens to other nodes, and takes up the node's membership if it has one.
    ///
    /// # Errors
    /// If the address cannot be listened on.
    pub async fn start(
        settings: &ClusterSettings,
        (state, rebuild_after): (&Path, Option<Duration>),
        engine: Option<&Arc<Engine>>,
    ) -> std::io::Result<Self> {
        let listener = TcpListener::bind(settings.listen).await?;
        let listens = listener.local_addr()?;
        let address = settings.advertise.clone().unwrap_or_else(|| listens.to_string());
        let folder = state.join(FOLDER);
        let (name, node) = (called(Some(settings)), engine.and_then(|engine| engine.node()));
        let data = settings.data;
        let settings = Settings { folder, address, name, node, rebuild_after, open: open_disk };
        let plane = ControlPlane::start(settings).await;
        let instance = Uuid::new_v4();
        let serving =
            engine.map(|engine| Serving::new(Arc::clone(engine), Arc::clone(&plane), (instance, data)));
        let (served, target) = (Arc::<Served>::default(), Arc::default());
        let holding = serving.clone().map(|serving| Holding {
            plane: Arc::clone(&plane),
            serving,
            served: Arc::clone(&served),
            target: Arc::clone(&target),
        });
        let (links, mut linked) = mpsc::channel(LINKS_WAITING);
        let devices = engine.cloned().zip(serving.clone()).map(|(engine, serving)| Devices {
            engine,
            shared: Some((Arc::clone(&plane), serving)),
            door: Door::Network,
        });
        let mut routes = api::network(&plane);
        if let (Some(devices), Some(holding)) = (devices, holding) {
            routes.add_service(DeviceServiceServer::new(devices));
            routes.add_service(HolderServiceServer::new(holding));
        }
        let routes = routes.routes();
        let (secured, greeted) = mpsc::channel(GUESTS_WAITING);
        let ((member, members), (client, guests)) = (mpsc::channel(1), mpsc::channel(GUESTS_WAITING));
        let hosts = Hosts { members: member, clients: client, links: links.clone() };
        tokio::spawn(admit(listener, Doors { links, data, secured }));
        tokio::spawn(greet(Arc::clone(&plane), greeted, hosts));
        tokio::spawn(api::serve(for_members(routes), members));
        let mut following = JoinSet::new();
        if let Some(serving) = serving.clone() {
            following.spawn(async move {
                while let Some(link) = linked.recv().await {
                    serving.connect(link).await;
                }
            });
        }
        let (guests, following) = (Mutex::new(Some(guests)), Mutex::new(following));
        Ok(Self { plane, listens, instance, serving, served, target, guests, following })
    }

    /// Does what the cluster decides about volumes, from now on. Returns when hosts can see those that the node knows:
    /// one that connected earlier would be told that there is no such subsystem, and never try again (NVME N12).
    pub async fn follow(&self, target: &Target<Storage>) {
        // There is one in a process.
        let _ = self.target.set(target.clone());
        self.following().spawn(discovery::tell(Arc::clone(&self.plane), target.clone()));
        let Some(serving) = self.serving.clone() else { return };
        if !self.plane.is_outside() || serving.holds_any() {
            // Also if its member cannot start, or its folder has gone: the volumes are there.
            say_incomplete(target, true).await;
        }
        let (ready, mut is_ready) = watch::channel(false);
        let (plane, served) = (Arc::clone(&self.plane), Arc::clone(&self.served));
        let site = Site {
            plane,
            serving,
            target: target.clone(),
            served,
            in_use: Arc::default(),
            missing: Arc::default(),
            used: Arc::default(),
            turns: Arc::new(Semaphore::new(OPENED_TOGETHER)),
            exported: Arc::default(),
        };
        self.following().spawn(following::follow(site, ready));
        let (mut all_seen, exports) = (is_ready.clone(), target.clone());
        self.following().spawn(async move {
            if all_seen.wait_for(|is_ready| *is_ready).await.is_ok() {
                say_incomplete(&exports, false).await;
            }
        });
        if self.plane.identity().is_some()
            && tokio::time::timeout(EXPORTED_MAX, is_ready.wait_for(|is_ready| *is_ready)).await.is_err()
        {
            tracing::warn!("hosts may connect before all volumes of the cluster can be seen");
        }
    }

    fn following(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.following.lock()
    }

    /// What can be asked about the cluster.
    pub fn plane(&self) -> Arc<ControlPlane> {
        Arc::clone(&self.plane)
    }

    /// Clients of the management API that come over the network: for the first who asks.
    pub fn guests(&self) -> Option<mpsc::Receiver<Secured>> {
        self.guests.lock().take()
    }

    /// Its volumes, if this node has devices.
    pub fn serving(&self) -> Option<Serving> {
        self.serving.clone()
    }

    /// Where other nodes are listened to.
    pub fn listens(&self) -> SocketAddr {
        self.listens
    }

    /// Has the cluster know what this node is and offers, as long as it runs.
    pub fn tell(&self, settings: &ClusterSettings, engine: Option<&Arc<Engine>>, portals: &[SocketAddr]) {
        let known = Facts {
            instance: self.instance,
            name: called(Some(settings)),
            addresses: portals.iter().map(SocketAddr::to_string).collect(),
            topology: settings.topology.clone(),
        };
        tokio::spawn(tell(Arc::downgrade(&self.plane), engine.map(Arc::downgrade), known));
    }

    async fn hand_over(&self) {
        let Some(serving) = &self.serving else { return };
        let (Ok(target), Ok(living)) = (serving.target(), serving.companions().await) else { return };
        let served = self.served.count();
        let Ok(left) = self.plane.leave(target, living).await else { return };
        while self.served.count() > served.saturating_sub(left) {
            tokio::time::sleep(LEFT_AGAIN).await;
        }
    }

    /// Lets others serve what this node serves, and ends the member. The others go on without it.
    pub async fn stop(&self) {
        if self.served.count() > 0 && tokio::time::timeout(HAND_OVER_MAX, self.hand_over()).await.is_err() {
            tracing::warn!("volumes of the cluster were not handed over: others take them over in a moment");
        }
        let following = std::mem::take(&mut *self.following());
        drop(following);
        self.plane.stop().await;
    }
}

async fn say_incomplete(target: &Target<Storage>, is_incomplete: bool) {
    if let Err(error) = target.set_incomplete(is_incomplete).await {
        // It is stopping.
        tracing::debug!(%error, "hosts are not told whether more is to come");
    }
}

/// What stays the same as long as the process runs.
struct Facts {
    instance: Uuid,
    name: String,
    addresses: Vec<String>,
    topology: std::collections::BTreeMap<String, String>,
}

async fn tell(plane: Weak<ControlPlane>, engine: Option<Weak<Engine>>, facts: Facts) {
    let mut told = None;
    loop {
        tokio::time::sleep(TELL_AGAIN).await;
        let Some(plane) = plane.upgrade() else { return };
        let (id, pools, devices) = match &engine {
            None => (None, Vec::new(), Vec::new()),
            Some(engine) => {
                let Some(engine) = engine.upgrade() else { return };
                let Ok((id, pools, devices)) = engine.offers().await else { continue };
                (Some(id), pools, devices)
            }
        };
        let Facts { instance, ref name, ref addresses, ref topology } = facts;
        let (name, addresses, topology) = (name.clone(), addresses.clone(), topology.clone());
        let told_now = NodeFacts { id, instance, name, addresses, topology, pools, devices };
        let refused = plane.register(&told_now).await.err();
        // Outside of a cluster, and without a quorum, there is nobody to tell.
        let refused = refused.filter(|status| {
            status.code() == Code::FailedPrecondition && Reason::of(status) != Some(Reason::NotInCluster)
        });
        let refused = refused.map(|status| status.message().to_owned());
        if refused != told {
            if let Some(why) = &refused {
                tracing::warn!(why, "the cluster does not know this node as it is");
            }
            told = refused;
        }
    }
}

/// What people call the node: the machine's name if no other is given, if that is one.
pub fn called(settings: Option<&ClusterSettings>) -> String {
    if let Some(name) = settings.and_then(|settings| settings.name.as_ref()) {
        return name.to_string();
    }
    let name = rustix::system::uname().nodename().to_string_lossy().to_lowercase();
    Name::parse(&name).map_or_else(|_| "node".to_owned(), |name| name.to_string())
}
