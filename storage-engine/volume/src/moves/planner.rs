//! Chooses the shard moves of one pool (PROTOCOL V5). Performs no I/O.
//!
//! Each move is applied to a model of the pool before the next is chosen, and goes only to a lane with room for the
//! shard's quota. Thin volumes can overcommit a pool. Its quotas then cannot all fit, so only used space counts.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_io::DeviceId;

use super::policy::{Candidate, MoveReason, PlannedMove};
use crate::ids::{LaneId, LaneIndex};
use crate::space::{DeviceSpace, pool_capacity};

/// Maximum number of moves per plan, which bounds the planning time.
const MOVES_MAX: usize = 128;

/// Maximum number of shards per lane that one plan considers.
const LANE_SAMPLE_MAX: usize = 128;

/// Rebalancing starts when the utilization of two devices differs by more than this.
const START_SPREAD: f64 = 0.05;

/// It also starts when a device has less than this fraction of another's utilization, so that a new device takes its
/// part of the I/O even in a nearly empty pool.
const START_RATIO: f64 = 0.25;

/// The number of extents that the fuller device must have for that. A few extents are always spread unevenly.
const START_EXTENTS_MIN: u64 = 16;

/// A move may fill its destination above the mean utilization only if one of its devices is this far from the mean.
const DEVIATION_MAX: f64 = 0.10;

/// In an overcommitted pool, a device with at most this percentage of empty slabs is relieved even during a pause.
pub(super) const LOW_SPACE_PERCENT: u64 = 10;

/// State of a pool's rebalancing. Once running, it continues below the threshold at which it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rebalancing {
    Paused,
    Idle,
    Running,
}

#[derive(Debug, Clone)]
pub(super) struct Planner {
    /// The devices that stay in the pool.
    devices: BTreeMap<DeviceId, DeviceSpace>,
    evacuating: BTreeSet<DeviceId>,
    rebalancing: Rebalancing,
    is_overcommitted: bool,
    /// Number of leading lanes that some device of the pool uses. Moves prefer these, like placement (PROTOCOL M2).
    lanes_in_use: usize,
}

fn utilization(device: &DeviceSpace, used: u64) -> f64 {
    used as f64 / device.extents() as f64
}

fn capacity(devices: &BTreeMap<DeviceId, DeviceSpace>) -> u64 {
    pool_capacity(&Vec::from_iter(devices.values().map(DeviceSpace::writable)))
}

/// Returns shards of all sizes from each lane, including the largest.
fn sample(mut shards: Vec<Candidate>) -> Vec<Candidate> {
    shards.sort_unstable_by_key(|shard| (shard.lane, shard.used, shard.quota, shard.id));
    let lanes = shards.chunk_by(|a, b| a.lane == b.lane);
    lanes.flat_map(|lane| lane.iter().rev().step_by(lane.len().div_ceil(LANE_SAMPLE_MAX))).copied().collect()
}

impl Planner {
    pub(super) fn new(
        mut devices: BTreeMap<DeviceId, DeviceSpace>,
        evacuating: &BTreeSet<DeviceId>,
        rebalancing: Rebalancing,
    ) -> Self {
        let quota: u64 = devices.values().flat_map(|device| &device.lanes).map(|lane| lane.quota).sum();
        let lanes_in_use = devices.values().map(DeviceSpace::lanes_in_use).max().unwrap_or(0);
        let evacuating = devices.extract_if(.., |id, _| evacuating.contains(id)).map(|(id, _)| id).collect();
        if quota > capacity(&devices) {
            // The pool may have been provisioned while its devices counted as atomic (PROTOCOL S2).
            let mut without_logs = devices.clone();
            for device in without_logs.values_mut().filter(|device| device.logs_yield) {
                device.log_extents = 0;
            }
            if quota <= capacity(&without_logs) {
                devices = without_logs;
            }
        }
        let is_overcommitted = quota > capacity(&devices);
        if is_overcommitted {
            for lane in devices.values_mut().flat_map(|device| &mut device.lanes) {
                lane.quota = 0;
            }
        }
        Self { devices, evacuating, rebalancing, is_overcommitted, lanes_in_use }
    }

    /// Returns the planner as it will be once a pause has ended.
    pub(super) fn resumed(self) -> Self {
        Self { rebalancing: Rebalancing::Idle, ..self }
    }

    fn mean(&self) -> f64 {
        let sum = |size: fn(&DeviceSpace) -> u64| self.devices.values().map(size).sum::<u64>() as f64;
        sum(DeviceSpace::used) / sum(DeviceSpace::extents).max(1.0)
    }

    /// Returns the number of extents by which a device exceeds the mean utilization.
    pub(super) fn excess(&self, device: DeviceId) -> u64 {
        let excess = |device: &DeviceSpace| {
            device.used().saturating_sub((self.mean() * device.extents() as f64) as u64)
        };
        self.devices.get(&device).map_or(0, excess)
    }

    /// Returns the devices that cannot hold the quotas of their shards, although the pool can.
    pub(super) fn oversubscribed(&self) -> impl Iterator<Item = DeviceId> {
        let devices =
            self.devices.iter().filter(|(_, device)| !self.is_overcommitted && device.is_oversubscribed());
        devices.map(|(id, _)| *id)
    }

    /// Returns the devices with their utilization, emptiest first.
    fn by_utilization(&self) -> Vec<(DeviceId, &DeviceSpace, f64)> {
        let mut devices: Vec<_> = self
            .devices
            .iter()
            .map(|(id, device)| (*id, device, utilization(device, device.used())))
            .collect();
        devices.sort_by(|(.., a), (.., b)| a.total_cmp(b));
        devices
    }

    /// Returns why utilization must be evened out now, if it must.
    fn leveling_reason(&self) -> Option<MoveReason> {
        let [(_, _, lowest), .., (_, fullest, highest)] = self.by_utilization()[..] else { return None };
        if self.is_overcommitted && fullest.is_nearly_full(LOW_SPACE_PERCENT) {
            return Some(MoveReason::Capacity);
        }
        let is_due = match self.rebalancing {
            Rebalancing::Paused => false,
            Rebalancing::Idle => {
                let has_idle_device = lowest < START_RATIO * highest && fullest.used() >= START_EXTENTS_MIN;
                highest - lowest > START_SPREAD || has_idle_device
            }
            Rebalancing::Running => true,
        };
        (is_due && self.evacuating.is_empty()).then_some(MoveReason::Rebalance)
    }

    /// Returns whether [`Self::plan`] may find a move. Does not depend on the number of shards.
    pub(super) fn has_work(&self) -> bool {
        !self.evacuating.is_empty()
            || self.oversubscribed().next().is_some()
            || self.leveling_reason().is_some()
    }

    /// Returns the next moves, most urgent first. Each shard moves at most once.
    pub(super) fn plan(mut self, shards: Vec<Candidate>) -> Vec<PlannedMove> {
        let mut shards = sample(shards);
        for shard in &mut shards {
            shard.quota = if self.is_overcommitted { shard.used } else { shard.quota.max(shard.used) };
        }
        let mut moves = Vec::new();
        while moves.len() < MOVES_MAX
            && let Some(next) =
                self.relieve(&shards).or_else(|| self.level(&shards)).or_else(|| self.evacuate(&shards))
        {
            shards.retain(|shard| shard.id != next.shard.id);
            self.apply(&next);
            moves.push(next);
        }
        moves
    }

    fn apply(&mut self, PlannedMove { shard, to, reason }: &PlannedMove) {
        debug_assert!(
            !self.evacuating.contains(&to.device),
            "no shard moves to a device that is being evacuated"
        );
        debug_assert!(shard.used <= shard.quota, "a planned quota covers what the shard already uses");
        if let Some(device) = self.devices.get_mut(&shard.lane.device) {
            let lane = &mut device.lanes[shard.lane.index.as_usize()];
            lane.quota = lane.quota.saturating_sub(shard.quota);
            lane.used.extents = lane.used.extents.saturating_sub(shard.used);
            // Assume that the remaining extents are spread over as many slabs as possible.
            lane.used.slabs = lane.used.slabs.min(lane.used.extents);
        }
        if let Some(device) = self.devices.get_mut(&to.device) {
            debug_assert!(
                device.headroom().nth(to.index.as_usize()) >= Some(shard.quota),
                "the destination of {} has room for its quota",
                shard.id
            );
            let lane = &mut device.lanes[to.index.as_usize()];
            lane.quota += shard.quota;
            lane.used.extents += shard.used;
            lane.used.slabs = lane.used.slabs.max(lane.used.extents.div_ceil(device.slab_extents));
        }
        if *reason == MoveReason::Rebalance {
            self.rebalancing = Rebalancing::Running;
        }
    }

    fn headroom(&self) -> Option<u64> {
        self.devices.values().flat_map(DeviceSpace::headroom).max()
    }

    /// Returns the least loaded lane of a device that has room for `shard`.
    fn lane_for(&self, id: DeviceId, shard: &Candidate) -> Option<LaneId> {
        let device = &self.devices[&id];
        let lanes = LaneIndex::all()
            .zip(&device.lanes)
            .zip(device.headroom())
            .filter(|(_, room)| *room >= shard.quota);
        let width = self.lanes_in_use.clamp(1, device.lanes.len()) as u32;
        // Shards without a quota may grow later, so they are spread by their index.
        let rotation = |index: LaneIndex| (index.0 + shard.id.index.0) % width;
        let best = lanes.min_by_key(|((index, lane), _)| {
            let load = if shard.quota == 0 { 0 } else { lane.quota.max(lane.used.extents) };
            (index.as_usize() >= self.lanes_in_use, load, rotation(*index))
        });
        best.map(|((index, _), _)| LaneId { device: id, index })
    }

    /// Moves a shard to the device that is least utilized afterwards or, if the shard is empty, least subscribed.
    fn move_anywhere(&self, shard: Candidate, reason: MoveReason) -> Option<PlannedMove> {
        let load = |lane: &LaneId| {
            let device = &self.devices[&lane.device];
            if shard.used > 0 {
                utilization(device, device.used() + shard.used)
            } else {
                utilization(device, device.lanes.iter().map(|lane| lane.quota).sum())
            }
        };
        let lanes = self.devices.keys().filter_map(|id| self.lane_for(*id, &shard));
        let to = lanes.min_by(|a, b| load(a).total_cmp(&load(b)))?;
        Some(PlannedMove { shard, to, reason })
    }

    /// Moves the shard with the most unwritten space off an oversubscribed device's lanes that need more slabs.
    fn relieve(&self, shards: &[Candidate]) -> Option<PlannedMove> {
        let room = self.headroom()?;
        self.oversubscribed().find_map(|id| {
            let device = &self.devices[&id];
            let shortfall = |shard: &Candidate| {
                let lane = &device.lanes[shard.lane.index.as_usize()];
                device.slabs_needed(lane) - lane.used.slabs
            };
            let movable = shards.iter().filter(|shard| {
                shard.lane.device == id && (1..=room).contains(&shard.quota) && shortfall(shard) > 0
            });
            let shard = movable.max_by_key(|shard| (shard.quota - shard.used, shortfall(shard)))?;
            self.move_anywhere(*shard, MoveReason::Capacity)
        })
    }

    fn evacuate(&self, shards: &[Candidate]) -> Option<PlannedMove> {
        let room = self.headroom()?;
        let movable =
            shards.iter().filter(|shard| self.evacuating.contains(&shard.lane.device) && shard.quota <= room);
        let largest = movable.max_by_key(|shard| (shard.quota, shard.used))?;
        self.move_anywhere(*largest, MoveReason::Evacuation)
    }

    /// Moves a shard from a device above the mean utilization to one below. Both end up strictly between their previous
    /// utilizations, so rebalancing terminates.
    fn level(&self, shards: &[Candidate]) -> Option<PlannedMove> {
        let reason = self.leveling_reason()?;
        let mean = self.mean();
        let devices = self.by_utilization();
        for &(from, source, high) in devices.iter().rev().take_while(|(.., high)| *high > mean) {
            for &(to, destination, low) in devices.iter().take_while(|(.., low)| *low < mean) {
                let room = destination.headroom().max().expect("a device has at least one lane");
                let source_used = source.used();
                let destination_used = destination.used();
                let filled = |shard: &Candidate| utilization(destination, destination_used + shard.used);
                let helpful = shards.iter().filter(|shard| {
                    shard.lane.device == from
                        && shard.used > 0
                        && shard.quota <= room
                        && filled(shard) < high
                        && utilization(source, source_used.saturating_sub(shard.used)) > low
                });
                let rank =
                    |shard: &&Candidate| (shard.used, source.lanes[shard.lane.index.as_usize()].used.extents);
                let may_overshoot =
                    reason == MoveReason::Capacity || (high - mean).max(mean - low) > DEVIATION_MAX;
                let mut shard = helpful.clone().filter(|shard| filled(shard) <= mean).max_by_key(rank);
                if shard.is_none() && may_overshoot {
                    shard = helpful.min_by_key(|shard| shard.used);
                }
                if let Some(&shard) = shard {
                    return Some(PlannedMove { shard, to: self.lane_for(to, &shard)?, reason });
                }
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::{SegmentIndex, VolumeId};
    use ashlar_store::ShardId;
    use ashlar_store::{SegmentId, ShardIndex};

    use uuid::Uuid;

    use super::*;
    use crate::space::LaneSpace;

    #[derive(Default)]
    struct Pool {
        sizes_gib: Vec<u64>,
        shards: Vec<Candidate>,
    }

    impl Pool {
        /// Spreads segments of `extents` in total over the first `devices` devices, whether or not they fit.
        fn provision(&mut self, extents: u64, devices: u64, written: impl Fn(u64) -> u64) {
            for number in 0..extents.div_ceil(8192) * 32 {
                let quota = (extents - number / 32 * 8192).min(8192).saturating_sub(number % 32).div_ceil(32);
                let id = ShardId {
                    segment: SegmentId { volume: VolumeId(Uuid::nil()), index: SegmentIndex::FIRST },
                    index: ShardIndex(self.shards.len() as u32),
                };
                let lane = LaneId::new(
                    DeviceId(Uuid::from_u64_pair(0, number % devices)),
                    (number / devices % 4) as u32,
                );
                self.shards.push(Candidate { id, lane, used: written(quota), quota });
            }
        }

        fn devices(&self) -> BTreeMap<DeviceId, DeviceSpace> {
            let device = |(number, gib): (u128, &u64)| {
                let id = DeviceId(Uuid::from_u128(number));
                let mut lanes = vec![LaneSpace::default(); 4];
                for shard in self.shards.iter().filter(|shard| shard.lane.device == id) {
                    let lane = &mut lanes[shard.lane.index.as_usize()];
                    lane.quota += shard.quota;
                    lane.used.extents += shard.used;
                    lane.used.slabs = lane.used.extents.div_ceil(*gib);
                }
                (id, DeviceSpace { slabs: 253, slab_extents: *gib, log_extents: 0, logs_yield: true, lanes })
            };
            (0..).zip(&self.sizes_gib).map(device).collect()
        }

        fn capacity(&self, skip: usize) -> u64 {
            pool_capacity(&Vec::from_iter(self.devices().values().skip(skip).map(DeviceSpace::writable)))
        }

        /// Applies plans until there are none. Returns the extents moved.
        fn settle(&mut self, evacuating: &[DeviceId], rebalancing: Rebalancing) -> u64 {
            let evacuating = evacuating.iter().copied().collect();
            let mut moved = 0;
            for _ in 0..20 {
                let moves = Planner::new(self.devices(), &evacuating, rebalancing).plan(self.shards.clone());
                if moves.is_empty() {
                    return moved;
                }
                for next in moves {
                    self.shards[next.shard.id.index.position()].lane = next.to;
                    moved += next.shard.used;
                }
            }
            panic!("moves on {:?} do not end", self.sizes_gib);
        }
    }

    #[test]
    fn fully_provisioned_pool_fits_any_mix_of_devices() {
        let sizes = [1, 2, 7, 40];
        let first = [DeviceId(Uuid::nil())];
        for (mix, evacuating) in (0..64).flat_map(|mix| [(mix, &first[..0]), (mix, &first[..])]) {
            let mut pool =
                Pool { sizes_gib: [1, 4, 16].map(|digit| sizes[mix / digit % 4]).into(), ..Pool::default() };
            pool.provision(100, 1, |quota| quota);
            pool.provision(pool.capacity(evacuating.len()) - 100, 1, |quota| quota.min(1));
            pool.settle(evacuating, Rebalancing::Paused);
            assert!(!pool.devices().values().any(DeviceSpace::is_oversubscribed), "{:?}", pool.devices());
            assert!(
                pool.shards.iter().all(|shard| !evacuating.contains(&shard.lane.device)),
                "{:?}",
                pool.sizes_gib
            );
        }
    }

    #[test]
    fn rebalancing_ends_within_10_points_and_moves_at_most_a_fifth_more_than_necessary() {
        for (old, size, new) in
            [(1, 1, &[4][..]), (1, 4, &[1]), (4, 2, &[2]), (8, 16, &[16]), (2, 40, &[7, 100])]
        {
            for percent in [20, 50, 80] {
                let mut pool = Pool { sizes_gib: [&vec![size; old][..], new].concat(), ..Pool::default() };
                pool.provision(old as u64 * size * 253 * percent / 100, old as u64, |quota| quota);
                let before = Planner::new(pool.devices(), &BTreeSet::new(), Rebalancing::Idle);
                let minimum: u64 = before.devices.keys().map(|id| before.excess(*id)).sum();
                assert_eq!(pool.settle(&[], Rebalancing::Paused), 0);
                let moved = pool.settle(&[], Rebalancing::Idle);
                let case = format!("{:?} at {percent}%: moved {moved} of {minimum}", pool.sizes_gib);
                assert!(moved * 5 <= minimum * 6, "{case}");
                for device in pool.devices().values() {
                    assert!(
                        (utilization(device, device.used()) - before.mean()).abs() <= 0.1,
                        "{case}: {device:?}"
                    );
                }
            }
        }
    }

    #[test]
    fn small_volume_spreads_to_new_devices_of_a_nearly_empty_pool() {
        let mut pool = Pool { sizes_gib: vec![7000; 4], ..Pool::default() };
        pool.provision(1024, 1, |quota| quota);
        pool.settle(&[], Rebalancing::Idle);
        assert_eq!(Vec::from_iter(pool.devices().values().map(DeviceSpace::used)), [256; 4]);
    }

    #[test]
    fn moves_leave_unused_lanes_empty() {
        let mut pool = Pool { sizes_gib: vec![7000; 2], ..Pool::default() };
        pool.provision(1024, 1, |quota| quota);
        for shard in &mut pool.shards {
            shard.lane.index.0 %= 2;
        }
        pool.settle(&[], Rebalancing::Idle);
        for device in pool.devices().values() {
            assert_eq!(Vec::from_iter(device.lanes.iter().map(|lane| lane.quota)), [256, 256, 0, 0]);
        }
    }

    #[test]
    fn overcommitted_pool_relieves_a_full_device_even_during_a_pause() {
        for (devices, expects_moves) in [(1, true), (2, false)] {
            let mut pool = Pool { sizes_gib: vec![1, 1], ..Pool::default() };
            pool.provision(4096, devices, |_| 4 * devices);
            pool.provision(120 * devices, devices, |quota| quota);
            assert_eq!(pool.settle(&[], Rebalancing::Paused) > 0, expects_moves);
        }
    }
}
