//! A simulated device that stores one replica of a small test volume.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_replication::{LocalPeer, ReplicaId};
use ashlar_sim::disk::{Device, DeviceSettings, Faults, Injector};
use ashlar_sim::executor::Simulation;
use ashlar_sim::fault_matrix::{Fault, Guarantee, Replicas, Zone};
use ashlar_sim::random::Random;
use ashlar_sim::tiny_layout::{self, Capacity};
use ashlar_sim::world::SimWorld;
use ashlar_store::format::{DeviceId, Layout};
use ashlar_store::ids::{EXTENT_BLOCKS, SegmentId, ShardId};
use ashlar_store::lane::{Lane, LaneConfig, LaneLocation, SlabMap};
use uuid::Uuid;

/// The only segment.
pub(super) const SEGMENT: SegmentId = SegmentId { volume: Uuid::from_u128(0x3177), index: 0 };
/// Number of shards in the segment.
pub(super) const SHARDS: u32 = 2;
/// Extents that the workload writes.
pub(super) const EXTENTS: u32 = 6;
/// Blocks used in each extent. Kept small so that requests often overlap.
pub(super) const BLOCKS: u32 = 24;

/// Time to wait for a previous process's I/O before treating the device as missing (PROTOCOL S18).
const BUSY_MAX: Duration = Duration::from_secs(10);
/// Delay between attempts to open a busy device.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The lanes of an open device, and one peer per shard.
pub(super) struct OpenDevice {
    pub(super) lanes: Vec<Lane<SimWorld>>,
    pub(super) peers: Vec<Rc<LocalPeer<SimWorld>>>,
}

/// Returns the layout of the test volume.
pub(super) fn volume_layout() -> ashlar_replication::Layout {
    let bytes = u64::from(EXTENTS) * u64::from(EXTENT_BLOCKS) * ashlar_io::BLOCK_BYTES as u64;
    ashlar_replication::Layout::new(bytes, bytes, SHARDS).expect("valid layout")
}

/// Device state as controlled by the scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Healthy,
    /// Not visible to the running process.
    Offline,
    Hung,
    Dead,
}

/// A device with its layout, replica and fault history.
#[derive(Clone)]
pub(super) struct ReplicaDevice {
    pub(super) device: Device,
    pub(super) id: DeviceId,
    pub(super) layout: Layout,
    pub(super) config: LaneConfig,
    /// A replacement device gets a new replica ID (PROTOCOL R4).
    pub(super) replica: ReplicaId,
    pub(super) health: Health,
    /// Whether media faults are injected. At most one device is faulty.
    pub(super) faulty: bool,
    /// Number of consecutive failures to open the device.
    pub(super) open_failures: u32,
    /// Number of injected hangs and failures.
    pub(super) failures: u32,
}

/// Settings shared by all devices of a run.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeviceProfile {
    pub(super) volatile: bool,
    /// Rate of each fault type on a faulty device, per million operations.
    pub(super) per_million: u32,
}

impl ReplicaDevice {
    /// Creates and formats device number `number`.
    pub(super) fn new(
        simulation: &Simulation,
        number: u32,
        profile: DeviceProfile,
        faulty: bool,
        random: &mut Random,
    ) -> Self {
        let layout = tiny_layout::generate(EXTENTS, Capacity::Sufficient, random);
        let id = tiny_layout::device_id(random);
        let settings = if profile.volatile { DeviceSettings::volatile } else { DeviceSettings::durable };
        let zones = Rc::new(move |block| tiny_layout::zone(&layout, block));
        let name = format!("disk{number}");
        let device = Device::new(simulation, &name, settings(layout.device_blocks()), zones);
        tiny_layout::write_roots(&device, &layout, id);
        if faulty {
            let per_million = profile.per_million;
            let injector = Injector {
                zones: &Zone::ALL,
                faults: &Fault::ALL,
                replicas: Replicas::Two,
                worst: Guarantee::Masked,
                per_million,
                min_gap: 0,
            };
            device.set_faults(Faults::random(injector));
        }
        let config = LaneConfig {
            cache_pages: random.between(1, u64::from(EXTENTS)) as usize,
            close_after: Duration::from_millis(*random.pick(&[0, 0, 500, 60_000])),
            early_bytes: random.between(1, 200) as usize,
            non_atomic_writes: false,
            ..LaneConfig::default()
        };
        let replica = ReplicaId(Uuid::from_u128(u128::from(number) + 1));
        simulation.note(format!("{name}: {:?}, {config:?}, faulty {faulty}", layout.geometry()));
        Self {
            device,
            id,
            layout,
            config,
            replica,
            health: Health::Healthy,
            faulty,
            open_failures: 0,
            failures: 0,
        }
    }

    /// Opens the device and its shards. Returns `None` if it stays busy with a previous process's I/O.
    pub(super) async fn open(&self, world: &SimWorld) -> Result<Option<OpenDevice>, String> {
        let started = world.now();
        let disk = loop {
            match self.device.open(world) {
                Ok(disk) => break disk,
                Err(_) if world.now().since(started) >= BUSY_MAX => return Ok(None),
                Err(_) => world.sleep(BUSY_RETRY_DELAY).await,
            }
        };
        let slabs = SlabMap::read(world, &disk, self.id, &self.layout).await;
        let slabs = Arc::new(slabs.map_err(|error| error.to_string())?);
        let mut lanes = Vec::new();
        for lane in 0..self.layout.lanes() {
            let site = LaneLocation { device: self.id, layout: self.layout, lane };
            let lane = Lane::open(world.clone(), disk.clone(), site, Arc::clone(&slabs), self.config).await;
            lanes.push(lane.map_err(|error| error.to_string())?);
        }
        let peers = peers(world, &lanes).await?;
        Ok(Some(OpenDevice { lanes, peers }))
    }

    /// Makes the device healthy and visible again.
    pub(super) fn recover(&mut self) {
        if matches!(self.health, Health::Hung | Health::Dead) {
            self.device.recover();
        }
        self.health = Health::Healthy;
    }
}

/// Opens one peer per shard on `lanes`.
pub(super) async fn peers(
    world: &SimWorld,
    lanes: &[Lane<SimWorld>],
) -> Result<Vec<Rc<LocalPeer<SimWorld>>>, String> {
    let mut peers = Vec::new();
    for shard in 0..SHARDS {
        let id = ShardId { segment: SEGMENT, index: shard };
        let lane = lanes[shard as usize % lanes.len()].clone();
        lane.set_incomplete_segments([SEGMENT]);
        let peer = LocalPeer::open(world.clone(), lane.clone(), id).await;
        lane.limit_damaged_extents(id, (shard..EXTENTS).step_by(SHARDS as usize));
        peers.push(Rc::new(peer.map_err(|error| error.to_string())?));
    }
    Ok(peers)
}
