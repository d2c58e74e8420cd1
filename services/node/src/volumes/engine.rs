//! Opens and closes volumes, over all cores: what control threads call.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ashlar_reactor::{CoreId, CoresHandle, Error as ReactorError};
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};
use ashlar_replication::{Layout, LayoutError};
use ashlar_store::format::Root;
use ashlar_store::{SegmentId, ShardId};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use uuid::Uuid;

use super::copies::{self, MissingDevices, RecoverError};
use super::devices::{self, Device, DeviceError, Places};
use super::events::{self, Told};
use super::membership::{LocalMembership, set_of};
use super::part::{self, SegmentPlan};
use super::placement::Map;
use super::records::Needed;
use super::seat::Route;
use super::{attending, exchanging, lanes, records, scrubbing};
use crate::config::{Config, Name, Replicas, VolumeSettings};
use crate::state::{Folder, Keeper, State, StateError, VolumeState};

/// A volume could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The state.
    #[error(transparent)]
    State(#[from] StateError),
    /// It was lost, and the devices do not make up for it.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// A data core could not be reached.
    #[error("a data core could not be reached: {0}")]
    Core(#[from] ReactorError),
    /// It cannot be cut into segments.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// There are fewer pools with devices than replicas.
    #[error("its replicas need {wanted} pools with devices that can be used, and there are {there}")]
    Pools {
        /// Replicas that are wanted.
        wanted: usize,
        /// Pools that have devices.
        there: usize,
    },
    /// A core could not open its part.
    #[error("core {core}: {why}; `ashlar device list` tells what is wrong with devices")]
    Part {
        /// The core.
        core: CoreId,
        /// Why.
        why: String,
    },
    /// The member of the control plane has an older copy of its folder, too, and that could not be noted.
    #[error("it cannot be noted that the state folder was an older copy: {0}")]
    Older(#[source] std::io::Error),
    /// Its devices could not name all its parts.
    #[error(
        "volume {name} cannot have {wanted} bytes: the devices of a pool can name {most} shards, and all volumes there would \
         have {shards}"
    )]
    Shards {
        /// The volume.
        name: Name,
        /// The size that was asked for.
        wanted: u64,
        /// Shards that there would be.
        shards: u64,
        /// Most of them.
        most: u64,
    },
    /// It is smaller than it was.
    #[error("volume {name} has {present} bytes and cannot shrink to {wanted}")]
    Shrink {
        /// The volume.
        name: Name,
        /// Its size.
        present: u64,
        /// The size that was asked for.
        wanted: u64,
    },
    /// It is served.
    #[error(
        "volume {0} is served: take its [[volume]] out of the configuration and reload ashlard (SIGHUP) first"
    )]
    Served(Uuid),
    /// No device of this id was ever used, or it has been given up.
    #[error("device {0} is not known")]
    UnknownDevice(Uuid),
    /// There is no such pool.
    #[error("this node has no pool {0}: [[pool]] in its configuration makes one")]
    UnknownPool(String),
    /// A device cannot be used.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The device is in use.
    #[error("device {0} is in use")]
    DeviceUsed(Uuid),
    /// The cluster says no, or does not answer.
    #[error("{}", .0.message())]
    Cluster(Box<tonic::Status>),
    /// The device cannot be done without.
    #[error(transparent)]
    Needed(#[from] Needed),
    /// The state does not have it.
    #[error("volume {0} is not known")]
    Unknown(Uuid),
}

/// The class of pools whose configuration names none.
const CLASS: &str = "any";

/// The volumes of this node.
pub struct Engine {
    pub(super) cores: CoresHandle,
    pub(super) keeper: Keeper,
    pub(super) membership: LocalMembership,
    /// Where the configuration says that devices are.
    pub(super) places: Places,
    pools: BTreeMap<Name, Uuid>,
    classes: BTreeMap<Name, Name>,
    /// Devices that are in use.
    devices: Mutex<BTreeMap<Uuid, Device>>,
    /// What is wrong with devices that are here and not usable, or not in whole.
    faults: Mutex<BTreeMap<Uuid, String>>,
    /// Devices that came, and whose volumes do not know that yet.
    pub(super) came_up: Mutex<Vec<Device>>,
    /// Where everything is. Who changes what is open, or which devices are there, has it meanwhile.
    pub(super) map: AsyncMutex<Map>,
    /// Volumes that are served: whether each is open.
    served: Mutex<BTreeMap<Uuid, Stage>>,
    /// What the log has told of volumes.
    pub(super) told: AsyncMutex<Told>,
    /// Hosts were told of a volatile cache.
    pub(super) volatile: bool,
    /// After what time missing devices are given up, if ever.
    pub(super) rebuild_after: Option<Duration>,
    pub(super) started: Instant,
    /// Told when devices came: what could not be opened before may be openable now.
    came: Notify,
}

/// How far a volume that is served is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Requests are served.
    Open,
    /// Requests wait: the last device with a copy in sync has gone.
    Waits,
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Engine").field("devices", &self.devices.lock().len()).finish_non_exhaustive()
    }
}

/// A volume that is served. It may be opened anew meanwhile, and requests wait then.
#[derive(Debug, Clone)]
pub struct OpenVolume {
    pub(super) id: Uuid,
    pub(super) bytes: u64,
    pub(super) volatile: bool,
}

impl OpenVolume {
    /// Its id; never used again.
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// Size in bytes that it had when it was opened first.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Engine {
    /// Takes up the state, finds the devices and opens their lanes. A device that is not usable is logged and left out.
    ///
    /// # Errors
    /// If the state cannot be taken up, or a core does not answer.
    pub async fn start(
        cores: CoresHandle,
        config: &Config,
        missing: MissingDevices,
    ) -> Result<Arc<Engine>, EngineError> {
        let folder = Folder::hold(&config.state_directory)?;
        let found = match folder.load()? {
            Some(known) => {
                if let Some(newer) =
                    copies::newer(&cores, &exchanging::places(&config.pools, &known), &known).await
                {
                    tracing::error!(
                        folder = %config.state_directory.display(), revision = known.revision, newer = newer.revision,
                        "the state is older than its copy on the devices, and that one is taken"
                    );
                    let control = config.state_directory.join(crate::cluster::FOLDER);
                    ashlar_control_server::forbid_older(&control).map_err(EngineError::Older)?;
                    folder.save(&newer)?;
                }
                None
            }
            None => copies::recover(&cores, &config.pools, config.state_directory.clone(), missing).await?,
        };
        let keeper = Keeper::start(folder, || found.unwrap_or_else(|| State::new(Uuid::new_v4())))?;
        let names: Vec<Name> = config.pools.keys().cloned().collect();
        let owner = keeper.change(move |state| records::owner(state, names)).await?;
        let state = keeper.state()?;
        let devices = devices::find(&cores, &exchanging::places(&config.pools, &state), &owner).await;
        for core in cores.ids() {
            cores.run_on(core, || async { part::begin() }).await?;
        }
        let told = Told::at_start(&state);
        let engine = Arc::new(Engine {
            told: AsyncMutex::new(told),
            membership: LocalMembership::new(keeper.clone(), cores.clone()),
            places: config.pools.clone(),
            pools: owner.pools,
            classes: config.classes.clone(),
            devices: Mutex::default(),
            faults: Mutex::default(),
            came_up: Mutex::default(),
            map: AsyncMutex::new(Map { cores: cores.count() as u32, ..Map::default() }),
            served: Mutex::default(),
            // Rather one promise too few.
            volatile: devices.is_empty() || devices.iter().any(Device::is_volatile),
            rebuild_after: config.rebuild_after,
            started: Instant::now(),
            came: Notify::new(),
            cores,
            keeper,
        });
        engine.take_up(devices).await?;
        if let Some(settings) = config.scrub {
            tokio::spawn(scrubbing::scrub(Arc::downgrade(&engine), settings));
        }
        tokio::spawn(events::tell(Arc::downgrade(&engine)));
        tokio::spawn(copies::keep(Arc::downgrade(&engine)));
        tokio::spawn(attending::attend(Arc::downgrade(&engine)));
        Ok(engine)
    }

    /// The node's id, if its state is known.
    pub fn node(&self) -> Option<Uuid> {
        self.keeper.state().ok().map(|state| state.node)
    }

    /// A volume that has more parts than the devices can name would not be served any more, at no size.
    fn check_shards(&self, map: &Map, name: &Name, bytes: u64, pools: &[Uuid]) -> Result<(), EngineError> {
        let state = self.keeper.state()?;
        let known = state.volume(name.as_str()).map(|(_, volume)| volume);
        if known.is_some_and(|volume| bytes <= volume.bytes) {
            return Ok(());
        }
        let first = known.and_then(|volume| volume.segments.first());
        let pools = first.map_or(pools.to_vec(), |first| first.replicas.iter().map(|one| one.pool).collect());
        let segments = Layout::new(bytes, SEGMENT_BYTES, SHARDS_PER_SEGMENT)?.segments();
        let new = u64::from(segments) - known.map_or(0, |volume| volume.segments.len() as u64);
        let devices = self.devices();
        for pool in pools {
            let of_pool = map.devices.iter().filter(|(_, room)| room.pool == pool);
            let (mut shards, mut most) = (new * u64::from(SHARDS_PER_SEGMENT), 0);
            for (id, room) in of_pool {
                let layout = devices.get(id).map(|device| device.superblock.layout);
                most += layout.map_or(0, |layout| u64::from(room.lanes) * Root::shards_max(&layout));
                shards += room.shards;
            }
            // Without devices nothing is known; they take no exactly equal parts.
            if most > 0 && shards > most - most / 10 {
                return Err(EngineError::Shards { name: name.clone(), wanted: bytes, shards, most });
            }
        }
        Ok(())
    }

    /// Opens a volume; makes it if it is not there yet, and lets it grow if it is smaller.
    ///
    /// # Errors
    /// If the state cannot be changed, or some shard has no replica that is whole.
    pub async fn open(&self, name: &Name, settings: &VolumeSettings) -> Result<OpenVolume, EngineError> {
        let mut map = self.map.lock().await;
        let pools = self.pools_for(&settings.replicas, &map);
        self.check_shards(&map, name, settings.bytes, &pools)?;
        let (asked, wanted, present) = (name.clone(), settings.clone(), map.present());
        let made = self.keeper.change(move |state| records::make(state, &asked, &wanted, pools, &present));
        let id = made.await??;
        let was_served = self.served.lock().contains_key(&id);
        if let Err(error) = self.bring_up(&mut map, id).await {
            // One that hosts know waits for its devices.
            if !was_served {
                self.shut(id).await;
            }
            return Err(error);
        }
        Ok(OpenVolume { id, bytes: settings.bytes, volatile: self.volatile })
    }

    /// Opens a volume under a new epoch, whether it is open or not. Requests of hosts wait meanwhile, and go on waiting
    /// if it cannot be opened.
    pub(super) async fn bring_up(&self, map: &mut Map, id: Uuid) -> Result<(), EngineError> {
        self.suspend(id).await;
        let present = map.present();
        let begun = self.keeper.change(move |state| records::begin_epoch(state, id, &present)).await?;
        let volume = begun.ok_or(EngineError::Unknown(id))?;
        let layout = Layout::new(volume.bytes, volume.segment_bytes, volume.shards)?;
        let (mut plans, homes) = self.plan(id, &volume, map);
        let opening = self.cores.ids().map(|core| {
            let (route, epoch) = (Route { layout, homes: Arc::clone(&homes) }, volume.target_epoch);
            let (membership, plan) = (self.membership.under(epoch), plans.remove(&core).unwrap_or_default());
            let opened = self.cores.run_on(core, move || async move {
                let opened = part::open_volume(id, route, epoch, membership, plan).await;
                opened.map_err(|error| error.to_string())
            });
            async move { opened.await?.map_err(|why| EngineError::Part { core, why }) }
        });
        let opening: Vec<_> = opening.collect();
        let opened = futures_util::future::join_all(opening).await;
        if let Some(error) = opened.into_iter().find_map(Result::err) {
            self.suspend(id).await;
            return Err(error);
        }
        // A core may have been opening when another one's decision was told.
        let state = self.keeper.state()?;
        for (index, segment) in (0..).zip(state.volumes.get(&id).into_iter().flat_map(|one| &one.segments)) {
            self.membership.tell(SegmentId { volume: id, index }, &set_of(segment)).await;
        }
        self.served.lock().insert(id, Stage::Open);
        tracing::info!(volume = %volume.name, %id, epoch = volume.target_epoch, "volume opened");
        Ok(())
    }

    /// Lets requests for a volume wait, and ends what is open of it.
    pub(super) async fn suspend(&self, id: Uuid) {
        if let Some(stage) = self.served.lock().get_mut(&id) {
            *stage = Stage::Waits;
        }
        // What was asked before is not decided any more.
        self.membership.forget(id);
        let each = self.cores.ids().map(|core| self.cores.run_on(core, move || part::suspend(id)));
        // A core that does not answer is stopping, and ends what it has.
        futures_util::future::join_all(each.collect::<Vec<_>>()).await;
    }

    /// Closes a volume, which nothing uses any more.
    pub async fn close(&self, id: Uuid) {
        let _map = self.map.lock().await;
        self.shut(id).await;
    }

    async fn shut(&self, id: Uuid) {
        self.suspend(id).await;
        self.served.lock().remove(&id);
        for core in self.cores.ids() {
            // As above.
            let _ = self.cores.run_on(core, move || async move { part::close_volume(id) }).await;
        }
    }

    /// Hosts may know the volume.
    pub(super) fn is_served(&self, id: Uuid) -> bool {
        self.served.lock().contains_key(&id)
    }

    /// Volumes that are served and are in this stage.
    pub(super) fn served(&self, stage: Stage) -> BTreeSet<Uuid> {
        let served = self.served.lock();
        served.iter().filter(|(_, at)| **at == stage).map(|(id, _)| *id).collect()
    }

    /// Devices that are in use.
    pub(super) fn devices(&self) -> BTreeMap<Uuid, Device> {
        self.devices.lock().clone()
    }

    /// Changes which devices are in use.
    pub(super) fn use_devices<T>(&self, change: impl FnOnce(&mut BTreeMap<Uuid, Device>) -> T) -> T {
        change(&mut self.devices.lock())
    }

    /// What is wrong with devices that are here.
    pub(super) fn faults(&self) -> BTreeMap<Uuid, String> {
        self.faults.lock().clone()
    }

    /// Notes what is wrong with a device that is here, if anything.
    pub(super) fn note_fault(&self, device: Uuid, fault: Option<String>) {
        let mut faults = self.faults.lock();
        match fault {
            Some(fault) => faults.insert(device, fault),
            None => faults.remove(&device),
        };
    }

    /// Waits until devices come.
    pub async fn devices_came(&self) {
        self.came.notified().await;
    }

    /// Devices came.
    pub(super) fn tell_of_devices(&self) {
        self.came.notify_one();
    }

    /// Names of the pools, for errors and logs.
    pub(super) fn pools(&self) -> &BTreeMap<Name, Uuid> {
        &self.pools
    }

    /// What kind of devices a pool has.
    pub(super) fn class(&self, pool: &Name) -> String {
        self.classes.get(pool).map_or_else(|| CLASS.to_owned(), Name::to_string)
    }

    /// Pools for the replicas of a new volume.
    fn pools_for(&self, replicas: &Replicas, map: &Map) -> Vec<Uuid> {
        match replicas {
            Replicas::Pools(names) => names.iter().filter_map(|name| self.pools.get(name)).copied().collect(),
            Replicas::Count(count) => {
                let blocks = |pool: Uuid| -> u64 {
                    map.devices
                        .values()
                        .filter(|device| device.pool == pool)
                        .map(|device| device.blocks)
                        .sum()
                };
                let mut pools: Vec<(u64, Uuid)> = self
                    .pools
                    .values()
                    .map(|&pool| (blocks(pool), pool))
                    .filter(|(room, _)| *room > 0)
                    .collect();
                pools.sort_by_key(|(room, pool)| (std::cmp::Reverse(*room), *pool));
                pools.into_iter().take(*count).map(|(_, pool)| pool).collect()
            }
        }
    }

    /// What each core has of a volume, and the core of each shard.
    pub(super) fn plan(
        &self,
        id: Uuid,
        volume: &VolumeState,
        map: &mut Map,
    ) -> (BTreeMap<CoreId, Vec<SegmentPlan>>, Arc<[CoreId]>) {
        let mut plans: BTreeMap<CoreId, Vec<SegmentPlan>> = BTreeMap::new();
        let mut homes = Vec::new();
        for (index, segment) in (0..).zip(&volume.segments) {
            let segment_id = SegmentId { volume: id, index };
            let mut by_core: BTreeMap<CoreId, Vec<_>> = BTreeMap::new();
            for shard in 0..volume.shards {
                let placed = map.place(ShardId { segment: segment_id, index: shard }, segment);
                let core =
                    lanes::home(placed.first().map_or(shard, |(_, (_, lane))| *lane), self.cores.count());
                homes.push(core);
                by_core.entry(core).or_default().push((shard, placed));
            }
            self.membership.expect(segment_id, volume.target_epoch, by_core.keys().copied().collect());
            for (core, shards) in by_core {
                let plan = SegmentPlan { index, set: set_of(segment), shards };
                plans.entry(core).or_default().push(plan);
            }
        }
        (plans, homes.into())
    }
}
