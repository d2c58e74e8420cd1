//! Opens the lanes of a device, each on its core, and tells the map what they hold.

use std::sync::Arc;

use ashlar_reactor::world::ReactorWorld;
use ashlar_reactor::{CoreId, CoresHandle, Error as ReactorError};
use ashlar_store::lane::{LaneConfig, LaneSite, SlabMap};
use procfs_core::{FromRead, Meminfo};

use super::devices::Device;
use super::part;
use super::placement::{Map, Room};

/// Part of the machine's memory that checksums of all lanes may take together: the rest is the page tables', the
/// buffers' and the system's.
const CACHE_PART: u64 = 4;

/// Checksum pages that each of so many lanes may keep: those of all space if memory allows (PROTOCOL S11).
pub(super) fn config(lanes: u64) -> LaneConfig {
    let kib = Meminfo::from_file("/proc/meminfo").ok().map(|memory| memory.mem_total / 1024);
    let default = LaneConfig::default();
    let pages = kib.map(|kib| kib / 4 / CACHE_PART / lanes.max(1));
    let cache_pages = pages.and_then(|pages| usize::try_from(pages).ok()).unwrap_or(default.cache_pages);
    LaneConfig { cache_pages: cache_pages.max(default.cache_pages / 4), ..default }
}

/// The core that owns a lane: the same for lanes of the same number.
pub(super) fn home(lane: u32, cores: usize) -> CoreId {
    CoreId((lane as usize % cores.max(1)) as u16)
}

/// How much of a device can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Usable {
    /// All of it.
    Whole,
    /// Not all of its lanes, for this reason.
    Partly(String),
    /// Nothing, for this reason.
    Not(String),
}

/// Opens them. What cannot be opened is logged.
pub(super) async fn open(
    cores: &CoresHandle,
    device: &Device,
    config: LaneConfig,
    map: &mut Map,
) -> Result<Usable, ReactorError> {
    let superblock = &device.superblock;
    let (id, layout) = (superblock.device, superblock.layout);
    let any = device.device.clone();
    let slabs = cores.run_on(CoreId(0), move || async move {
        let disk = any.open().map_err(|error| error.to_string())?;
        SlabMap::read(&ReactorWorld, &disk, id, &layout).await.map_err(|error| error.to_string())
    });
    let slabs = match slabs.await? {
        Ok(slabs) => Arc::new(slabs),
        Err(why) => {
            tracing::error!(device = %id, place = %device.place.display(), why, "a device cannot be used");
            return Ok(Usable::Not(why));
        }
    };
    let mut room = Room {
        pool: superblock.pool,
        lanes: layout.lanes(),
        blocks: layout.device_blocks(),
        shards: 0,
        whole: true,
    };
    let config = LaneConfig { torn_prone: superblock.torn_prone, ..config };
    let mut opening = Vec::new();
    for lane in 0..layout.lanes() {
        let (any, slabs) = (device.device.clone(), Arc::clone(&slabs));
        let site = LaneSite { device: id, layout, lane };
        let core = home(lane, cores.count());
        opening.push((lane, cores.run_on(core, move || part::open_lane(any, site, slabs, config))));
    }
    let mut found = Vec::new();
    let mut usable = Usable::Whole;
    for (lane, opened) in opening {
        match opened.await? {
            Ok(shards) => found.extend(shards.into_iter().map(|shard| (shard, (id.0, lane)))),
            Err(error) => {
                tracing::error!(device = %id, lane, %error, "a lane cannot be used");
                room.whole = false;
                usable = Usable::Partly(format!("lane {lane} cannot be used: {error}"));
            }
        }
    }
    map.devices.insert(id.0, room);
    found.into_iter().for_each(|(shard, lane)| map.remember(shard, lane));
    Ok(usable)
}
