//! The consistency model of snapshots (SNAPSHOTS H1, H3, CONTROL C32).
//!
//! A snapshot's *window* lasts while it is pending. Each block may hold what a read at the start of the window could
//! return, or any write that starts within it. The first observation of a block, through a clone or on a drive, fixes
//! its final value. It also bounds the time of the cut, which is the same for a whole group: the cut follows the
//! start of the observed write, and precedes the acknowledgment of any write that replaced it.
//!
//! Time is measured in steps of the simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use ashlar_control::backups::BACKUP_PREFIX;
use ashlar_control::ids::{SnapshotId, VolumeId};
use ashlar_control::snapshots::{CopyStage, SnapshotRef, SnapshotState};
use ashlar_control::state::State;
use ashlar_control::volumes::{Presence, Revert, Volume};
use ashlar_io::BLOCK_BYTES;
use ashlar_sim::Simulation;
use ashlar_sim::model::Model;
use ashlar_sim::value::Value;

/// The end of a write or window that has not ended yet.
const NEVER: u64 = u64::MAX;

struct Write {
    blocks: Range<u64>,
    value: Value,
    time: Range<u64>,
    is_acknowledged: bool,
}

/// One volume's part of a snapshot. It is kept after its deletion, which a restore may undo.
struct Image {
    window: Range<u64>,
    /// The possible values at the start of the window. Blocks that are not listed are zero.
    initial: BTreeMap<u64, Vec<Value>>,
    observed: BTreeMap<u64, Value>,
    may_be_deleted: bool,
    /// The volume, if a policy took the snapshot.
    scheduled_for: Option<VolumeId>,
}

impl Image {
    fn initial(&self, block: u64) -> &[Value] {
        self.initial.get(&block).map_or(&[Value::Zero], Vec::as_slice)
    }

    /// Allows the older values that `head` may have returned to since the window started.
    fn follow_cache_loss(&mut self, head: &Model, writes: &[Write]) {
        let racing = writes.iter().filter(|write| write.time.start >= self.window.start);
        for (block, values) in &mut self.initial {
            for value in head.possible(*block) {
                let is_racing =
                    racing.clone().any(|write| write.value == value && write.blocks.contains(block));
                if !is_racing && !values.contains(&value) {
                    values.push(value);
                }
            }
        }
    }
}

/// A response to a query for changed ranges.
pub(crate) struct Changes {
    /// The older snapshot, or `None` for zeroes.
    pub(crate) from: Option<SnapshotRef>,
    pub(crate) to: SnapshotRef,
    /// In bytes.
    pub(crate) ranges: Vec<Range<u64>>,
}

pub(crate) struct SnapshotModel {
    simulation: Simulation,
    writes: BTreeMap<VolumeId, Vec<Write>>,
    images: BTreeMap<SnapshotRef, Image>,
    origins: BTreeMap<VolumeId, SnapshotRef>,
    flattening: BTreeSet<VolumeId>,
    reverting: BTreeMap<VolumeId, Revert>,
    reverted: BTreeSet<VolumeId>,
    /// The times at which each group may have been cut.
    cuts: BTreeMap<SnapshotId, Range<u64>>,
    /// Checked at the end of the run, when the most is known about the snapshots.
    pub(crate) changes: Vec<Changes>,
}

impl SnapshotModel {
    pub(crate) fn new(simulation: &Simulation) -> Self {
        Self {
            simulation: simulation.clone(),
            writes: Default::default(),
            images: Default::default(),
            origins: Default::default(),
            flattening: Default::default(),
            reverting: Default::default(),
            reverted: Default::default(),
            cuts: Default::default(),
            changes: Default::default(),
        }
    }

    /// Records the start of a write, and returns its index for [`Self::end_write`].
    pub(crate) fn start_write(&mut self, volume: VolumeId, blocks: Range<u64>, value: Value) -> usize {
        let writes = self.writes.entry(volume).or_default();
        writes.push(Write { blocks, value, time: self.simulation.steps()..NEVER, is_acknowledged: false });
        writes.len() - 1
    }

    pub(crate) fn end_write<E>(&mut self, volume: VolumeId, index: usize, result: &Result<(), E>) {
        let write = &mut self.writes.entry(volume).or_default()[index];
        write.time.end = self.simulation.steps();
        write.is_acknowledged = result.is_ok();
    }

    fn writes_to(&self, volume: VolumeId, block: u64) -> impl Iterator<Item = &Write> + Clone {
        self.writes.get(&volume).into_iter().flatten().filter(move |write| write.blocks.contains(&block))
    }

    /// Records a committed volume record. `head` is the model of its head, which this initializes for a new clone.
    pub(crate) fn observe_record(&mut self, id: VolumeId, volume: &Volume, head: &mut Model) {
        let history = &volume.history;
        let now = self.simulation.steps();
        if let Some(origin) = volume.source()
            && self.origins.insert(id, origin).is_none()
        {
            self.simulation.cover(if volume.is_snapshot_copy() { "copies of snapshots" } else { "clones" });
            self.inherit(origin, head, CopyStage::Copied);
        }
        if volume.contents.revert().is_some() {
            self.reverted.insert(id);
        }
        match volume.contents.revert() {
            // A restore has brought back the last stage of a finished revert. Later writes must survive.
            Some(Revert { stage: CopyStage::Copied, .. }) if !self.reverting.contains_key(&id) => {}
            Some(revert) if self.reverting.insert(id, revert) != Some(revert) => {
                self.simulation.cover("stages of reverts");
                let source = SnapshotRef { volume: id, snapshot: history.snapshots[&revert.layer].id };
                self.inherit(source, head, revert.stage);
            }
            Some(_) => {}
            None => {
                self.reverting.remove(&id);
            }
        }
        if volume.is_flattening() {
            self.flattening.insert(id);
        } else if self.flattening.remove(&id) && volume.ancestors().is_empty() {
            self.simulation.cover("flattens");
        }
        if volume.presence == Presence::Purged {
            // The snapshots of its policies expire with it (CONTROL C35).
            for image in self.images.values_mut().filter(|image| image.scheduled_for == Some(id)) {
                image.may_be_deleted = true;
            }
        }
        for snapshot in history.snapshots.values() {
            let image =
                self.images.entry(SnapshotRef { volume: id, snapshot: snapshot.id }).or_insert_with(|| {
                    self.simulation.cover("snapshots started");
                    Image {
                        window: now..NEVER,
                        initial: head
                            .addresses()
                            .into_iter()
                            .map(|block| (block, head.possible(block)))
                            .collect(),
                        observed: BTreeMap::new(),
                        may_be_deleted: snapshot.is_temporary()
                            || snapshot.name.starts_with(BACKUP_PREFIX)
                            || volume.is_snapshot_copy(),
                        scheduled_for: (snapshot.policy.is_some()
                            && !snapshot.name.starts_with(BACKUP_PREFIX))
                        .then_some(id),
                    }
                });
            if snapshot.state == SnapshotState::Pending {
                image.follow_cache_loss(head, self.writes.get(&id).map_or(&[], Vec::as_slice));
                continue;
            }
            if image.window.end == NEVER {
                image.window.end = now;
                self.simulation.cover("snapshots ready");
                if snapshot.group_size > 1 {
                    self.simulation.cover("snapshots ready in groups");
                }
                if let Some(scheduled) = image.scheduled_for {
                    self.expire_scheduled(scheduled, now);
                }
            }
        }
    }

    /// Lets a volume's policy, which keeps one snapshot, delete those that were ready before `now` (CONTROL C32).
    fn expire_scheduled(&mut self, volume: VolumeId, now: u64) {
        self.simulation.cover("scheduled snapshots");
        for image in self.images.values_mut().filter(|image| image.scheduled_for == Some(volume)) {
            image.may_be_deleted |= image.window.end < now;
        }
    }

    /// Makes every possible value of `origin` a possible value of `head`. Once they are copied, it has no others.
    fn inherit(&self, origin: SnapshotRef, head: &mut Model, stage: CopyStage) {
        let mut blocks = self.blocks(origin);
        let is_copied = stage == CopyStage::Copied;
        blocks.extend(head.addresses());
        for block in blocks {
            for (index, value) in self.possible(origin, block).into_iter().enumerate() {
                let write = head.write([(block, value)]);
                if index == 0 && is_copied { head.acknowledge(write) } else { head.mark_in_doubt(write) }
            }
        }
        if is_copied {
            let flush = head.flush();
            head.flushed(flush);
        }
    }

    /// Gives `head` the contents of a snapshot.
    pub(crate) fn copy(&self, origin: SnapshotRef, head: &mut Model) {
        self.inherit(origin, head, CopyStage::Copied);
    }

    /// Returns the blocks of a snapshot that may not be zero.
    fn blocks(&self, snapshot: SnapshotRef) -> BTreeSet<u64> {
        let written =
            self.writes.get(&snapshot.volume).into_iter().flatten().flat_map(|write| write.blocks.clone());
        written.chain(self.images[&snapshot].initial.keys().copied()).collect()
    }

    pub(crate) fn possible(&self, snapshot: SnapshotRef, block: u64) -> BTreeSet<Value> {
        let image = &self.images[&snapshot];
        if let Some(value) = image.observed.get(&block) {
            return [*value].into();
        }
        let racing =
            self.writes_to(snapshot.volume, block).filter(|write| image.window.contains(&write.time.start));
        racing.map(|write| write.value).chain(image.initial(block).iter().copied()).collect()
    }

    pub(crate) fn is_clone(&self, volume: VolumeId) -> bool {
        self.origins.contains_key(&volume)
    }

    pub(crate) fn was_reverted(&self, volume: VolumeId) -> bool {
        self.reverted.contains(&volume)
    }

    /// Checks a value that was read from any view of a volume against its origin, unless it was written to the volume.
    pub(crate) fn check_inherited(
        &mut self,
        volume: VolumeId,
        block: u64,
        value: Value,
    ) -> Result<(), String> {
        match self.origins.get(&volume) {
            Some(&origin) if self.writes_to(volume, block).all(|write| write.value != value) => {
                self.simulation.cover("inherited blocks checked");
                self.check_block(origin, block, value)
            }
            _ => Ok(()),
        }
    }

    /// Checks a value that was read from a snapshot.
    pub(crate) fn check_block(
        &mut self,
        snapshot: SnapshotRef,
        block: u64,
        value: Value,
    ) -> Result<(), String> {
        let possible = self.possible(snapshot, block);
        let SnapshotRef { volume, snapshot: id } = snapshot;
        let image = self.images.get_mut(&snapshot).expect("the snapshot was committed");
        let problem = match image.observed.insert(block, value) {
            Some(earlier) if earlier == value => return Ok(()),
            Some(earlier) => format!("but was {earlier:?} earlier or on another replica (H3)"),
            None if !possible.contains(&value) => format!("instead of one of {possible:?} (H3)"),
            None => match self.narrow_cut(snapshot, block, value) {
                Range { start, end } if start <= end => return self.check_inherited(volume, block, value),
                Range { start, end } => format!(
                    "so its group has a write that started at step {start}, but lacks one that was acknowledged at \
                     step {end} (H1)"
                ),
            },
        };
        Err(format!("block {block} of snapshot {id} of volume {volume} is {value:?} {problem}"))
    }

    /// Returns the remaining times at which the group may have been cut, given that a block has `value`.
    fn narrow_cut(&mut self, snapshot: SnapshotRef, block: u64, value: Value) -> Range<u64> {
        let image = &self.images[&snapshot];
        let writes =
            self.writes_to(snapshot.volume, block).filter(|write| write.time.start < image.window.end);
        // Retries and zeroing store the same value more than once.
        let sources = writes.clone().filter(|write| write.value == value).map(|write| &write.time);
        let is_racing = !image.initial(block).contains(&value);
        let started = if is_racing { sources.clone().map(|time| time.start).min() } else { None };
        let ended = sources.map(|time| time.end).max().unwrap_or(0);
        // A write that was acknowledged before the window may have been lost with the caches.
        let replaced = writes
            .filter(|write| write.is_acknowledged && write.time.start > ended)
            .map(|write| write.time.end)
            .filter(|end| image.window.contains(end))
            .min();
        let cut = self.cuts.entry(snapshot.snapshot).or_insert(0..NEVER);
        if let Some(started) = started {
            self.simulation.cover("racing writes before a cut");
            cut.start = cut.start.max(started);
        }
        if let Some(replaced) = replaced {
            self.simulation.cover("racing writes after a cut");
            cut.end = cut.end.min(replaced);
        }
        cut.clone()
    }

    /// Checks that the reported ranges cover every block that is known to differ.
    pub(crate) fn check_changes(
        &self,
        is_accepted: impl Fn(VolumeId, u64, Vec<Value>) -> bool,
    ) -> Result<(), String> {
        for Changes { from, to, ranges } in &self.changes {
            for block in self.blocks(*to) {
                let old = from.map_or_else(|| [Value::Zero].into(), |from| self.possible(from, block));
                let is_listed = ranges.iter().any(|range| range.contains(&(block * BLOCK_BYTES as u64)));
                let new = self.possible(*to, block);
                if is_accepted(to.volume, block, Vec::from_iter(&old | &new)) {
                    continue;
                }
                match (old.is_disjoint(&new), is_listed) {
                    (true, true) => self.simulation.cover("changed blocks listed"),
                    (false, false) => self.simulation.cover("unchanged blocks omitted"),
                    (false, true) => {}
                    (true, false) => {
                        return Err(format!(
                            "the changes from {from:?} to {to:?} omit block {block}: {ranges:?}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Records that the deletion of a group, or of one member, has been requested.
    pub(crate) fn allow_deletion(&mut self, snapshot: SnapshotId, only: Option<VolumeId>) {
        for (key, image) in &mut self.images {
            image.may_be_deleted |= key.snapshot == snapshot && only.is_none_or(|only| only == key.volume);
        }
    }

    /// Records a restore of the control plane, which aborts the snapshots that nodes still know as pending.
    pub(crate) fn restore(&self) {
        for image in self.images.values() {
            if image.window.end != NEVER && !image.may_be_deleted {
                self.simulation.cover("snapshots across a restore");
            }
        }
    }

    /// Returns a snapshot that was ready and has disappeared without being deleted.
    pub(crate) fn find_lost(&self, state: &State) -> Option<SnapshotRef> {
        let has_expired =
            |image: &Image| image.scheduled_for.is_some_and(|id| !state.volumes.contains_key(&id));
        let expected = self
            .images
            .iter()
            .filter(|(_, image)| image.window.end != NEVER && !image.may_be_deleted && !has_expired(image));
        expected.map(|(key, _)| *key).find(|key| state_of(state, *key) != Some(SnapshotState::Ready))
    }
}

/// Returns whether a snapshot is pending or ready, if it is either.
pub(crate) fn state_of(state: &State, key: SnapshotRef) -> Option<SnapshotState> {
    let (_, snapshot) = state.volumes.get(&key.volume)?.history.find(key.snapshot)?;
    Some(snapshot.state)
}
