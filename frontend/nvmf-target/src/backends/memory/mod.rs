//! In-memory backend: 4 KiB blocks, partitioned across the cores so that none is shared.
//!
//! Stripes of 1 MiB are assigned to cores round-robin. A request for a local stripe is a direct call. Other requests
//! are forwarded to the owning core, which copies the payload once (`shard`).
//!
//! The opener owns the data. Each core holds its shard while the namespace is open on any core, and parks it in the
//! opener when the last handle closes. All cores must open the backend before any of them uses it, because a core does
//! not serve requests until then.

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ashlar_reactor::{CoreId, IoBuf, call, core_count, post, yield_now};
use parking_lot::Mutex;

use crate::backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Deallocated, Durability, OpenBackend,
    ReadData, WriteData,
};

mod shard;

use shard::{Budget, Shard};

/// Stripe size. Equal to the largest transfer, so an aligned command stays on one core, yet small enough that a
/// sequential workload uses all cores.
const STRIPE_BYTES: u64 = 1024 * 1024;

/// Opens [`Memory`], and keeps the data while no core has it open.
pub struct MemoryOpener {
    shared: Arc<SharedMemoryState>,
    bytes: u64,
}

struct SharedMemoryState {
    id: u64,
    parked_shards: Box<[Mutex<Option<Shard>>]>,
    /// Number of open handles across all cores.
    open: AtomicUsize,
}

impl fmt::Debug for MemoryOpener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cores = self.shared.parked_shards.len();
        f.debug_struct("MemoryOpener").field("bytes", &self.bytes).field("cores", &cores).finish()
    }
}

thread_local! {
    /// This core's shards of the backends that are open on any core.
    static OPEN: RefCell<Vec<Rc<LocalShard>>> = const { RefCell::new(Vec::new()) };
}

fn find_shard(id: u64) -> Option<Rc<LocalShard>> {
    OPEN.with_borrow(|open| open.iter().find(|local| local.shared.id == id).cloned())
}

impl MemoryOpener {
    /// Creates an opener for a namespace of `bytes` bytes on `cores` cores, using at most `memory_max` bytes of memory.
    pub fn new(bytes: u64, memory_max: Option<u64>, cores: usize) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let cores = cores.max(1);
        let budget = Budget::new(memory_max.unwrap_or(u64::MAX));
        let parked_shards = (0..cores).map(|_| Mutex::new(Some(Shard::new(Arc::clone(&budget))))).collect();
        let shared = SharedMemoryState {
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            parked_shards,
            open: AtomicUsize::new(0),
        };
        Self { shared: Arc::new(shared), bytes }
    }
}

impl OpenBackend for MemoryOpener {
    type Backend = Memory;

    fn info(&self) -> BackendInfo {
        BackendInfo {
            bytes: self.bytes,
            access_bytes: 512,
            volatile_cache: false,
            deallocated: Deallocated::Zeroes,
        }
    }

    async fn open(&self, core: CoreId) -> Result<Memory, BackendError> {
        let shared = &self.shared;
        let local = find_shard(shared.id)
            .or_else(|| LocalShard::start(shared, core.index()))
            .ok_or(BackendError::NotReady)?;
        shared.open.fetch_add(1, Ordering::AcqRel);
        Ok(Memory { local })
    }
}

/// Per-core state while the backend is open.
struct LocalShard {
    core: usize,
    cores: usize,
    shard: RefCell<Shard>,
    shared: Arc<SharedMemoryState>,
}

impl LocalShard {
    /// Takes the core's parked shard and starts serving it. Returns `None` if `core` is out of range or the shard is
    /// already taken.
    fn start(shared: &Arc<SharedMemoryState>, core: usize) -> Option<Rc<LocalShard>> {
        let parked = shared.parked_shards.get(core)?.lock().take()?;
        let local = Rc::new(LocalShard {
            core,
            cores: shared.parked_shards.len(),
            shard: RefCell::new(parked),
            shared: Arc::clone(shared),
        });
        OPEN.with_borrow_mut(|open| open.push(Rc::clone(&local)));
        Some(local)
    }

    /// Returns the number of bytes before `position` that `core` owns, which is the corresponding offset in its shard.
    fn shard_offset(&self, core: usize, position: u64) -> u64 {
        let stripe = position / STRIPE_BYTES;
        let cores = self.cores as u64;
        let whole = (stripe + cores - 1 - core as u64) / cores;
        let rest = if stripe % cores == core as u64 { position % STRIPE_BYTES } else { 0 };
        whole * STRIPE_BYTES + rest
    }

    fn owner(&self, position: u64) -> usize {
        (position / STRIPE_BYTES % self.cores as u64) as usize
    }

    /// Splits a range at stripe boundaries into (owner, offset in shard, offset in range, length).
    fn split_by_stripe(&self, range: ByteRange) -> impl Iterator<Item = (usize, u64, usize, usize)> {
        let mut done = 0;
        std::iter::from_fn(move || {
            if done == range.len {
                return None;
            }
            let position = range.offset + done;
            let len = (STRIPE_BYTES - position % STRIPE_BYTES).min(range.len - done);
            let owner = self.owner(position);
            let part = (owner, self.shard_offset(owner, position), done as usize, len as usize);
            done += len;
            Some(part)
        })
    }

    /// Returns the shard offset of `range` if it is contiguous in this core's shard.
    fn local_offset(&self, range: ByteRange) -> Option<u64> {
        let owner = self.owner(range.offset);
        let single = self.cores == 1 || range.offset / STRIPE_BYTES == (range.end() - 1) / STRIPE_BYTES;
        (owner == self.core && single).then(|| self.shard_offset(owner, range.offset))
    }

    /// Clears this core's portion of a namespace range.
    async fn clear_local(&self, range: ByteRange, cancel: &CancelToken) -> Result<(), BackendError> {
        let mut position = self.shard_offset(self.core, range.offset);
        let end = self.shard_offset(self.core, range.end());
        while position < end {
            cancel.check()?;
            position = self.shard.borrow_mut().clear_step(position, end);
            if position < end {
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Runs `operation` on core `owner`, with that core's shard.
    async fn on_owner<T: Send + 'static>(
        &self,
        owner: usize,
        operation: impl AsyncFnOnce(&LocalShard) -> Result<T, BackendError> + Send + 'static,
    ) -> Result<T, BackendError> {
        let id = self.shared.id;
        let run = move || async move { operation(&*find_shard(id).ok_or(BackendError::NotReady)?).await };
        call(CoreId(owner as u16), run).await.map_err(|_| BackendError::NotReady)?
    }
}

impl Drop for LocalShard {
    fn drop(&mut self) {
        let empty = Shard::new(self.shard.borrow().budget());
        *self.shared.parked_shards[self.core].lock() = Some(self.shard.replace(empty));
    }
}

/// Per-core handle to the in-memory backend.
pub struct Memory {
    local: Rc<LocalShard>,
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Memory").field("core", &self.local.core).finish_non_exhaustive()
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        let shared = &self.local.shared;
        if shared.open.fetch_sub(1, Ordering::AcqRel) == 1 {
            // The count is checked again because the backend may be reopened in the meantime.
            let park_closed = || {
                OPEN.with_borrow_mut(|open| {
                    open.retain(|local| local.shared.open.load(Ordering::Acquire) > 0)
                })
            };
            (0..core_count()).for_each(|core| post(CoreId(core as u16), park_closed));
        }
    }
}

impl Backend for Memory {
    async fn read(&self, range: ByteRange, _: &CancelToken) -> Result<ReadData, BackendError> {
        let local = &*self.local;
        if let Some(offset) = local.local_offset(range) {
            if local.shard.borrow().is_unwritten(offset, range.len as usize) {
                return Ok(ReadData::Zeroes);
            }
            let mut buffer = IoBuf::allocate(range.len as usize);
            local.shard.borrow().read(offset, &mut buffer);
            return Ok(ReadData::Buffer(buffer));
        }
        let mut buffer = IoBuf::allocate(range.len as usize);
        let mut unwritten = true;
        for (owner, offset, buffer_offset, len) in local.split_by_stripe(range) {
            let read = async move |owner: &LocalShard| {
                let shard = owner.shard.borrow();
                shard.read(offset, &mut buffer[buffer_offset..buffer_offset + len]);
                Ok((buffer, unwritten && shard.is_unwritten(offset, len)))
            };
            (buffer, unwritten) = local.on_owner(owner, read).await?;
        }
        Ok(if unwritten { ReadData::Zeroes } else { ReadData::Buffer(buffer) })
    }

    async fn write(
        &self,
        range: ByteRange,
        data: WriteData,
        _: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        let local = &*self.local;
        if let Some(offset) = local.local_offset(range) {
            cancel.check()?;
            return local.shard.borrow_mut().write(offset, &data);
        }
        let mut buffer = data.into_buffer();
        for (owner, offset, buffer_offset, len) in local.split_by_stripe(range) {
            let cancel = cancel.clone();
            let write = async move |owner: &LocalShard| {
                cancel.check()?;
                owner.shard.borrow_mut().write(offset, &buffer[buffer_offset..buffer_offset + len])?;
                // Return the token, so that only the calling core updates its reference count.
                Ok((buffer, cancel))
            };
            (buffer, _) = local.on_owner(owner, write).await?;
        }
        Ok(())
    }

    async fn flush(&self) -> Result<(), BackendError> {
        Ok(())
    }

    async fn clear(
        &self,
        range: ByteRange,
        _: Clear,
        _: Durability,
        cancel: &CancelToken,
    ) -> Result<(), BackendError> {
        let local = &*self.local;
        for core in 0..local.cores {
            if local.shard_offset(core, range.offset) == local.shard_offset(core, range.end()) {
                continue;
            }
            if core == local.core {
                local.clear_local(range, cancel).await?;
            } else {
                let cancel = cancel.clone();
                local.on_owner(core, async move |owner| owner.clear_local(range, &cancel).await).await?;
            }
        }
        Ok(())
    }
}
