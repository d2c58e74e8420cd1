//! Opens a device's lanes on their cores and records their shards in the placement map.

use std::sync::Arc;

use ashlar_reactor::world::ReactorWorld;
use ashlar_reactor::{CoreId, CoresHandle, Error as ReactorError};
use ashlar_store::lane::{LaneConfig, LaneLocation, SlabMap};
use procfs_core::{FromRead, Meminfo};

use super::core_state;
use super::device_discovery::Device;
use super::placement::{DeviceCapacity, PlacementMap};

/// The checksum caches of all lanes together may use total memory divided by this value.
const CACHE_MEMORY_DIVISOR: u64 = 4;

/// Returns the lane configuration, dividing the checksum cache budget among `lanes` lanes (PROTOCOL S11).
pub(super) fn config(lanes: u64) -> LaneConfig {
    let kib = Meminfo::from_file("/proc/meminfo").ok().map(|memory| memory.mem_total / 1024);
    let default = LaneConfig::default();
    let pages = kib.map(|kib| kib / 4 / CACHE_MEMORY_DIVISOR / lanes.max(1));
    let cache_pages = pages.and_then(|pages| usize::try_from(pages).ok()).unwrap_or(default.cache_pages);
    LaneConfig { cache_pages: cache_pages.max(default.cache_pages / 4), ..default }
}

/// Returns the core that owns this lane number on every device.
pub(super) fn owner_core(lane: u32, cores: usize) -> CoreId {
    CoreId((lane as usize % cores.max(1)) as u16)
}

/// How much of a device can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Usability {
    /// All lanes are open.
    Full,
    /// Some lanes failed to open, for the given reason.
    Partial(String),
    /// The device is unusable, for the given reason.
    Unusable(String),
}

/// Opens all lanes of a device, logging those that fail.
pub(super) async fn open(
    cores: &CoresHandle,
    device: &Device,
    config: LaneConfig,
    map: &mut PlacementMap,
) -> Result<Usability, ReactorError> {
    let superblock = &device.superblock;
    let (id, layout) = (superblock.device, superblock.layout);
    let handle = device.device.clone();
    let slabs = cores.run_on(CoreId(0), move || async move {
        let disk = handle.open().map_err(|error| error.to_string())?;
        SlabMap::read(&ReactorWorld, &disk, id, &layout).await.map_err(|error| error.to_string())
    });
    let slabs = match slabs.await? {
        Ok(slabs) => Arc::new(slabs),
        Err(reason) => {
            tracing::error!(device = %id, path = %device.path.display(), reason, "failed to open device");
            return Ok(Usability::Unusable(reason));
        }
    };
    let mut capacity = DeviceCapacity {
        pool: superblock.pool,
        lanes: layout.lanes(),
        blocks: layout.device_blocks(),
        shards: 0,
        is_usable: true,
    };
    let config = LaneConfig { non_atomic_writes: superblock.non_atomic_writes, ..config };
    let mut opening = Vec::new();
    for lane in 0..layout.lanes() {
        let (handle, slabs) = (device.device.clone(), Arc::clone(&slabs));
        let site = LaneLocation { device: id, layout, lane };
        let core = owner_core(lane, cores.count());
        opening.push((lane, cores.run_on(core, move || core_state::open_lane(handle, site, slabs, config))));
    }
    let mut found = Vec::new();
    let mut usable = Usability::Full;
    for (lane, opened) in opening {
        match opened.await? {
            Ok(shards) => found.extend(shards.into_iter().map(|shard| (shard, (id.0, lane)))),
            Err(error) => {
                tracing::error!(device = %id, lane, %error, "failed to open lane");
                capacity.is_usable = false;
                usable = Usability::Partial(format!("failed to open lane {lane}: {error}"));
            }
        }
    }
    map.devices.insert(id.0, capacity);
    found.into_iter().for_each(|(shard, lane)| map.record(shard, lane));
    Ok(usable)
}
