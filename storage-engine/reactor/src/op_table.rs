//! The table of a core's in-flight io_uring operations, which routes each completion to its future.

use std::any::Any;
use std::io;
use std::task::Waker;

use crate::core_id::CoreId;
use crate::limits::CORES_MAX;

/// Result and flags of a completion queue entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Completion {
    pub(crate) result: i32,
    pub(crate) flags: u32,
}

impl Completion {
    #[inline]
    pub(crate) fn value(self) -> io::Result<u32> {
        u32::try_from(self.result).map_err(|_| io::Error::from_raw_os_error(-self.result))
    }
}

/// Releases the descriptor or buffer delivered by a completion whose future was dropped.
pub(crate) type Cleanup = fn(Completion);

/// An operation whose future was dropped.
pub(crate) struct Orphan {
    pub(crate) _resource: Box<dyn Any>,
    pub(crate) cleanup: Cleanup,
}

pub(crate) struct Entry {
    generation: u32,
    /// The next vacant entry, while this one is vacant.
    next_free: u32,
    /// The thread whose ring has the operation.
    pub(crate) thread: usize,
    pub(crate) completion: Option<Completion>,
    waker: Option<Waker>,
    pub(crate) orphan: Option<Orphan>,
}

/// Identifies an operation among those of all cores. The generation keeps a late cancellation from hitting the next
/// operation in the slot. It starts at the ID of the core, and advances in steps of [`CORES_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Key {
    index: u32,
    generation: u32,
}

impl Key {
    /// Encodes the key. The top bit stays clear: it is reserved for the event loop's own operations.
    pub(crate) fn user_data(self) -> u64 {
        (u64::from(self.generation) << 32) | u64::from(self.index)
    }

    pub(crate) fn from_user_data(data: u64) -> Self {
        Self { index: data as u32, generation: (data >> 32) as u32 }
    }

    pub(crate) fn core(self) -> CoreId {
        CoreId((self.generation % GENERATION_STEP) as u16)
    }
}

const FREE_LIST_END: u32 = u32::MAX;
const GENERATION_MASK: u32 = 0x7fff_ffff;
const GENERATION_STEP: u32 = CORES_MAX as u32;
const _: () = assert!(GENERATION_STEP.is_power_of_two(), "a generation keeps its core when it wraps");

/// The in-flight operations of a core.
pub(crate) struct OpTable {
    core: CoreId,
    entries: Vec<Entry>,
    free: u32,
    live: usize,
}

impl OpTable {
    pub(crate) fn new(core: CoreId) -> Self {
        Self { core, entries: Vec::with_capacity(4096), free: FREE_LIST_END, live: 0 }
    }

    pub(crate) fn live(&self) -> usize {
        self.live
    }

    /// Adds an operation that is submitted to the ring of `thread`.
    #[inline(always)]
    pub(crate) fn insert(&mut self, thread: usize) -> Key {
        self.live += 1;
        let index = self.free;
        let Some(entry) = self.entries.get_mut(index as usize) else { return self.grow(thread) };
        self.free = entry.next_free;
        entry.thread = thread;
        Key { index, generation: entry.generation }
    }

    #[cold]
    fn grow(&mut self, thread: usize) -> Key {
        let index = self.entries.len() as u32;
        let generation = u32::from(self.core.0);
        let entry = Entry {
            generation,
            next_free: FREE_LIST_END,
            thread,
            completion: None,
            waker: None,
            orphan: None,
        };
        self.entries.push(entry);
        Key { index, generation }
    }

    /// Frees an entry that has no completion, waker or orphan.
    #[inline(always)]
    fn vacate(&mut self, key: Key) {
        let entry = &mut self.entries[key.index as usize];
        entry.generation = (entry.generation + GENERATION_STEP) & GENERATION_MASK;
        entry.next_free = self.free;
        self.free = key.index;
        self.live -= 1;
    }

    #[inline(always)]
    pub(crate) fn get(&mut self, key: Key) -> Option<&mut Entry> {
        self.entries.get_mut(key.index as usize).filter(|entry| entry.generation == key.generation)
    }

    /// Removes an operation if it has completed.
    #[inline(always)]
    pub(crate) fn take_completion(&mut self, key: Key) -> Option<Completion> {
        let entry = self.get(key).expect("an operation is not polled after its completion");
        let completion = entry.completion?;
        entry.completion = None;
        self.vacate(key);
        Some(completion)
    }

    /// Sets the waker of an operation that has not completed.
    #[inline(always)]
    pub(crate) fn register(&mut self, key: Key, waker: Waker) {
        self.entries[key.index as usize].waker = Some(waker);
    }

    #[inline(always)]
    pub(crate) fn complete(&mut self, key: Key, completion: Completion) -> Outcome {
        let Some(entry) = self.get(key) else { return Outcome::Nothing };
        let waker = entry.waker.take();
        if entry.orphan.is_some() {
            return self.remove_orphan(key);
        }
        entry.completion = Some(completion);
        waker.map_or(Outcome::Nothing, Outcome::Wake)
    }

    #[cold]
    fn remove_orphan(&mut self, key: Key) -> Outcome {
        let orphan = self.entries[key.index as usize].orphan.take();
        self.vacate(key);
        orphan.map_or(Outcome::Nothing, Outcome::CleanUp)
    }
}

/// What remains to be done for a completion once the table is no longer borrowed.
#[must_use]
pub(crate) enum Outcome {
    Nothing,
    Wake(Waker),
    CleanUp(Orphan),
}

impl Outcome {
    #[inline]
    pub(crate) fn finish(self, completion: Completion) {
        match self {
            Outcome::Nothing => {}
            Outcome::Wake(waker) => waker.wake(),
            Outcome::CleanUp(orphan) => (orphan.cleanup)(completion),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DONE: Completion = Completion { result: 7, flags: 0 };

    #[test]
    fn late_completion_for_reused_slot_is_ignored() {
        let mut table = OpTable::new(CoreId(0));
        let first = table.insert(0);
        table.vacate(first);
        let second = table.insert(0);
        assert_eq!(first.index, second.index);
        assert!(matches!(table.complete(first, DONE), Outcome::Nothing));
        assert!(table.take_completion(second).is_none());
    }

    #[test]
    fn key_round_trips_through_user_data() {
        let key = Key { index: 12, generation: GENERATION_MASK };
        assert_eq!(Key::from_user_data(key.user_data()), key);
        assert_eq!(key.user_data() >> 63, 0, "the top bit is reserved");
    }

    #[test]
    fn key_names_its_core_when_the_generation_wraps() {
        let core = CoreId(CORES_MAX as u16 - 1);
        let mut table = OpTable::new(core);
        assert_eq!(table.insert(0).core(), core);
        table.entries[0].generation = GENERATION_MASK;
        table.vacate(Key { index: 0, generation: GENERATION_MASK });
        assert_eq!(table.insert(0), Key { index: 0, generation: u32::from(core.0) });
    }

    #[test]
    fn orphan_keeps_resource_until_completion() {
        let mut table = OpTable::new(CoreId(0));
        let key = table.insert(0);
        table.get(key).expect("find entry").orphan =
            Some(Orphan { _resource: Box::new(5u8), cleanup: |_| {} });
        assert_eq!(table.live(), 1);
        assert!(matches!(table.complete(key, DONE), Outcome::CleanUp(_)));
        assert_eq!(table.live(), 0);
    }
}
