//! Decides which reads may fail, from the injected faults and the committed in-sync sets. It never consults what the
//! product reports as lost. It only ever permits an *error*: a read that succeeds is checked by the model as usual.
//!
//! A *version* is one value of one block. For each version, the oracle tracks the state of each replica's copy:
//!
//! | state | cause |
//! |---|---|
//! | absent | The replica was out of sync during a write to the block, or is new. Flattens and reverts write all. |
//! | intact | It was in sync during the write, or joined later while the block was recoverable. |
//! | corrupt | A media fault hit the copy itself. Its checksum survives. |
//! | marked | A resync found no source for it, and may have replaced its checksum with a mark. |
//! | unverifiable | Faults hit both copies of metadata of its extent, shard or lane (see `inventory`). |
//!
//! Each replica counts with its worst state among the values that the block may have. The block is *recoverable* if
//! one in-sync replica is intact. A crash or power cut changes no state, because each replica recovers by itself
//! (PROTOCOL S2), so it never explains a failed read alone. Where a block was damaged or a drive malfunctions, a read
//! may fail only if one of its blocks is not recoverable at some time during it, not counting the replicas whose drives
//! are disrupted or reported missing during the read.
//!
//! While a block is not recoverable, a resync has no source for it, so absent and corrupt copies become marked. Intact
//! copies on returning replicas keep their state, and must heal the block when they join. The exceptions are a source
//! that is unverifiable and sources that are all marked, because without a checksum nothing need prove that the
//! returning copy is current. A clone's copy of an inherited version is no better than its ancestor's in the same pool.
//!
//! While an acceptance is pending, the versions in its ranges may change, but only those of which no replica has an
//! intact copy, except on hardware that was declared lost. The model thus notices if it destroys one (PROTOCOL R38).
//!
//! A damaged copy stays damaged until the block is overwritten. The product usually repairs it sooner, but promises
//! that only for a scrub, and before it gives up another copy (see `removal_checker`). The end of each run
//! therefore scrubs, and then demands that every replica has every block.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use CopyState::{Corrupt, Intact, Marked, Unverifiable};
use ashlar_control::ids::{self, DeviceId, PoolId, ReplicaId, VolumeId};
use ashlar_control::replicas::RemovedPart;
use ashlar_control::snapshots::CopyStage;
use ashlar_control::state::{EXTENT_BYTES, State};
use ashlar_control::volumes::{Segment, Volume};
use ashlar_io::SegmentIndex;
use ashlar_sim::model::Model;
use ashlar_sim::value::Value;
use ashlar_store::{EXTENT_BLOCKS, ExtentId, ExtentIndex, SegmentId, ShardId};

use crate::drive::Drive;
use crate::history::History;
use crate::inventory::Scope;
use crate::keys::Keys;

const EXTENT: u64 = EXTENT_BLOCKS as u64;

pub(crate) type Histories = BTreeMap<VolumeId, History>;

/// The state of one replica's copy of a version, from best to worst. An absent copy has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum CopyState {
    Intact,
    Corrupt,
    Marked,
    Unverifiable,
}

type Copies = BTreeMap<ReplicaId, CopyState>;

/// The replicas of a segment.
#[derive(Default)]
struct Members {
    /// Includes removed replicas, which a restore of the control plane can bring back.
    pools: BTreeMap<ReplicaId, PoolId>,
    in_sync: BTreeSet<ReplicaId>,
    out_of_sync: BTreeSet<ReplicaId>,
    blank: BTreeSet<ReplicaId>,
    /// The out-of-sync replicas whose node or drives the operator has declared lost.
    given_up: BTreeSet<ReplicaId>,
    parent: Option<VolumeId>,
}

impl Members {
    fn in_pool(&self, pool: PoolId) -> impl Iterator<Item = ReplicaId> {
        self.pools.iter().filter(move |(_, other)| **other == pool).map(|(id, _)| *id)
    }
}

/// The versions of one volume record.
struct Versions {
    id: VolumeId,
    segment_extents: u64,
    shards: u32,
    extents: u64,
    is_plain: bool,
    is_populating: bool,
    /// The operator's deletion is committed, so nodes free their replicas, possibly before the primary knows of it.
    is_deleted: bool,
    segments: Vec<Members>,
    copies: BTreeMap<(u64, Value), Copies>,
    /// The blocks that have had a copy which was not intact.
    marked: BTreeSet<u64>,
    /// Number of times that a copy was damaged, and its value at the last damage of each block.
    damage_count: u64,
    last_damaged: BTreeMap<u64, u64>,
    /// The blocks of the pending acceptance.
    accepting: Vec<Range<u64>>,
    /// The versions whose loss the operator has accepted. They may read as anything.
    accepted: BTreeSet<(u64, Value)>,
    /// When each block was last seen to be unrecoverable.
    last_lost: BTreeMap<u64, u64>,
    /// The values that each block may have had at that time. If the replicas differed, each can be intact on some
    /// replica that never had it, so only all of them together show the loss.
    lost_values: BTreeMap<u64, Vec<Value>>,
}

fn all_values(block: u64) -> std::ops::RangeInclusive<(u64, Value)> {
    (block, Value::Zero)..=(block, Value::Write(u64::MAX))
}

impl Versions {
    fn segment_of(&self, block: u64) -> usize {
        (block / EXTENT / self.segment_extents) as usize
    }

    fn members(&self, block: u64) -> &Members {
        &self.segments[self.segment_of(block)]
    }

    fn values(&self, block: u64) -> Vec<Value> {
        self.copies.range(all_values(block)).map(|((_, value), _)| *value).collect()
    }

    /// Returns the worst state of a replica's copies of `values`.
    fn state(&self, block: u64, values: &[Value], replica: ReplicaId) -> CopyState {
        let states = values.iter().filter_map(|value| self.copies.get(&(block, *value))?.get(&replica));
        states.copied().max().unwrap_or(Intact)
    }

    fn is_recoverable(&self, block: u64, values: &[Value], is_usable: impl Fn(PoolId) -> bool) -> bool {
        let members = self.members(block);
        let mut usable = members.in_sync.iter().filter(|id| is_usable(members.pools[id]));
        usable.any(|id| self.state(block, values, *id) == Intact)
    }

    /// Worsens the state of the copies in `pool`.
    fn mark(&mut self, block: u64, value: Value, pool: PoolId, state: CopyState) {
        let Some(members) = self.segments.get(self.segment_of(block)) else { return };
        let Some(copies) = self.copies.get_mut(&(block, value)) else { return };
        for id in members.in_pool(pool) {
            let worst = copies.entry(id).or_insert(state);
            *worst = state.max(*worst);
            self.marked.insert(block);
            self.damage_count += 1;
            self.last_damaged.insert(block, self.damage_count);
        }
    }

    /// Makes the undamaged copies of `values` absent on the replicas that are out of sync.
    fn outdate(&mut self, block: u64, values: &[Value]) {
        let members = &self.segments[self.segment_of(block)];
        for value in values {
            let Some(copies) = self.copies.get_mut(&(block, *value)) else { continue };
            copies.retain(|id, state| *state != Intact || members.in_sync.contains(id));
        }
    }

    fn add(&mut self, block: u64, value: Value) {
        let intact = self.members(block).in_sync.iter().map(|id| (*id, Intact)).collect();
        self.copies.entry((block, value)).or_insert(intact);
    }

    /// Applies a committed configuration of a segment. Returns whether its replicas have changed.
    fn observe(&mut self, index: usize, segment: &Segment, model: &Model) -> bool {
        let mut in_sync = BTreeSet::new();
        let mut out_of_sync = BTreeSet::new();
        let mut blank = BTreeSet::new();
        for (&id, replica) in &segment.replicas {
            if replica.in_sync.is_some() {
                in_sync.insert(id);
            } else {
                out_of_sync.insert(id);
                if replica.is_blank {
                    blank.insert(id);
                }
            }
        }
        let old = &mut self.segments[index];
        old.parent = segment.history.ancestors.first().map(|ancestor| ancestor.volume);
        if in_sync == old.in_sync && out_of_sync == old.out_of_sync && blank == old.blank {
            return false;
        }
        let joined = &in_sync - &old.in_sync;
        let left = &old.in_sync - &in_sync;
        let wiped = &blank - &old.blank;
        let segment_blocks = self.segment_extents * EXTENT;
        let first = index as u64 * segment_blocks;
        let end = first + segment_blocks;
        for ((block, _), copies) in self.copies.range_mut((first, Value::Zero)..(end, Value::Zero)) {
            // A replica that leaves during a write may have either value.
            copies.retain(|id, state| match *state {
                Intact if left.contains(id) && !model.is_settled(*block) => false,
                Intact => !wiped.contains(id),
                Corrupt | Marked | Unverifiable => true,
            });
            for id in &joined {
                copies.entry(*id).or_insert(Intact);
            }
        }
        let members = &mut self.segments[index];
        members.pools.extend(segment.replicas.iter().map(|(id, replica)| (*id, replica.pool)));
        members.in_sync = in_sync;
        members.out_of_sync = out_of_sync;
        members.blank = blank;
        true
    }

    /// Passes the damage of unrecoverable blocks on to the replicas that may be resyncing.
    fn spread(&mut self, model: &Model, now: u64) {
        for block in self.marked.clone() {
            if !self.is_recoverable(block, &model.possible(block), |_| true) {
                self.last_lost.insert(block, now);
                self.lost_values.insert(block, model.possible(block));
            }
            let older = if self.is_plain { Vec::new() } else { self.values(block) };
            let durable = model.possible_after_power_loss(block);
            for &value in older.iter().chain(&durable) {
                self.spread_to_out_of_sync(block, &[value]);
            }
            for values in self.lost_in_snapshot(block, model).into_iter().chain([model.possible(block)]) {
                self.spread_to_out_of_sync(block, &values);
            }
        }
        self.accept(model);
    }

    /// Returns the values of a lost block that has been overwritten since, if a snapshot can have kept the loss.
    fn lost_in_snapshot(&self, block: u64, model: &Model) -> Option<Vec<Value>> {
        let values = self.lost_values.get(&block)?;
        let is_overwritten = model.possible(block).iter().all(|value| !values.contains(value));
        (is_overwritten && !self.is_plain).then(|| values.clone())
    }

    /// Lets the pending acceptance change the versions that have no intact copy.
    fn accept(&mut self, model: &Model) {
        let blocks = self.accepting.iter().flat_map(|blocks| self.marked.range(blocks.clone()));
        for block in Vec::from_iter(blocks.copied()) {
            let each = self.values(block).into_iter().map(|value| vec![value]);
            for values in each.chain(self.lost_in_snapshot(block, model)).chain([model.possible(block)]) {
                if !self.is_recoverable(block, &values, |_| true) && !self.may_be_repaired(block, &values) {
                    self.accepted.extend(values.into_iter().map(|value| (block, value)));
                }
            }
        }
    }

    /// Returns whether an out-of-sync replica that may return has intact copies of `values`.
    fn may_be_repaired(&self, block: u64, values: &[Value]) -> bool {
        let members = self.members(block);
        let is_intact = |id, value: &Value| {
            self.copies.get(&(block, *value)).and_then(|copies| copies.get(id)) == Some(&Intact)
        };
        members
            .out_of_sync
            .difference(&members.given_up)
            .any(|id| values.iter().all(|value| is_intact(id, value)))
    }

    /// Records the pending acceptance and the replicas that it need not wait for. Returns whether there is one.
    fn observe_acceptance(&mut self, state: &State, volume: &Volume) -> bool {
        let ranges = volume.integrity.acceptance.iter().flat_map(|acceptance| &acceptance.ranges);
        self.accepting = ranges.map(|range| range.start..range.end).collect();
        if self.accepting.is_empty() {
            return false;
        }
        let is_lost = |pool| {
            let mut devices = state.devices.values().filter(|device| device.pool == pool);
            state.node_of(pool).is_none_or(|node| state.nodes[&node].is_lost)
                || devices.all(|device| device.is_lost)
        };
        for members in &mut self.segments {
            members.given_up =
                members.out_of_sync.iter().copied().filter(|id| is_lost(members.pools[id])).collect();
        }
        true
    }

    /// Worsens the out-of-sync replicas' copies of `values`, if a resync has no source for them.
    fn spread_to_out_of_sync(&mut self, block: u64, values: &[Value]) {
        if self.is_recoverable(block, values, |_| true) {
            return;
        }
        let members = &self.segments[self.segment_of(block)];
        let sources = members.in_sync.iter().map(|id| self.state(block, values, *id));
        let best = sources.clone().min();
        let worst = sources.max();
        for value in values {
            let Some(copies) = self.copies.get_mut(&(block, *value)) else { continue };
            for id in &members.out_of_sync {
                let state = copies.entry(*id).or_insert(Marked);
                if worst == Some(Unverifiable) {
                    *state = Unverifiable;
                } else if *state == Corrupt || best >= Some(Marked) {
                    *state = Marked.max(*state);
                }
            }
        }
    }

    /// Adds the values that the model allows for a block.
    fn add_possible(&mut self, block: u64, model: &Model) {
        for value in model.possible(block) {
            self.add(block, value);
        }
    }

    /// Gives a block of a new extent the unverifiable copies of an earlier extent of its shard, because the lost
    /// metadata may have described any extent of the shard, even one beyond the volume's end.
    fn inherit_lost_metadata(&mut self, block: u64, extent: u64, used_blocks: u64) {
        let shard_of = |block| {
            let (_, shard) = self.locate(block);
            shard
        };
        let mut siblings = (0..extent).map(|other| other * EXTENT + used_blocks - 1);
        let Some(sibling) = siblings.find(|at| shard_of(*at) == shard_of(block)) else { return };
        let Some(copies) = self.copies.get(&(sibling, Value::Zero)).cloned() else { return };
        for (replica, state) in copies {
            if state == Unverifiable {
                let pool = self.members(block).pools[&replica];
                self.mark(block, Value::Zero, pool, Unverifiable);
            }
        }
    }

    /// Returns the extent and the shard that hold a block.
    fn locate(&self, block: u64) -> (ExtentId, ShardId) {
        let segment = SegmentId { volume: self.id, index: SegmentIndex(self.segment_of(block) as u32) };
        let index = ExtentIndex((block / EXTENT % self.segment_extents) as u32);
        (ExtentId { segment, index }, ShardId { segment, index: index.shard(self.shards) })
    }
}

/// What the oracle has seen of a drive.
#[derive(Default)]
struct DriveLog {
    drive: Option<Rc<Drive>>,
    pool: Option<PoolId>,
    disruptions: u64,
    malfunctions: u64,
    opens: u64,
    /// Whether its node has reported it missing. A drive that has recovered is of no use until it is attached again.
    is_missing: bool,
    /// Damaged metadata that the store reads when it next opens the drive. Until then, it endangers new writes too.
    latent: Vec<(u64, Scope)>,
}

/// A read in flight.
pub(crate) struct ReadTicket {
    started: u64,
    was_recoverable: bool,
}

#[derive(Default)]
pub(crate) struct Oracle {
    /// Number of blocks at the start of each extent that hosts access.
    used_blocks: u64,
    clock: u64,
    volumes: BTreeMap<VolumeId, Versions>,
    drives: BTreeMap<DeviceId, DriveLog>,
    /// When a drive of each pool was last disrupted.
    disrupted: BTreeMap<PoolId, u64>,
    /// Like `disrupted`, but without crashes and power cuts.
    malfunctioned: BTreeMap<PoolId, u64>,
    /// The blocks to which each value was written.
    written: BTreeMap<Value, Range<u64>>,
}

impl Oracle {
    pub(crate) fn new(used_blocks: u64) -> Self {
        Self { used_blocks, ..Self::default() }
    }

    /// Accounts for what has happened to the drives since the last call.
    pub(crate) fn poll(&mut self, drives: &[Rc<Drive>], histories: &Histories) {
        self.clock += 1;
        for drive in drives {
            let log = self.drives.entry(drive.id).or_default();
            let device = &drive.device;
            log.drive.get_or_insert_with(|| Rc::clone(drive));
            let is_disrupted = log.disruptions != device.disruptions();
            let has_malfunctioned = log.malfunctions != device.malfunctions();
            let is_reopened = log.opens != device.opens();
            log.disruptions = device.disruptions();
            log.malfunctions = device.malfunctions();
            log.opens = device.opens();
            let Some(pool) = log.pool else { continue };
            let is_missing = log.is_missing;
            let discovered = if is_reopened { std::mem::take(&mut log.latent) } else { Vec::new() };
            for (address, scope) in discovered {
                if drive.inventory.borrow().is_damaged(address) {
                    self.lose_metadata(drive, &scope, histories);
                }
            }
            if is_disrupted || is_missing || !device.is_healthy() {
                self.disrupted.insert(pool, self.clock);
            }
            if has_malfunctioned || is_missing || !device.is_healthy() {
                self.malfunctioned.insert(pool, self.clock);
            }
            // A block may now have an older value again, whose copies were damaged.
            if is_disrupted {
                self.spread(histories);
            }
        }
    }

    /// Returns whether the operator has accepted the loss of one of the `values` of a block.
    pub(crate) fn is_accepted(
        &self,
        volume: VolumeId,
        block: u64,
        values: impl FnOnce() -> Vec<Value>,
    ) -> bool {
        let Some(versions) = self.volumes.get(&volume) else { return false };
        versions.accepted.range(all_values(block)).next().is_some()
            && values().into_iter().any(|value| versions.accepted.contains(&(block, value)))
    }

    /// Returns a number that grows with each damage to a copy of a volume's blocks.
    pub(crate) fn damage_count(&self, volume: VolumeId) -> u64 {
        self.volumes.get(&volume).map_or(0, |versions| versions.damage_count)
    }

    /// Records that the cluster has destroyed `part` of a replica. What that had intact must now be intact on the other
    /// in-sync replicas, unless it was damaged after `damage_count` (PROTOCOL R41).
    pub(crate) fn expect_preserved(
        &mut self,
        segment: ids::SegmentId,
        replica: ReplicaId,
        part: &RemovedPart,
        damage_count: u64,
    ) {
        let Some(versions) = self.volumes.get_mut(&segment.volume) else { return };
        let is_covered = |block: &u64| {
            let (_, shard) = versions.locate(*block);
            shard.segment.index.0 == segment.index
                && versions.last_damaged[block] <= damage_count
                && !matches!(part, RemovedPart::Shards(shards) if !shards.contains(&shard.index.0))
        };
        for block in Vec::from_iter(versions.marked.iter().copied().filter(is_covered)) {
            let remaining = &versions.segments[segment.index as usize].in_sync;
            for (_, copies) in versions.copies.range_mut(all_values(block)) {
                if copies.get(&replica) == Some(&Intact) {
                    copies.extend(remaining.iter().map(|id| (*id, Intact)));
                }
            }
        }
    }

    /// Records a committed cluster state.
    pub(crate) fn observe(&mut self, state: &State, histories: &Histories) {
        for (id, device) in &state.devices {
            let log = self.drives.entry(*id).or_default();
            log.pool = Some(device.pool);
            log.is_missing = device.is_missing;
        }
        for (id, versions) in &mut self.volumes {
            versions.is_deleted = histories[id].may_be_deleted && !state.volumes.contains_key(id);
        }
        let mut has_changed = false;
        for (id, volume) in &state.volumes {
            has_changed |= self.observe_volume(*id, volume, &histories[id].model);
            if let Some(versions) = self.volumes.get_mut(id) {
                has_changed |= versions.observe_acceptance(state, volume);
            }
        }
        if has_changed {
            self.spread(histories);
        }
    }

    fn observe_volume(&mut self, id: VolumeId, volume: &Volume, model: &Model) -> bool {
        let versions = self.volumes.entry(id).or_insert_with(|| Versions {
            id,
            segment_extents: volume.segment_bytes / EXTENT_BYTES,
            shards: volume.shards,
            extents: 0,
            is_plain: true,
            is_populating: false,
            is_deleted: false,
            segments: Vec::new(),
            copies: BTreeMap::new(),
            marked: BTreeSet::new(),
            damage_count: 0,
            last_damaged: BTreeMap::new(),
            accepting: Vec::new(),
            accepted: BTreeSet::new(),
            last_lost: BTreeMap::new(),
            lost_values: BTreeMap::new(),
        });
        versions.is_plain &= volume.is_plain();
        versions.segments.resize_with(volume.segments.len().max(versions.segments.len()), Members::default);
        let mut has_changed = false;
        for (index, segment) in volume.segments.iter().enumerate() {
            has_changed |= versions.observe(index, segment, model);
        }
        let stages = [volume.flatten_stage(), volume.contents.revert().map(|revert| revert.stage)];
        if stages.contains(&Some(CopyStage::Copying)) {
            for (block, value) in Vec::from_iter(versions.copies.keys().copied()) {
                versions.outdate(block, &[value]);
            }
            has_changed = true;
        }
        for extent in versions.extents..volume.bytes / EXTENT_BYTES {
            let first = extent * EXTENT;
            for block in first..first + self.used_blocks {
                versions.add_possible(block, model);
                versions.inherit_lost_metadata(block, extent, self.used_blocks);
            }
            versions.extents = extent + 1;
            has_changed = true;
        }
        // A restore or an import changes the model without a host's write, at the latest in the state that ends it.
        if std::mem::replace(&mut versions.is_populating, volume.contents.awaits_population()) {
            for first in (0..versions.extents).map(|extent| extent * EXTENT) {
                for block in first..first + self.used_blocks {
                    versions.add_possible(block, model);
                }
            }
        }
        has_changed
    }

    /// Passes damage on from ancestors to clones, and from in-sync replicas to the others.
    fn spread(&mut self, histories: &Histories) {
        let depth = |id: VolumeId| {
            let parent =
                |id: &VolumeId| self.volumes.get(id)?.segments.iter().find_map(|members| members.parent);
            std::iter::successors(Some(id), parent).count()
        };
        let mut order = Vec::from_iter(self.volumes.keys().copied());
        order.sort_by_key(|id| depth(*id));
        for id in order {
            let mut versions = self.volumes.remove(&id).expect("the volume is known");
            for index in 0..versions.segments.len() {
                let ancestor = |id: &VolumeId| self.volumes.get(id)?.segments.get(index)?.parent;
                for parent in std::iter::successors(versions.segments[index].parent, ancestor) {
                    if let Some(parent) = self.volumes.get(&parent) {
                        inherit(&mut versions, index, parent);
                    }
                }
            }
            let model = &histories[&id].model;
            versions.spread(model, self.clock);
            self.volumes.insert(id, versions);
        }
    }

    /// Records the start of a write, after the model has.
    pub(crate) fn start_write(&mut self, volume: VolumeId, blocks: Range<u64>, value: Value, model: &Model) {
        let Some(versions) = self.volumes.get_mut(&volume) else { return };
        for block in blocks.clone() {
            versions.add(block, value);
            versions.outdate(block, &model.possible_after_power_loss(block));
        }
        self.written.insert(value, blocks);
    }

    /// Returns whether all `blocks` can be read without the drives that were disrupted after time `since`.
    fn is_readable(&self, volume: VolumeId, mut blocks: Range<u64>, model: &Model, since: u64) -> bool {
        let is_usable = |pool| self.disrupted.get(&pool).is_none_or(|time| *time <= since);
        let Some(versions) = self.volumes.get(&volume) else { return true };
        blocks.all(|block| versions.is_recoverable(block, &model.possible(block), is_usable))
    }

    /// Returns whether one of `blocks` was ever damaged, or a drive that may hold it has malfunctioned after `since`.
    fn has_media_fault(&self, volume: VolumeId, mut blocks: Range<u64>, since: u64) -> bool {
        let Some(versions) = self.volumes.get(&volume) else { return false };
        let has_malfunctioned = |pool| self.malfunctioned.get(pool).is_some_and(|time| *time > since);
        blocks.any(|block| {
            versions.marked.contains(&block) || versions.members(block).pools.values().any(has_malfunctioned)
        })
    }

    pub(crate) fn start_read(&self, volume: VolumeId, blocks: Range<u64>, model: &Model) -> ReadTicket {
        ReadTicket {
            started: self.clock,
            was_recoverable: self.is_readable(volume, blocks, model, self.clock),
        }
    }

    /// Checks a read that has failed with a media error.
    pub(crate) fn check_failed_read(
        &self,
        ticket: &ReadTicket,
        volume: VolumeId,
        blocks: Range<u64>,
        model: &Model,
    ) -> Result<(), String> {
        if !self.has_media_fault(volume, blocks.clone(), ticket.started) {
            return Err(format!("failed to read the undamaged blocks {blocks:?} (D1, S2)"));
        }
        if !ticket.was_recoverable || !self.is_readable(volume, blocks.clone(), model, ticket.started) {
            return Ok(());
        }
        let versions = &self.volumes[&volume];
        if versions.last_lost.range(blocks.clone()).any(|(_, time)| *time >= ticket.started) {
            return Ok(());
        }
        if versions.is_deleted && versions.marked.range(blocks.clone()).next().is_some() {
            return Ok(());
        }
        let marked = versions.marked.range(blocks.clone()).flat_map(|block| {
            model
                .possible(*block)
                .into_iter()
                .map(|value| (*block, value, versions.copies.get(&(*block, value))))
        });
        Err(format!("failed to read the recoverable blocks {blocks:?} (D1): {:?}", Vec::from_iter(marked)))
    }

    /// Returns the unflushed blocks of a segment whose copies are damaged on all of `replicas`.
    pub(crate) fn damaged_unflushed_blocks(
        &self,
        volume: VolumeId,
        segment: usize,
        replicas: &[ReplicaId],
        model: &Model,
    ) -> Vec<u64> {
        let Some(versions) = self.volumes.get(&volume) else { return Vec::new() };
        let is_affected = |block: &u64| {
            versions.segment_of(*block) == segment
                && !model.is_settled(*block)
                && replicas.iter().all(|id| versions.state(*block, &model.possible(*block), *id) != Intact)
        };
        versions.marked.iter().copied().filter(is_affected).collect()
    }

    /// Returns the version that a stored block holds.
    pub(crate) fn identify(&self, bytes: &[u8], keys: &Keys) -> Option<(u64, Value)> {
        let Some(value) = Value::named_in(bytes) else {
            if !keys.are_used() {
                return None;
            }
            // Ciphertext depends on its address.
            let blocks = BTreeSet::from_iter(self.written.values().flat_map(|blocks| blocks.clone()));
            return blocks.into_iter().find_map(|block| {
                let value = keys.decode_any(block, bytes)?;
                self.written.contains_key(&value).then_some((block, value))
            });
        };
        let mut blocks = self.written.get(&value)?.clone();
        Some((blocks.find(|block| Value::decode(*block, bytes).is_some())?, value))
    }

    /// Records that a copy of a version was destroyed.
    pub(crate) fn corrupt(&mut self, drive: &Drive, block: u64, value: Value, histories: &Histories) {
        let Some(pool) = self.pool_of(drive) else { return };
        for versions in self.volumes.values_mut() {
            versions.mark(block, value, pool, Corrupt);
        }
        self.spread(histories);
    }

    /// Records that the metadata block at `address` was destroyed.
    pub(crate) fn corrupt_metadata(&mut self, drive: &Drive, address: u64, histories: &Histories) {
        let Some(scope) = drive.inventory.borrow().scope(&drive.device, address) else { return };
        self.lose_metadata(drive, &scope, histories);
        // The checksums of later writes to an extent replace the lost ones.
        if !matches!(scope, Scope::Extent(_)) {
            self.drives.entry(drive.id).or_default().latent.push((address, scope));
        }
    }

    pub(crate) fn lose_metadata(&mut self, drive: &Drive, scope: &Scope, histories: &Histories) {
        let Some(pool) = self.pool_of(drive) else { return };
        let inventory = drive.inventory.borrow();
        let drives = self.drives.values().filter(|log| log.pool == Some(pool));
        let drives = Vec::from_iter(drives.filter_map(|log| log.drive.as_ref()));
        let is_stored = |shard: ShardId| {
            let has_shard = |drive: &Drive, lane| drive.inventory.borrow().has_shard(lane, shard);
            drives.iter().any(|drive| (0..drive.layout.lanes()).any(|lane| has_shard(drive, lane)))
        };
        for versions in self.volumes.values_mut() {
            let written = versions.copies.keys().filter(|(_, value)| *value != Value::Zero);
            let written = BTreeSet::from_iter(written.map(|(block, _)| versions.segment_of(*block)));
            let is_in_scope = |(block, _): &(u64, Value)| match (scope, versions.locate(*block)) {
                (Scope::Extent(lost), (extent, _)) => extent == *lost,
                (Scope::Shard(lost), (_, shard)) => shard == *lost,
                (Scope::Lane(lane), (_, shard)) => {
                    // An unwritten segment has no shards, nor does one whose first write has yet to create them.
                    // Nothing tells that apart from their loss with the lane.
                    let members = versions.members(*block);
                    inventory.has_shard(*lane, shard)
                        || !written.contains(&versions.segment_of(*block))
                        || (members.in_pool(pool).any(|id| members.in_sync.contains(&id))
                            && !is_stored(shard))
                }
            };
            for (block, value) in Vec::from_iter(versions.copies.keys().copied().filter(is_in_scope)) {
                versions.mark(block, value, pool, Unverifiable);
            }
        }
        self.spread(histories);
    }

    pub(crate) fn pool_of(&self, drive: &Drive) -> Option<PoolId> {
        self.drives.get(&drive.id)?.pool
    }

    /// Returns whether everything in the pool of `drive` has an undamaged copy on an in-sync replica in another pool.
    pub(crate) fn is_redundant(&self, drive: &Drive, state: &State, histories: &Histories) -> bool {
        let Some(pool) = self.pool_of(drive) else { return false };
        let is_covered = |id: &VolumeId| {
            let versions = &self.volumes[id];
            let model = &histories[id].model;
            let blocks = (0..versions.extents).map(|extent| extent * EXTENT).chain(versions.marked.clone());
            blocks.into_iter().all(|block| {
                let members = versions.members(block);
                let values = if versions.is_plain {
                    model.possible_after_power_loss(block)
                } else {
                    versions.values(block)
                };
                let mut others = members.in_sync.iter().filter(|id| members.pools[id] != pool);
                others.any(|id| versions.state(block, &values, *id) == Intact)
            })
        };
        self.drives.iter().all(|(id, log)| *id == drive.id || log.latent.is_empty())
            && state.volumes.keys().all(is_covered)
    }

    /// Records that a volume falls back to a stale replica. That may hold any earlier value, or a partial resync.
    pub(crate) fn abandon_latest_data(&mut self, volume: VolumeId, model: &mut Model) {
        let Some(versions) = self.volumes.get_mut(&volume) else { return };
        for (block, value) in Vec::from_iter(versions.copies.keys().copied()) {
            let write = model.write([(block, value)]);
            model.mark_in_doubt(write);
            let members = versions.members(block);
            for pool in Vec::from_iter(members.out_of_sync.iter().map(|id| members.pools[id])) {
                versions.mark(block, value, pool, Unverifiable);
            }
        }
    }
}

/// Gives a segment of a clone the damage that the same versions have in an ancestor.
fn inherit(clone: &mut Versions, segment: usize, ancestor: &Versions) {
    for &block in ancestor.marked.iter().filter(|block| ancestor.segment_of(**block) == segment) {
        for (&(_, value), copies) in ancestor.copies.range(all_values(block)) {
            for (id, &state) in copies {
                if state != Intact {
                    clone.mark(block, value, ancestor.members(block).pools[id], state);
                }
            }
            if ancestor.accepted.contains(&(block, value)) {
                clone.accepted.insert((block, value));
            }
        }
    }
}
