//! How a producer wakes a core that it has given work, without knowing whether that core sleeps or where it runs.
//!
//! There are two levels, and both use the same pattern: the consumer announces that it will stop looking, fences, and
//! looks once more; the producer publishes, fences, and reads the announcement. So either the consumer sees the work,
//! or the producer sees that it must wake the consumer.
//!
//! 1. A thread stops looking at the queues of an idle core by *parking* it. [`Parking`] then names that thread.
//! 2. The producer that unparks the core sets the core's bit in that thread's [`Doorbell`], and wakes the thread if it
//!    sleeps.
//!
//! Only a core that is not parked moves, and its new thread looks at its queues before parking it. A producer that was
//! slow may therefore ring at a thread that the core has left, which ignores that.
//!
//! `tests/wakeups.rs` checks this file under the orderings that the memory model allows. Every write is a swap, because
//! the checker does not know that a store cannot come between the read and the write of a concurrent swap.

use crossbeam_utils::CachePadded;

use crate::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering, fence};

const NOT_PARKED: usize = usize::MAX;
const WORD_BITS: usize = u64::BITS as usize;

/// The thread on which a core is parked, if any.
pub(crate) struct Parking(CachePadded<AtomicUsize>);

impl Parking {
    pub(crate) fn new() -> Self {
        Self(CachePadded::new(AtomicUsize::new(NOT_PARKED)))
    }

    /// Parks the core on `thread`, which runs it. Returns false, leaving it unparked, if it has work.
    #[inline]
    pub(crate) fn park(&self, thread: usize, has_work: impl FnOnce() -> bool) -> bool {
        self.0.swap(thread, Ordering::AcqRel);
        fence(Ordering::SeqCst);
        if has_work() {
            self.unpark();
            return false;
        }
        true
    }

    /// Spares producers the wakeup, because the core's thread looks at its queues again.
    #[inline]
    pub(crate) fn unpark(&self) {
        self.0.swap(NOT_PARKED, Ordering::AcqRel);
    }

    /// Called after publishing work. Returns the thread that the caller must notify, if the core was parked.
    #[inline]
    pub(crate) fn claim(&self) -> Option<usize> {
        fence(Ordering::SeqCst);
        if self.0.load(Ordering::Relaxed) == NOT_PARKED {
            return None;
        }
        let thread = self.0.swap(NOT_PARKED, Ordering::AcqRel);
        (thread != NOT_PARKED).then_some(thread)
    }
}

/// A thread's pending notifications, one bit each, and whether it sleeps.
pub(crate) struct Doorbell<const WORDS: usize> {
    words: CachePadded<[AtomicU64; WORDS]>,
    sleeping: CachePadded<AtomicBool>,
}

impl<const WORDS: usize> Doorbell<WORDS> {
    pub(crate) fn new() -> Self {
        Self {
            words: CachePadded::new(std::array::from_fn(|_| AtomicU64::new(0))),
            sleeping: CachePadded::new(AtomicBool::new(false)),
        }
    }

    /// Sets a bit. Returns whether the thread sleeps and the caller is the one that must wake it.
    #[must_use]
    pub(crate) fn ring(&self, bit: usize) -> bool {
        self.words[bit / WORD_BITS].fetch_or(1 << (bit % WORD_BITS), Ordering::Release);
        fence(Ordering::SeqCst);
        self.sleeping.load(Ordering::Relaxed) && self.sleeping.swap(false, Ordering::AcqRel)
    }

    #[inline]
    pub(crate) fn has_rung(&self) -> bool {
        self.words.iter().fold(0, |bits, word| bits | word.load(Ordering::Relaxed)) != 0
    }

    /// Clears the bits that are set, and passes each to `answer`.
    pub(crate) fn take(&self, mut answer: impl FnMut(usize)) {
        for (index, word) in self.words.iter().enumerate() {
            if word.load(Ordering::Relaxed) == 0 {
                continue;
            }
            let mut bits = word.swap(0, Ordering::Acquire);
            while bits != 0 {
                answer(index * WORD_BITS + bits.trailing_zeros() as usize);
                bits &= bits - 1;
            }
        }
    }

    /// Marks the thread as sleeping. Returns false, leaving it awake, if a bit is set.
    #[inline]
    pub(crate) fn prepare_sleep(&self) -> bool {
        self.sleeping.swap(true, Ordering::AcqRel);
        fence(Ordering::SeqCst);
        if self.has_rung() {
            self.mark_awake();
            return false;
        }
        true
    }

    #[inline]
    pub(crate) fn mark_awake(&self) {
        self.sleeping.swap(false, Ordering::AcqRel);
    }
}
