//! Consistency checker: each block is a linearizable register (design D2) that survives crashes (D1) and never returns
//! corrupt data (D4).
//!
//! The model tracks the values that each block may hold. Starting a write adds its value, and acknowledging it removes
//! the values that preceded it. A read must return one of the candidates, and eliminates those that it proves obsolete.
//! A crash leaves in-flight writes in doubt until a read resolves them. Losing a volatile cache may also undo unflushed
//! writes.
//!
//! Media faults weaken one guarantee; see [`Model::with_media_faults`].

use std::collections::BTreeMap;
use std::fmt;

use crate::value::Value;

/// Identifies an in-flight write, zeroing or deallocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteId(u64);

/// Number of zero bytes that `Value::decode` needs to recognize a zeroed block.
const ZERO_VALUE_BYTES: usize = 16;

/// Identifies an in-flight read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadId(u64);

/// Identifies an in-flight flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlushId(u64);

/// A violated consistency guarantee.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// A read returned a value that the block can no longer hold.
    #[error("block {block} read as {read:?}, expected one of {possible:?} (D1, D2)")]
    Stale {
        block: u64,
        /// The value returned.
        read: Value,
        /// The permitted values.
        possible: Vec<Value>,
    },
    /// A read returned data that was never written to the block.
    #[error("block {block} read as garbage, expected one of {possible:?} (D4)")]
    Garbage {
        block: u64,
        /// The permitted values.
        possible: Vec<Value>,
    },
    /// In-sync replicas differ while no I/O is in flight.
    #[error("block {block} differs between in-sync replicas: {values:?} (D3)")]
    Diverged {
        block: u64,
        /// The value on each replica.
        values: Vec<Option<Value>>,
    },
}

/// A value that a block may hold.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    value: Value,
    /// Logical time at which the write started.
    invoked: u64,
    /// Logical time at which the write was acknowledged, was first read, or became in doubt.
    since: u64,
    /// Whether the write was acknowledged or read.
    certain: bool,
    /// See [`Model::strand_unflushed_writes`].
    is_stranded: bool,
}

/// An unacknowledged write of one block.
#[derive(Debug, Clone, Copy)]
struct PendingWrite {
    value: Value,
    invoked: u64,
    /// Logical time at which a read returned the value, which made it a candidate.
    seen: Option<u64>,
}

impl PendingWrite {
    fn candidate(self, since: u64, certain: bool) -> Candidate {
        Candidate { value: self.value, invoked: self.invoked, since, certain, is_stranded: false }
    }
}

#[derive(Debug, Clone)]
struct Register {
    /// Possible current values, excluding in-flight writes.
    current: Vec<Candidate>,
    /// Possible values after a power loss, excluding in-flight writes: the newest durable value and all later ones.
    after_power_loss: Vec<Candidate>,
    pending: BTreeMap<WriteId, PendingWrite>,
}

impl Default for Register {
    fn default() -> Self {
        let zero =
            vec![Candidate { value: Value::Zero, invoked: 0, since: 0, certain: true, is_stranded: false }];
        Self { current: zero.clone(), after_power_loss: zero, pending: BTreeMap::new() }
    }
}

impl Register {
    /// Removes a write that may have taken effect. A read that was attributed to a concurrent write of the same value
    /// may have returned this one instead, so that the other is still to come.
    fn finish(&mut self, id: WriteId) -> Option<PendingWrite> {
        let write = self.pending.remove(&id)?;
        let is_ambiguous =
            |other: &&mut PendingWrite| other.value == write.value && other.seen > Some(write.invoked);
        if write.seen.is_none()
            && let Some(other) = self.pending.values_mut().find(is_ambiguous)
        {
            other.seen = None;
        }
        Some(write)
    }

    fn lose_cache(&mut self, now: u64) {
        // With several candidates, it is unknown which one survived.
        let certain = self.after_power_loss.len() == 1;
        for candidate in &mut self.after_power_loss {
            candidate.certain = certain;
            candidate.is_stranded = false;
            candidate.since = now;
        }
        self.current.clone_from(&self.after_power_loss);
    }

    /// Returns the start of the newest write of `value` that is a candidate or in flight.
    fn newest_write_of(&self, value: Value) -> Option<u64> {
        let current = self.current.iter().filter(|candidate| candidate.value == value);
        let pending = self.pending.values().filter(|pending| pending.value == value);
        current.map(|candidate| candidate.invoked).chain(pending.map(|pending| pending.invoked)).max()
    }

    fn possible(&self) -> impl Iterator<Item = Value> + '_ {
        let pending =
            self.pending.values().filter(|pending| pending.seen.is_none()).map(|pending| pending.value);
        self.current.iter().map(|candidate| candidate.value).chain(pending)
    }
}

#[derive(Debug, Clone)]
struct PendingRead {
    invoked: u64,
    /// Permitted results for each block.
    allowed: BTreeMap<u64, Vec<Value>>,
}

/// The point at which a write survives power loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// Writes are durable once acknowledged.
    Acknowledged,
    /// Writes are durable only after a flush.
    Flushed,
}

/// Reference model of a volume. Addresses are defined by the scenario.
#[derive(Debug, Clone)]
pub struct Model {
    durability: Durability,
    /// See [`Self::set_loss_in_progress`].
    is_loss_in_progress: bool,
    clock: u64,
    blocks: BTreeMap<u64, Register>,
    writes: BTreeMap<WriteId, Vec<u64>>,
    reads: BTreeMap<ReadId, PendingRead>,
}

impl Model {
    /// Creates a model in which every block is zero.
    pub fn new(durability: Durability) -> Self {
        Self {
            durability,
            is_loss_in_progress: false,
            clock: 0,
            blocks: BTreeMap::new(),
            writes: BTreeMap::new(),
            reads: BTreeMap::new(),
        }
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Records the start of a write of the given values.
    pub fn write(&mut self, values: impl IntoIterator<Item = (u64, Value)>) -> WriteId {
        let invoked = self.tick();
        let id = WriteId(invoked);
        let mut addresses = Vec::new();
        for (block, value) in values {
            addresses.push(block);
            self.blocks
                .entry(block)
                .or_default()
                .pending
                .insert(id, PendingWrite { value, invoked, seen: None });
            for pending_read in self.reads.values_mut() {
                if let Some(allowed) = pending_read.allowed.get_mut(&block) {
                    allowed.push(value);
                }
            }
        }
        self.writes.insert(id, addresses);
        id
    }

    /// Records that a write was acknowledged.
    pub fn acknowledge(&mut self, id: WriteId) {
        let now = self.tick();
        for block in self.writes.remove(&id).unwrap_or_default() {
            let Some(register) = self.blocks.get_mut(&block) else { continue };
            let Some(pending) = register.finish(id) else { continue };
            let candidate = pending.candidate(now, true);
            register.current.retain(|other| other.since > pending.invoked);
            register.current.push(candidate);
            if self.durability == Durability::Acknowledged {
                register.after_power_loss.clone_from(&register.current);
            } else {
                register.after_power_loss.push(candidate);
            }
        }
    }

    /// Records that a write with FUA was acknowledged, which makes it durable.
    pub fn acknowledge_durable(&mut self, id: WriteId) {
        let blocks = self.writes.get(&id).cloned().unwrap_or_default();
        self.acknowledge(id);
        for block in blocks {
            let register = self.blocks.entry(block).or_default();
            register.after_power_loss.retain(|other| other.since > id.0);
        }
    }

    /// Records that a write failed with an unknown outcome.
    pub fn mark_in_doubt(&mut self, id: WriteId) {
        let now = self.tick();
        for block in self.writes.remove(&id).unwrap_or_default() {
            let Some(register) = self.blocks.get_mut(&block) else { continue };
            if let Some(pending) = register.finish(id) {
                let candidate = pending.candidate(now, false);
                register.current.push(candidate);
                register.after_power_loss.push(candidate);
            }
        }
    }

    /// Records that a write was rejected and rolled back. Until the next flush, a power loss may keep the write and
    /// lose the rollback.
    pub fn reject(&mut self, id: WriteId) {
        let rejected = self.tick();
        let now = self.tick();
        for block in self.writes.remove(&id).unwrap_or_default() {
            let Some(register) = self.blocks.get_mut(&block) else { continue };
            let Some(pending) = register.pending.remove(&id) else { continue };
            if self.durability == Durability::Flushed {
                let restored =
                    register.current.iter().map(|old| Candidate { invoked: now, since: now, ..*old });
                register.after_power_loss.push(pending.candidate(rejected, false));
                register.after_power_loss.extend(restored);
            }
        }
    }

    /// Records the start of a flush.
    pub fn flush(&mut self) -> FlushId {
        FlushId(self.tick())
    }

    /// Records the completion of a flush. Writes acknowledged before it started are now durable.
    pub fn flushed(&mut self, id: FlushId) {
        for register in self.blocks.values_mut() {
            let candidates = &mut register.after_power_loss;
            let durable = candidates
                .iter()
                .filter(|candidate| candidate.certain && !candidate.is_stranded && candidate.since < id.0);
            // Discard values whose write finished before a now-durable write started.
            let cutoff = durable.map(|candidate| candidate.invoked).max().unwrap_or(0);
            candidates.retain(|candidate| candidate.since >= cutoff);
        }
    }

    /// Records that the host was told that its unflushed writes may be lost, because they are in a cache that cannot be
    /// flushed. They are still read, but no later flush promises to make them durable.
    pub fn strand_unflushed_writes(&mut self) {
        for candidate in self.blocks.values_mut().flat_map(|register| &mut register.after_power_loss) {
            candidate.is_stranded = true;
        }
    }

    /// Records the start of a read.
    pub fn read(&mut self, blocks: impl IntoIterator<Item = u64>) -> ReadId {
        let invoked = self.tick();
        let id = ReadId(invoked);
        let allowed: BTreeMap<_, _> = blocks.into_iter().map(|block| (block, self.possible(block))).collect();
        self.reads.insert(id, PendingRead { invoked, allowed });
        id
    }

    /// Returns the values that a read of `block` may currently return.
    pub fn possible(&self, block: u64) -> Vec<Value> {
        self.blocks.get(&block).map_or_else(|| vec![Value::Zero], |register| register.possible().collect())
    }

    /// Returns whether `block` has one durable value, and no write that is in flight, in doubt or unflushed.
    pub fn is_settled(&self, block: u64) -> bool {
        self.blocks.get(&block).is_none_or(|register| {
            register.pending.is_empty() && register.current.len() == 1 && register.after_power_loss.len() == 1
        })
    }

    /// Returns the values that a read of `block` may return now or after a power loss.
    pub fn possible_after_power_loss(&self, block: u64) -> Vec<Value> {
        let older = self.blocks.get(&block).into_iter().flat_map(|register| &register.after_power_loss);
        older.map(|candidate| candidate.value).chain(self.possible(block)).collect()
    }

    /// Checks the result of a read. `bytes` holds the blocks in address order.
    pub fn check_read(&mut self, id: ReadId, bytes: &[u8]) -> Result<(), Violation> {
        let Some(pending_read) = self.reads.remove(&id) else { return Ok(()) };
        // A register is a whole or partial block, depending on the scenario.
        let register_bytes = bytes.len() / pending_read.allowed.len().max(1);
        for ((block, allowed), bytes) in
            pending_read.allowed.iter().zip(bytes.chunks_exact(register_bytes.max(1)))
        {
            let Some(value) = Value::decode(*block, bytes) else {
                return Err(Violation::Garbage { block: *block, possible: allowed.clone() });
            };
            self.observe(*block, value, allowed, pending_read.invoked)?;
        }
        Ok(())
    }

    /// Checks a read that returned zeroes.
    pub fn check_zero_read(&mut self, id: ReadId) -> Result<(), Violation> {
        let Some(pending_read) = self.reads.get(&id) else { return Ok(()) };
        let zeroes = vec![0; pending_read.allowed.len() * ZERO_VALUE_BYTES];
        self.check_read(id, &zeroes)
    }

    /// Discards a failed read.
    pub fn read_failed(&mut self, id: ReadId) {
        self.reads.remove(&id);
    }

    fn observe(&mut self, block: u64, read: Value, allowed: &[Value], invoked: u64) -> Result<(), Violation> {
        if !allowed.contains(&read) {
            return Err(Violation::Stale { block, read, possible: allowed.to_vec() });
        }
        let now = self.tick();
        let register = self.blocks.entry(block).or_default();
        if !register.current.iter().any(|candidate| candidate.value == read) {
            let pending =
                register.pending.values_mut().find(|pending| pending.seen.is_none() && pending.value == read);
            // If there is no such write, the value was superseded during the read, which is ordered before that.
            let Some(pending) = pending else { return Ok(()) };
            pending.seen = Some(now);
            let candidate = pending.candidate(now, true);
            register.current.push(candidate);
            register.after_power_loss.push(candidate);
        }
        let stays = |candidate: &Candidate| candidate.value == read || candidate.since > invoked;
        // Find in-doubt values that this read rules out. A value written after they became in doubt proves nothing
        // about them, and zeroes may stem from the newest of several writes.
        let started = register.newest_write_of(read).unwrap_or(now);
        let refuted = register
            .current
            .iter()
            .filter(|candidate| !stays(candidate) && !candidate.certain && started <= candidate.since);
        // All values restored by one rollback share a start time, so match on the value as well.
        let refuted: Vec<_> = refuted.map(|candidate| (candidate.invoked, candidate.value)).collect();
        register.current.retain(stays);
        if !self.is_loss_in_progress {
            register
                .after_power_loss
                .retain(|candidate| !refuted.contains(&(candidate.invoked, candidate.value)));
        }
        for candidate in register.current.iter_mut().chain(&mut register.after_power_loss) {
            if candidate.value == read && !candidate.certain {
                candidate.certain = true;
                candidate.since = now;
            }
        }
        if self.durability == Durability::Acknowledged {
            register.after_power_loss.clone_from(&register.current);
        }
        Ok(())
    }

    /// Records a process crash, which leaves all in-flight writes in doubt.
    pub fn crash(&mut self) {
        self.reads.clear();
        let ids: Vec<_> = self.writes.keys().copied().collect();
        for id in ids {
            self.mark_in_doubt(id);
        }
    }

    /// Records a power loss: a crash that may also discard unflushed writes.
    pub fn power_loss(&mut self) {
        self.crash();
        self.lose_cache();
    }

    /// Records that unflushed writes may have been discarded. Requests that are in flight must not be acknowledged.
    pub fn lose_cache(&mut self) {
        let now = self.tick();
        for register in self.blocks.values_mut() {
            register.lose_cache(now);
        }
    }

    /// Records whether a drive has lost its cache unnoticed. Until its node detaches it, a read can return an unflushed
    /// write from memory, and so does not show that the drive has kept that write.
    pub fn set_loss_in_progress(&mut self, is_in_progress: bool) {
        self.is_loss_in_progress = is_in_progress;
    }

    /// Like [`Self::lose_cache`], but only for `blocks`.
    pub fn lose_cache_of(&mut self, blocks: &[u64]) {
        let now = self.tick();
        for &block in blocks {
            self.blocks.entry(block).or_default().lose_cache(now);
        }
    }

    /// Returns the address of every block that the model tracks.
    pub fn addresses(&self) -> Vec<u64> {
        self.blocks.keys().copied().collect()
    }

    /// Checks that a block has the same valid value on all in-sync replicas. No I/O may be in flight.
    pub fn check_replicas(&self, block: u64, values: &[Option<Value>]) -> Result<(), Violation> {
        let first = values.first().copied().flatten();
        let equal = first.is_some() && values.iter().all(|value| *value == first);
        if equal { Ok(()) } else { Err(Violation::Diverged { block, values: values.to_vec() }) }
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} blocks, {} writes in flight", self.blocks.len(), self.writes.len())
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::BLOCK_BYTES;

    use super::*;

    const BLOCK: u64 = 5;

    fn write(model: &mut Model, id: u64) -> WriteId {
        model.write([(BLOCK, Value::Write(id))])
    }

    fn acknowledged(model: &mut Model, id: u64) {
        let write = write(model, id);
        model.acknowledge(write);
    }

    fn bytes(value: Value) -> Vec<u8> {
        let mut bytes = vec![0; BLOCK_BYTES];
        value.fill(BLOCK, &mut bytes);
        bytes
    }

    fn read(model: &mut Model, value: Value) -> Result<(), Violation> {
        let read = model.read([BLOCK]);
        model.check_read(read, &bytes(value))
    }

    #[test]
    fn flush_covers_only_the_writes_after_a_stranded_one() {
        for (newest, survivors) in [(2, &[1, 2][..]), (3, &[3][..])] {
            let mut model = Model::new(Durability::Flushed);
            for id in 1..=newest {
                acknowledged(&mut model, id);
                if id == 2 {
                    model.strand_unflushed_writes();
                }
                let flush = model.flush();
                model.flushed(flush);
            }
            assert_eq!(model.possible(BLOCK), [Value::Write(newest)]);
            model.power_loss();
            assert_eq!(model.possible(BLOCK), Vec::from_iter(survivors.iter().copied().map(Value::Write)));
        }
    }

    #[test]
    fn acknowledged_write_must_be_read() {
        let mut model = Model::new(Durability::Acknowledged);
        acknowledged(&mut model, 1);
        assert!(matches!(read(&mut model, Value::Zero), Err(Violation::Stale { .. })));
        assert_eq!(read(&mut model, Value::Write(1)), Ok(()));
    }

    #[test]
    fn read_of_zeroes_may_stem_from_any_write_that_has_started() {
        for starts_before_read in [true, false] {
            let mut model = Model::new(Durability::Acknowledged);
            acknowledged(&mut model, 1);
            let _slow = model.write([(BLOCK, Value::Zero)]);
            let fast = starts_before_read.then(|| model.write([(BLOCK, Value::Zero)]));
            assert_eq!(read(&mut model, Value::Zero), Ok(()));
            let fast = fast.unwrap_or_else(|| model.write([(BLOCK, Value::Zero)]));
            model.acknowledge(fast);
            acknowledged(&mut model, 2);
            assert_eq!(read(&mut model, Value::Zero).is_ok(), starts_before_read);
            acknowledged(&mut model, 3);
            assert!(read(&mut model, Value::Zero).is_err(), "each write takes effect only once");
        }
    }

    #[test]
    fn unwritten_data_is_garbage() {
        let mut model = Model::new(Durability::Acknowledged);
        let id = model.read([BLOCK]);
        assert!(matches!(model.check_read(id, &[7; BLOCK_BYTES]), Err(Violation::Garbage { .. })));
    }

    #[test]
    fn crash_leaves_a_write_in_doubt_until_it_is_read() {
        for seen in [1, 2] {
            let mut model = Model::new(Durability::Acknowledged);
            acknowledged(&mut model, 1);
            let _ = write(&mut model, 2);
            model.crash();
            assert_eq!(read(&mut model, Value::Write(seen)), Ok(()));
            assert!(
                read(&mut model, Value::Write(3 - seen)).is_err(),
                "first read resolved the in-doubt write"
            );
        }
    }

    #[test]
    fn rejected_write_can_reappear_only_if_unflushed() {
        for (flushed, may_reappear) in [(false, true), (true, false)] {
            let mut model = Model::new(Durability::Flushed);
            acknowledged(&mut model, 1);
            let rejected = write(&mut model, 2);
            model.reject(rejected);
            assert!(read(&mut model.clone(), Value::Write(2)).is_err(), "rejected write is not visible");
            if flushed {
                let flush = model.flush();
                model.flushed(flush);
            }
            model.power_loss();
            assert_eq!(read(&mut model, Value::Write(2)).is_ok(), may_reappear);
        }
    }

    #[test]
    fn observed_value_survives_rejection_and_second_power_loss() {
        let mut model = Model::new(Durability::Flushed);
        acknowledged(&mut model, 1);
        acknowledged(&mut model, 2);
        model.power_loss();
        let rejected = write(&mut model, 3);
        model.reject(rejected);
        assert_eq!(read(&mut model, Value::Write(1)), Ok(()));
        model.power_loss();
        assert_eq!(read(&mut model, Value::Write(1)), Ok(()));
    }

    #[test]
    fn observed_in_flight_write_cannot_revert() {
        let mut model = Model::new(Durability::Acknowledged);
        acknowledged(&mut model, 1);
        let second = write(&mut model, 2);
        assert_eq!(read(&mut model, Value::Write(1)), Ok(()));
        assert_eq!(read(&mut model, Value::Write(2)), Ok(()));
        assert!(read(&mut model, Value::Write(1)).is_err());
        model.acknowledge(second);
        model.crash();
        assert_eq!(read(&mut model, Value::Write(2)), Ok(()));
    }

    #[test]
    fn concurrent_read_may_return_old_or_new_value() {
        let mut model = Model::new(Durability::Acknowledged);
        acknowledged(&mut model, 1);
        let slow = model.read([BLOCK]);
        acknowledged(&mut model, 2);
        assert_eq!(read(&mut model, Value::Write(2)), Ok(()));
        assert_eq!(model.check_read(slow, &bytes(Value::Write(1))), Ok(()));
        assert!(read(&mut model, Value::Write(1)).is_err());
    }

    #[test]
    fn concurrent_writes_take_either_order() {
        for last in [1, 2] {
            let mut model = Model::new(Durability::Acknowledged);
            let first = write(&mut model, 1);
            let second = write(&mut model, 2);
            model.acknowledge(second);
            model.acknowledge(first);
            assert_eq!(read(&mut model, Value::Write(last)), Ok(()));
            assert!(read(&mut model, Value::Write(3 - last)).is_err());
        }
    }

    #[test]
    fn power_loss_may_discard_only_unflushed_writes() {
        for survivor in [1, 2, 3] {
            let mut model = Model::new(Durability::Flushed);
            acknowledged(&mut model, 0);
            acknowledged(&mut model, 1);
            let flush = model.flush();
            acknowledged(&mut model, 2);
            acknowledged(&mut model, 3);
            model.flushed(flush);
            model.power_loss();
            assert!(read(&mut model, Value::Write(0)).is_err());
            assert_eq!(read(&mut model, Value::Write(survivor)), Ok(()));
        }
    }

    #[test]
    fn write_with_fua_survives_power_loss() {
        let mut model = Model::new(Durability::Flushed);
        acknowledged(&mut model, 1);
        assert!(!model.is_settled(BLOCK));
        let durable = write(&mut model, 2);
        model.acknowledge_durable(durable);
        assert!(model.is_settled(BLOCK));
        model.power_loss();
        assert_eq!(model.possible(BLOCK), [Value::Write(2)]);
    }

    #[test]
    fn flush_after_power_loss_does_not_resolve_in_doubt_values() {
        let mut model = Model::new(Durability::Flushed);
        acknowledged(&mut model, 1);
        acknowledged(&mut model, 2);
        model.power_loss();
        let flush = model.flush();
        model.flushed(flush);
        assert_eq!(read(&mut model, Value::Write(1)), Ok(()));
        model.power_loss();
        assert!(read(&mut model, Value::Write(2)).is_err());
        assert_eq!(read(&mut model, Value::Write(1)), Ok(()));
    }

    #[test]
    fn reading_unflushed_zeroes_does_not_resolve_an_earlier_write() {
        for is_zeroing in [false, true] {
            let mut model = Model::new(Durability::Flushed);
            let _interrupted = write(&mut model, 1);
            model.power_loss();
            let _zeroing = is_zeroing.then(|| model.write([(BLOCK, Value::Zero)]));
            assert_eq!(read(&mut model, Value::Zero), Ok(()));
            model.power_loss();
            assert_eq!(read(&mut model, Value::Write(1)).is_ok(), is_zeroing);
        }
    }

    #[test]
    fn process_crash_preserves_acknowledged_writes() {
        let mut model = Model::new(Durability::Flushed);
        acknowledged(&mut model, 1);
        acknowledged(&mut model, 2);
        model.crash();
        assert!(read(&mut model, Value::Write(1)).is_err());
    }

    #[test]
    fn replicas_must_be_equal_at_rest() {
        let model = Model::new(Durability::Acknowledged);
        let one = Some(Value::Write(1));
        assert_eq!(model.check_replicas(BLOCK, &[one, one]), Ok(()));
        assert!(model.check_replicas(BLOCK, &[one, Some(Value::Zero)]).is_err());
        assert!(model.check_replicas(BLOCK, &[None, None]).is_err());
    }
}
