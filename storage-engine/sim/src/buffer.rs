//! Simulated I/O buffers: limited per process, prefilled with garbage, and shareable once frozen.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use std::task::{Poll, Waker};

use ashlar_io::{BLOCK_BYTES, Buffer, Data};
use parking_lot::Mutex;

/// The buffer pool of a process.
#[derive(Debug, Clone)]
pub(crate) struct Pool(Arc<Mutex<PoolState>>);

#[derive(Debug)]
struct PoolState {
    free: usize,
    waiting: VecDeque<Waker>,
}

impl Pool {
    pub(crate) fn new(blocks: usize) -> Self {
        Self(Arc::new(Mutex::new(PoolState { free: blocks, waiting: VecDeque::new() })))
    }

    fn change<T>(&self, change: impl FnOnce(&mut PoolState) -> T) -> T {
        change(&mut self.0.lock())
    }

    /// Waits until `blocks` are free, then fills them with `junk`.
    pub(crate) async fn take(&self, blocks: usize, junk: u8) -> SimBuffer {
        poll_fn(|context| {
            self.change(|state| {
                if state.free >= blocks {
                    state.free -= blocks;
                    Poll::Ready(())
                } else {
                    state.waiting.push_back(context.waker().clone());
                    Poll::Pending
                }
            })
        })
        .await;
        let permit = Permit { pool: self.clone(), blocks };
        SimBuffer { bytes: vec![junk; blocks * BLOCK_BYTES], permit }
    }

    /// Allocates immediately, exceeding the pool's limit if necessary.
    pub(crate) fn take_spare(&self, blocks: usize, junk: u8) -> SimBuffer {
        let taken = self.change(|state| {
            let taken = blocks.min(state.free);
            state.free -= taken;
            taken
        });
        let permit = Permit { pool: self.clone(), blocks: taken };
        SimBuffer { bytes: vec![junk; blocks * BLOCK_BYTES], permit }
    }
}

/// Reserved pool capacity, returned on drop.
struct Permit {
    pool: Pool,
    blocks: usize,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let waiting = self.pool.change(|state| {
            state.free += self.blocks;
            std::mem::take(&mut state.waiting)
        });
        waiting.into_iter().for_each(Waker::wake);
    }
}

/// A mutable, uniquely owned buffer.
pub struct SimBuffer {
    bytes: Vec<u8>,
    permit: Permit,
}

impl fmt::Debug for SimBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimBuffer({} blocks)", self.permit.blocks)
    }
}

impl Deref for SimBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl DerefMut for SimBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

impl Buffer for SimBuffer {
    type Data = SimData;

    fn freeze(self) -> SimData {
        let range = 0..self.bytes.len();
        SimData { bytes: Arc::new(self.bytes), range, _permit: Arc::new(self.permit) }
    }
}

/// An immutable, shared buffer. Pool capacity is returned when the last clone is dropped, even if a simulated disk
/// still references the bytes.
#[derive(Clone)]
pub struct SimData {
    bytes: Arc<Vec<u8>>,
    range: Range<usize>,
    _permit: Arc<Permit>,
}

impl SimData {
    /// Returns the underlying allocation and this slice's offset in it.
    pub(crate) fn shared(&self) -> (Arc<Vec<u8>>, usize) {
        (Arc::clone(&self.bytes), self.range.start)
    }
}

impl fmt::Debug for SimData {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimData({} blocks)", self.range.len() / BLOCK_BYTES)
    }
}

impl Deref for SimData {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.range.clone()]
    }
}

impl Data for SimData {
    fn slice(&self, part: Range<usize>) -> Self {
        assert!(part.end <= self.range.len(), "slice is out of bounds");
        assert!(
            part.start.is_multiple_of(BLOCK_BYTES) && part.end.is_multiple_of(BLOCK_BYTES),
            "slice is not block-aligned"
        );
        let range = self.range.start + part.start..self.range.start + part.end;
        Self { bytes: Arc::clone(&self.bytes), range, _permit: Arc::clone(&self._permit) }
    }
}
