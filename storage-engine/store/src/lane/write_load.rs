//! Measures the queue of writes on a device, from which its lanes choose how to write (PROTOCOL S2).
//!
//! A queue of 128 writes that is spread over 32 lanes looks shallow in each. So every lane averages the writes that a
//! new one *meets* in it, not counting itself. The sum of these averages is what a write would meet if the device had
//! a single lane, and it is zero for a lone writer, however many lanes that uses.
//!
//! A write touches no shared memory, except for the first one of a lane in each *interval* of 4 ms. That one adds the
//! lane's average to the sum for this interval, and reads the sum for the previous one. A lane that is idle, stopped or
//! closed adds nothing, so it has nothing to withdraw. Until a new load shows in the sum, a lane goes by its own queue.
//!
//! A busy volume must not slow down its neighbors more than it has to. A volume is *light* in a lane while it has
//! had little in flight there, and its writes are judged only by the queue of the light volumes. If it has had only
//! one small write at a time, it is also *lone*, and its records do not wait to share a journal block.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use ashlar_io::{Instant, VolumeId};
use rustc_hash::FxHashMap;

use crate::format::layout::MAX_LANES;
use crate::format::shard::ShardSlot;

/// Number of writes over which a lane averages.
const SAMPLES: u32 = 8;

/// The fixed-point unit of averages, whose fractions add up over the lanes.
const SCALE: u32 = 256;

/// The length of an interval. A power of two, so that finding the current one needs no division.
const INTERVAL_NS: u64 = 1 << 22;

/// Intervals after which a volume is light or lone again: a quarter of a second.
const MEMORY_INTERVALS: u64 = 64;

/// The depths, in blocks, at which the lanes of a device change how they write.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// The depth up to which overwrites are logged.
    logged_depth_max: u32,
    /// The depth in the other lanes from which they may keep the device busy by themselves.
    crowded_depth_min: u32,
    /// A smaller write counts as this many blocks.
    write_blocks_min: u32,
}

/// Without a volatile cache, waiting for the record costs only one more device write. Logging pays off only while the
/// device is nearly idle, with two small writes or one of 32 KiB.
const DURABLE_LIMITS: Limits = Limits { logged_depth_max: 8, crowded_depth_min: 64, write_blocks_min: 4 };

/// A consumer SSD is saturated much earlier, but writes about 256 blocks in the time of a flush.
const VOLATILE_LIMITS: Limits = Limits { logged_depth_max: 256, crowded_depth_min: 8, write_blocks_min: 1 };

/// The sums of the lanes' averages for the last even and odd interval. The upper half of each has the interval.
#[derive(Debug, Default)]
struct SharedDepth([AtomicU64; 2]);

impl SharedDepth {
    fn sum_in(word: u64, interval: u64) -> u32 {
        if word >> u32::BITS == u64::from(interval as u32) { word as u32 } else { 0 }
    }

    fn add(&self, interval: u64, mean: u32) {
        let word = &self.0[interval as usize % 2];
        let add =
            |word| Some(interval << u32::BITS | u64::from(Self::sum_in(word, interval).saturating_add(mean)));
        word.try_update(Relaxed, Relaxed, add).expect("the update is unconditional");
    }

    fn sum(&self, interval: u64) -> u32 {
        Self::sum_in(self.0[interval as usize % 2].load(Relaxed), interval)
    }
}

/// What the lanes of a device know about each other's writes.
#[derive(Debug, Default)]
pub(super) struct DeviceLoad {
    all: SharedDepth,
    light: SharedDepth,
}

/// The blocks that a class of writes has in flight.
#[derive(Debug, Default)]
struct Depth {
    in_lane: Cell<u32>,
    /// The moving average of `in_lane` just before a write, times [`SCALE`]. A deep queue that completes and refills in
    /// batches is empty at times.
    scaled_mean: Cell<u32>,
    /// Whether a write has begun since the last exchange.
    has_samples: Cell<bool>,
    /// The sum of the averages of all lanes.
    on_device: Cell<u32>,
}

impl Depth {
    #[inline]
    fn met_in_lane(&self) -> u32 {
        self.in_lane.get().max(self.scaled_mean.get() / SCALE)
    }

    /// Returns the blocks that a new write meets on the device.
    #[inline]
    fn met(&self) -> u32 {
        self.on_device.get().max(self.met_in_lane())
    }

    #[inline]
    fn begin(&self, blocks: u32) {
        let met = self.in_lane.replace(self.in_lane.get() + blocks);
        self.scaled_mean.update(|mean| mean - mean.div_ceil(SAMPLES) + met * (SCALE / SAMPLES));
        self.has_samples.set(true);
    }

    #[inline]
    fn end(&self, blocks: u32) {
        self.in_lane.update(|total| total.checked_sub(blocks).expect("each write ends once"));
    }

    /// Reports to `shared` and reads from it. Its sum is rounded to whole writes of `unit` blocks.
    fn exchange(&self, shared: &SharedDepth, interval: u64, was_idle: bool, unit: u32) {
        // Otherwise a sequential load would count once for each lane that it has visited.
        let is_current = (self.has_samples.take() && !was_idle) || self.in_lane.get() > 0;
        if is_current && self.scaled_mean.get() > 0 {
            shared.add(interval, self.scaled_mean.get());
        }
        let blocks = shared.sum(interval.wrapping_sub(1)) / SCALE;
        self.on_device.set((blocks + unit / 2) & !(unit - 1));
    }
}

/// The writes of one volume in one lane.
#[derive(Debug)]
struct VolumeLoad {
    id: VolumeId,
    blocks: Cell<u32>,
    /// The first interval in which the volume is light.
    light_from: Cell<u64>,
    /// The first interval in which it is lone.
    lone_from: Cell<u64>,
    /// Whether it has been looked up since the last [`WriteLoad::forget_idle_volumes`].
    is_used: Cell<bool>,
}

impl VolumeLoad {
    fn new(id: VolumeId) -> Rc<Self> {
        Rc::new(Self {
            id,
            blocks: Cell::new(0),
            light_from: Cell::new(0),
            lone_from: Cell::new(0),
            is_used: Cell::new(false),
        })
    }
}

/// A write, from just before the choice of its method until its acknowledgment.
#[derive(Debug)]
pub(super) struct Arrival {
    volume: Rc<VolumeLoad>,
    blocks: u32,
    pub(super) is_light: bool,
}

/// The writes of a lane that have been journaled and not yet acknowledged.
#[derive(Debug)]
pub(super) struct WriteLoad {
    device: Arc<DeviceLoad>,
    limits: Limits,
    /// The interval of the last write.
    interval: Cell<u64>,
    all: Depth,
    light: Depth,
    /// The first interval in which all volumes are lone.
    all_lone_from: Cell<u64>,
    volumes: RefCell<FxHashMap<VolumeId, Rc<VolumeLoad>>>,
    /// The entries of `volumes` for recent writes, indexed by shard slot. A slot can pass to another volume.
    cache: RefCell<Vec<Option<Rc<VolumeLoad>>>>,
}

impl WriteLoad {
    pub(super) fn new(device: Arc<DeviceLoad>, is_volatile: bool) -> Self {
        Self {
            device,
            limits: if is_volatile { VOLATILE_LIMITS } else { DURABLE_LIMITS },
            interval: Cell::new(0),
            all: Depth::default(),
            light: Depth::default(),
            all_lone_from: Cell::new(0),
            volumes: RefCell::default(),
            cache: RefCell::default(),
        }
    }

    /// Classifies a new write. It counts only from [`WriteLoad::begin`] on.
    #[inline(always)]
    pub(super) fn arrive(&self, volume: VolumeId, shard: ShardSlot, blocks: u32, now: Instant) -> Arrival {
        let interval = now.as_ns() / INTERVAL_NS;
        if interval != self.interval.get() {
            self.exchange(interval);
        }
        let volume = self.volume(volume, shard);
        // Such a write makes the queue deep by itself. A paced rebuild sends one at a time.
        let is_large = blocks > self.limits.logged_depth_max;
        if is_large || volume.blocks.get() > 0 {
            volume.lone_from.set(interval + MEMORY_INTERVALS);
            self.all_lone_from.set(interval + MEMORY_INTERVALS);
        }
        // With more than this in every lane, the volume alone would make the queue deep.
        if is_large || volume.blocks.get() > self.limits.logged_depth_max / MAX_LANES {
            volume.light_from.set(interval + MEMORY_INTERVALS);
        }
        let is_light = volume.light_from.get() <= interval;
        Arrival { volume, blocks: blocks.max(self.limits.write_blocks_min), is_light }
    }

    #[inline(never)]
    fn exchange(&self, interval: u64) {
        let was_idle = interval != self.interval.replace(interval) + 1;
        let unit = self.limits.write_blocks_min;
        self.all.exchange(&self.device.all, interval, was_idle, unit);
        self.light.exchange(&self.device.light, interval, was_idle, unit);
    }

    #[inline(always)]
    fn volume(&self, id: VolumeId, shard: ShardSlot) -> Rc<VolumeLoad> {
        let index = shard.0 as usize;
        if let Some(Some(volume)) = self.cache.borrow().get(index)
            && volume.id == id
        {
            return Rc::clone(volume);
        }
        self.find_volume(id, index)
    }

    #[inline(never)]
    fn find_volume(&self, id: VolumeId, index: usize) -> Rc<VolumeLoad> {
        let volume = Rc::clone(self.volumes.borrow_mut().entry(id).or_insert_with(|| VolumeLoad::new(id)));
        volume.is_used.set(true);
        let mut cache = self.cache.borrow_mut();
        if cache.len() <= index {
            cache.resize(index + 1, None);
        }
        cache[index] = Some(Rc::clone(&volume));
        volume
    }

    /// Drops the volumes that have not written since the last call.
    pub(super) fn forget_idle_volumes(&self) {
        // Only a search marks a volume as used.
        self.cache.borrow_mut().clear();
        self.volumes.borrow_mut().retain(|_, volume| volume.is_used.take() || Rc::strong_count(volume) > 1);
    }

    /// Returns whether the device has time to write the data of `write` twice.
    #[inline(always)]
    pub(super) fn is_shallow(&self, write: &Arrival) -> bool {
        let queue = if write.is_light { &self.light } else { &self.all };
        queue.met() + write.blocks <= self.limits.logged_depth_max
    }

    /// Returns whether `write` is that of a lone volume beside a busier one, and the light volumes are few.
    #[inline(always)]
    pub(super) fn is_urgent(&self, write: &Arrival) -> bool {
        (write.volume.lone_from.get()..self.all_lone_from.get()).contains(&self.interval.get())
            && self.is_shallow(write)
    }

    /// Returns whether the other lanes have enough writes to keep the device busy.
    #[inline]
    pub(super) fn is_crowded(&self) -> bool {
        self.all.on_device.get() >= self.all.scaled_mean.get() / SCALE + self.limits.crowded_depth_min
    }

    /// Returns the recent number of small writes in flight in this lane, at least 1.
    pub(super) fn lane_depth(&self) -> u32 {
        self.all.met_in_lane() / self.limits.write_blocks_min + 1
    }

    #[inline(always)]
    pub(super) fn begin(&self, write: &Arrival) {
        write.volume.blocks.update(|blocks| blocks + write.blocks);
        self.all.begin(write.blocks);
        if write.is_light {
            self.light.begin(write.blocks);
        }
    }

    #[inline(always)]
    pub(super) fn end(&self, write: &Arrival) {
        write.volume.blocks.update(|blocks| blocks - write.blocks);
        self.all.end(write.blocks);
        if write.is_light {
            self.light.end(write.blocks);
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const BUSY: u128 = 0;
    const LONE: u128 = 1000;

    fn lanes(is_volatile: bool) -> Vec<WriteLoad> {
        let device = Arc::<DeviceLoad>::default();
        Vec::from_iter((0..MAX_LANES).map(|_| WriteLoad::new(Arc::clone(&device), is_volatile)))
    }

    fn arrive(lane: &WriteLoad, volume: u128, blocks: u32, interval: u64) -> Arrival {
        let now = Instant::from_ns(interval * INTERVAL_NS);
        lane.arrive(VolumeId(Uuid::from_u128(volume)), ShardSlot(volume as u32), blocks, now)
    }

    fn is_shallow(lane: &WriteLoad, volume: u128, interval: u64) -> bool {
        lane.is_shallow(&arrive(lane, volume, 1, interval))
    }

    /// In each interval, gives each lane several batches with one write for each of `volumes`.
    fn run(lanes: &[WriteLoad], volumes: &[u128], blocks: u32, intervals: std::ops::Range<u64>) {
        for interval in intervals {
            for lane in lanes.iter().cycle().take(lanes.len() * 32) {
                let mut batch = Vec::new();
                for volume in volumes {
                    let write = arrive(lane, *volume, blocks, interval);
                    lane.begin(&write);
                    batch.push(write);
                }
                for write in &batch {
                    lane.end(write);
                }
            }
        }
    }

    #[test]
    fn depth_outlasts_a_batch_but_follows_a_lasting_change() {
        let lane = &lanes(false)[..1];
        run(lane, &[BUSY; 64], 1, 1..2);
        assert!(!is_shallow(&lane[0], BUSY, 1));
        run(lane, &[BUSY], 1, 2..6);
        assert!(is_shallow(&lane[0], BUSY, 5));
    }

    #[test]
    fn queue_that_is_shallow_in_each_lane_is_deep_on_the_device() {
        for (is_volatile, blocks) in [(false, 1), (true, 64)] {
            let lanes = lanes(is_volatile);
            run(&lanes, &[BUSY; 2], blocks, 1..2);
            assert!(is_shallow(&lanes[0], BUSY, 1));
            run(&lanes, &[BUSY; 2], blocks, 2..4);
            assert!(!is_shallow(&lanes[0], BUSY, 3));
            assert!(is_shallow(&lanes[0], LONE, 3));
            assert!(is_shallow(&lanes[0], BUSY, 5), "the reports of idle lanes expire");
        }
    }

    #[test]
    fn lone_writer_shares_nothing_however_many_lanes_it_uses() {
        let lanes = lanes(false);
        run(&lanes, &[LONE], 8, 1..5);
        assert!(is_shallow(&lanes[0], LONE, 4));
        let DeviceLoad { all, light } = &*lanes[0].device;
        assert!(all.0.iter().chain(&light.0).all(|word| word.load(Relaxed) == 0));
    }

    #[test]
    fn many_lone_writers_make_a_deep_queue() {
        let lanes = lanes(false);
        run(&lanes, &[1, 2], 1, 1..4);
        assert!(!is_shallow(&lanes[0], LONE, 3));
    }

    #[test]
    fn only_a_lone_write_beside_a_busier_volume_is_urgent() {
        let lanes = lanes(true);
        let is_urgent = |volume| lanes[0].is_urgent(&arrive(&lanes[0], volume, 1, 1));
        assert!(!is_urgent(LONE));
        run(&lanes, &[BUSY; 4], 1, 1..2);
        assert!(is_urgent(LONE));
        assert!(!is_urgent(BUSY));
    }

    #[test]
    fn single_large_writes_do_not_slow_down_a_lone_writer() {
        let lanes = lanes(false);
        let large = arrive(&lanes[0], BUSY, 32, 1);
        lanes[0].begin(&large);
        let small = arrive(&lanes[0], LONE, 1, 1);
        assert!(lanes[0].is_shallow(&small));
        assert!(lanes[0].is_urgent(&small));
    }

    #[test]
    fn sequential_load_counts_once() {
        let lanes = lanes(true);
        for interval in 1..64 {
            let lane = &lanes[interval as usize / 2 % lanes.len()];
            run(std::slice::from_ref(lane), &[BUSY; 8], 32, interval..interval + 1);
            assert!(is_shallow(lane, BUSY, interval), "interval {interval}");
        }
    }

    #[test]
    fn volume_that_keeps_writing_is_not_forgotten() {
        let lane = &lanes(false)[0];
        assert!(!arrive(lane, BUSY, 32, 1).is_light);
        lane.forget_idle_volumes();
        arrive(lane, BUSY, 1, 1);
        let other = VolumeId(Uuid::from_u128(BUSY + 1));
        let write = lane.arrive(other, ShardSlot(BUSY as u32), 1, Instant::from_ns(INTERVAL_NS));
        assert!(write.is_light, "another volume takes over the slot");
        lane.forget_idle_volumes();
        assert!(!arrive(lane, BUSY, 1, 1).is_light);
    }

    #[test]
    fn idle_volumes_are_forgotten() {
        let lane = &lanes(false)[0];
        let in_flight = arrive(lane, 1, 1, 1);
        for volume in 2..100 {
            arrive(lane, volume, 1, 1);
        }
        lane.forget_idle_volumes();
        lane.forget_idle_volumes();
        assert_eq!(lane.volumes.borrow().len(), 1);
        assert!(Rc::ptr_eq(&in_flight.volume, &arrive(lane, 1, 1, 1).volume));
    }
}
