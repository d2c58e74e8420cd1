//! The table of a core's in-flight io_uring operations, which routes each completion to its future.

use std::any::Any;
use std::collections::VecDeque;
use std::io;
use std::task::Waker;

use io_uring::cqueue;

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

/// What becomes of the completions of an operation.
pub(crate) enum Slot {
    /// The only one waits in [`Entry::completion`]. Also the state of a vacant entry, so that the common operations
    /// never change it.
    Single,
    Stream {
        arrived: VecDeque<Completion>,
        ended: bool,
    },
    /// The future was dropped.
    Orphan {
        _resource: Box<dyn Any>,
        cleanup: Cleanup,
    },
}

pub(crate) struct Entry {
    generation: u32,
    /// The next vacant entry, while this one is vacant.
    next_free: u32,
    pub(crate) completion: Option<Completion>,
    pub(crate) waker: Option<Waker>,
    pub(crate) slot: Slot,
}

/// Identifies an operation in the table. The generation guards against a late completion for a reused slot.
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
}

const FREE_LIST_END: u32 = u32::MAX;
const GENERATION_MASK: u32 = 0x7fff_ffff;

/// The in-flight operations of a core.
pub(crate) struct OpTable {
    entries: Vec<Entry>,
    free: u32,
    live: usize,
}

impl OpTable {
    pub(crate) fn new() -> Self {
        Self { entries: Vec::with_capacity(4096), free: FREE_LIST_END, live: 0 }
    }

    pub(crate) fn live(&self) -> usize {
        self.live
    }

    /// Adds an operation with [`Slot::Single`].
    #[inline(always)]
    pub(crate) fn insert(&mut self) -> Key {
        self.live += 1;
        let index = self.free;
        let Some(entry) = self.entries.get(index as usize) else { return self.grow() };
        self.free = entry.next_free;
        Key { index, generation: entry.generation }
    }

    #[cold]
    fn grow(&mut self) -> Key {
        let index = self.entries.len() as u32;
        let entry = Entry {
            generation: 0,
            next_free: FREE_LIST_END,
            completion: None,
            waker: None,
            slot: Slot::Single,
        };
        self.entries.push(entry);
        Key { index, generation: 0 }
    }

    /// Frees an entry that has no completion and no waker, and whose slot is [`Slot::Single`].
    #[inline(always)]
    fn vacate(&mut self, key: Key) {
        let entry = &mut self.entries[key.index as usize];
        entry.generation = (entry.generation + 1) & GENERATION_MASK;
        entry.next_free = self.free;
        self.free = key.index;
        self.live -= 1;
    }

    pub(crate) fn remove(&mut self, key: Key) -> Slot {
        let entry = &mut self.entries[key.index as usize];
        entry.completion = None;
        entry.waker = None;
        let slot = std::mem::replace(&mut entry.slot, Slot::Single);
        self.vacate(key);
        slot
    }

    #[inline(always)]
    pub(crate) fn get(&mut self, key: Key) -> Option<&mut Entry> {
        self.entries.get_mut(key.index as usize).filter(|entry| entry.generation == key.generation)
    }

    /// Removes an operation with [`Slot::Single`] if it has completed.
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
        let more = cqueue::more(completion.flags);
        let Some(entry) = self.get(key) else { return Outcome::Nothing };
        match &mut entry.slot {
            Slot::Single => entry.completion = Some(completion),
            Slot::Stream { arrived, ended } => {
                arrived.push_back(completion);
                *ended |= !more;
            }
            Slot::Orphan { cleanup, .. } => {
                let cleanup = *cleanup;
                let resource = if more { None } else { Some(self.remove(key)) };
                return Outcome::CleanUp(cleanup, resource);
            }
        }
        entry.waker.take().map_or(Outcome::Nothing, Outcome::Wake)
    }
}

/// What remains to be done for a completion once the table is no longer borrowed.
#[must_use]
pub(crate) enum Outcome {
    Nothing,
    Wake(Waker),
    CleanUp(Cleanup, Option<Slot>),
}

impl Outcome {
    #[inline]
    pub(crate) fn finish(self, completion: Completion) {
        match self {
            Outcome::Nothing => {}
            Outcome::Wake(waker) => waker.wake(),
            Outcome::CleanUp(cleanup, resource) => {
                cleanup(completion);
                drop(resource);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_completion_for_reused_slot_is_ignored() {
        let mut table = OpTable::new();
        let first = table.insert();
        table.remove(first);
        let second = table.insert();
        assert_eq!(first.index, second.index);
        let late = Completion { result: 7, flags: 0 };
        assert!(matches!(table.complete(first, late), Outcome::Nothing));
        assert!(table.take_completion(second).is_none());
    }

    #[test]
    fn key_round_trips_through_user_data() {
        let key = Key { index: 12, generation: GENERATION_MASK };
        assert_eq!(Key::from_user_data(key.user_data()), key);
        assert_eq!(key.user_data() >> 63, 0, "the top bit is reserved");
    }

    #[test]
    fn orphan_keeps_resource_until_final_completion() {
        let mut table = OpTable::new();
        let key = table.insert();
        table.get(key).expect("find entry").slot = Slot::Orphan { _resource: Box::new(5u8), cleanup: |_| {} };
        let more = Completion { result: 1, flags: 2 };
        assert!(matches!(table.complete(key, more), Outcome::CleanUp(_, None)));
        assert_eq!(table.live(), 1);
        let last = Completion { result: -125, flags: 0 };
        assert!(matches!(table.complete(key, last), Outcome::CleanUp(_, Some(_))));
        assert_eq!(table.live(), 0);
    }
}
