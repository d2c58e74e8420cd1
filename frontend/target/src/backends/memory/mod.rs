//! In-memory backend: 4 KiB blocks, partitioned across the cores so that none is shared.
//!
//! Stripes of 1 MiB are assigned to cores round-robin. A request for a local stripe is a direct call. Other requests
//! are forwarded by mailbox (`link`) to the owning core, which copies the payload once (`shard`).
//!
//! The opener owns the data. Each core holds its shard while the namespace is open on any core, and parks it in the
//! opener when the last handle closes. All cores must open the backend before any of them uses it, because a core does
//! not serve requests until then.

use std::cell::RefCell;
use std::fmt;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use ashlar_reactor::mailbox::{Receiver, Sender, mailbox};
use ashlar_reactor::{CoreId, IoBuf, spawn, yield_now};
use parking_lot::Mutex;

use crate::backend::{
    Backend, BackendError, BackendInfo, ByteRange, CancelToken, Clear, Deallocated, Durability, OpenBackend,
    ReadData, WriteData,
};

mod link;
mod shard;

use link::{Link, Message, Operation, Outcome, RangeContents, mailbox_capacity};
use shard::{Budget, Shard};

/// Stripe size. Equal to the largest transfer, so an aligned command stays on one core, yet small enough that a
/// sequential workload uses all cores.
const STRIPE_BYTES: u64 = 1024 * 1024;

/// Number of messages served before yielding to other tasks.
const MESSAGES_PER_YIELD: usize = 256;

/// Opens [`Memory`], and keeps the data while no core has it open.
pub struct MemoryOpener {
    shared: Arc<SharedMemoryState>,
    bytes: u64,
}

struct SharedMemoryState {
    id: u64,
    senders: Box<[Sender<Message>]>,
    parked_shards: Box<[Mutex<Option<ParkedShard>>]>,
    /// Number of open handles across all cores.
    open: AtomicUsize,
}

/// Per-core state while the backend is closed.
struct ParkedShard {
    shard: Shard,
    receiver: Receiver<Message>,
}

impl fmt::Debug for MemoryOpener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cores = self.shared.parked_shards.len();
        f.debug_struct("MemoryOpener").field("bytes", &self.bytes).field("cores", &cores).finish()
    }
}

thread_local! {
    /// Backends open on this core, so that a second `open` reuses the existing state.
    static OPEN: RefCell<Vec<(u64, Weak<LocalShard>)>> = const { RefCell::new(Vec::new()) };
}

impl MemoryOpener {
    /// Creates an opener for a namespace of `bytes` bytes on `cores` cores, using at most `memory_max` bytes of memory.
    pub fn new(bytes: u64, memory_max: Option<u64>, cores: usize) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let cores = cores.max(1);
        let budget = Budget::new(memory_max.unwrap_or(u64::MAX));
        let boxes = (0..cores).map(|_| mailbox(mailbox_capacity(cores)));
        let (senders, receivers): (Vec<_>, Vec<_>) = boxes.unzip();
        let parked_shards = receivers
            .into_iter()
            .map(|receiver| {
                Mutex::new(Some(ParkedShard { shard: Shard::new(Arc::clone(&budget)), receiver }))
            })
            .collect();
        let shared = SharedMemoryState {
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            senders: senders.into_boxed_slice(),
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
        let existing = OPEN.with_borrow_mut(|open| {
            open.retain(|(_, local)| local.strong_count() > 0);
            open.iter().find(|(id, _)| *id == shared.id).and_then(|(_, local)| local.upgrade())
        });
        let local = match existing {
            Some(local) if !local.stopped.get() => local,
            _ => LocalShard::start(shared, core.index()).ok_or(BackendError::NotReady)?,
        };
        shared.open.fetch_add(1, Ordering::AcqRel);
        Ok(Memory { local })
    }
}

/// Per-core state while the backend is open.
struct LocalShard {
    core: usize,
    cores: usize,
    shard: RefCell<Shard>,
    link: Link,
    shared: Arc<SharedMemoryState>,
    /// Whether the shard has been returned to the opener.
    stopped: std::cell::Cell<bool>,
}

impl LocalShard {
    /// Takes the core's parked shard and starts serving it. Returns `None` if `core` is out of range or the shard is
    /// already taken.
    fn start(shared: &Arc<SharedMemoryState>, core: usize) -> Option<Rc<LocalShard>> {
        let parked = shared.parked_shards.get(core)?.lock().take()?;
        let local = Rc::new(LocalShard {
            core,
            cores: shared.parked_shards.len(),
            shard: RefCell::new(parked.shard),
            link: Link::new(core, shared.senders.clone()),
            shared: Arc::clone(shared),
            stopped: std::cell::Cell::new(false),
        });
        OPEN.with_borrow_mut(|open| open.push((shared.id, Rc::downgrade(&local))));
        spawn(serve(Rc::clone(&local), parked.receiver));
        Some(local)
    }

    /// Returns the number of bytes before `position` that `core` owns, which is the corresponding offset in its shard.
    fn shard_offset(&self, core: usize, position: u64) -> u64 {
        let (stripe, cores) = (position / STRIPE_BYTES, self.cores as u64);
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

    fn execute(&self, operation: Operation) -> Outcome {
        match operation {
            Operation::Read { mut buffer, buffer_offset, len, offset } => {
                let shard = self.shard.borrow();
                let contents = if shard.is_unwritten(offset, len) {
                    RangeContents::Unwritten
                } else {
                    RangeContents::Data
                };
                if let Some(into) = buffer.get_mut(buffer_offset..buffer_offset + len) {
                    shard.read(offset, into);
                }
                Outcome { buffer: Some(buffer), result: Ok(contents) }
            }
            Operation::Write { buffer, buffer_offset, len, offset, cancel } => {
                let data = buffer.get(buffer_offset..buffer_offset + len).unwrap_or_default();
                let result = cancel.check().and_then(|()| self.shard.borrow_mut().write(offset, data));
                Outcome { result: result.map(|()| RangeContents::Data), buffer: Some(buffer) }
            }
            // Handled by a separate task; see `serve`.
            Operation::Clear { .. } => Outcome { buffer: None, result: Ok(RangeContents::Data) },
        }
    }
}

/// Serves a core's mailbox until the last handle of all cores is closed.
async fn serve(local: Rc<LocalShard>, mut receiver: Receiver<Message>) {
    let mut served = 0;
    while let Some(message) = receiver.recv().await {
        match message {
            Message::Request { from, slot, operation: Operation::Clear { range, cancel } } => {
                let local = Rc::clone(&local);
                spawn(async move {
                    let result = local.clear_local(range, &cancel).await.map(|()| RangeContents::Data);
                    local.link.respond(from, slot, Outcome { buffer: None, result });
                });
            }
            Message::Request { from, slot, operation } => {
                let outcome = local.execute(operation);
                local.link.respond(from, slot, outcome);
            }
            Message::Response { slot, outcome } => local.link.handle_response(slot, outcome),
            // The backend was reopened after this message was sent.
            Message::Shutdown if local.shared.open.load(Ordering::Acquire) > 0 => {}
            Message::Shutdown => break,
        }
        served += 1;
        if served % MESSAGES_PER_YIELD == 0 {
            yield_now().await;
        }
    }
    local.stopped.set(true);
    let empty = Shard::new(local.shard.borrow().budget());
    let shard = local.shard.replace(empty);
    if let Some(slot) = local.shared.parked_shards.get(local.core) {
        *slot.lock() = Some(ParkedShard { shard, receiver });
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
            for sender in &shared.senders {
                // Errors are harmless: either the receiver has stopped or the mailbox already contains shutdown
                // messages.
                let _ = sender.try_send(Message::Shutdown);
            }
        }
    }
}

/// Allocates a buffer for `range`. Requests are at most one slice long, which fits the largest buffer.
async fn buffer_for(range: ByteRange) -> Result<IoBuf, BackendError> {
    IoBuf::wait(range.len as usize).await.ok_or(BackendError::NotReady)
}

impl Backend for Memory {
    async fn read(&self, range: ByteRange) -> Result<ReadData, BackendError> {
        let local = &*self.local;
        if let Some(offset) = local.local_offset(range) {
            if local.shard.borrow().is_unwritten(offset, range.len as usize) {
                return Ok(ReadData::Zeroes);
            }
            let mut buffer = buffer_for(range).await?;
            local.shard.borrow().read(offset, &mut buffer);
            return Ok(ReadData::Buffer(buffer));
        }
        let mut buffer = buffer_for(range).await?;
        let mut contents = RangeContents::Unwritten;
        for (owner, offset, buffer_offset, len) in local.split_by_stripe(range) {
            let operation = Operation::Read { buffer, buffer_offset, len, offset };
            let outcome = if owner == local.core {
                local.execute(operation)
            } else {
                local.link.call(owner, operation).await
            };
            if outcome.result? == RangeContents::Data {
                contents = RangeContents::Data;
            }
            buffer = outcome.buffer.ok_or(BackendError::NotReady)?;
        }
        Ok(if contents == RangeContents::Data { ReadData::Buffer(buffer) } else { ReadData::Zeroes })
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
        let mut buffer = data.into_buffer().await.ok_or(BackendError::NotReady)?;
        for (owner, offset, buffer_offset, len) in local.split_by_stripe(range) {
            let operation = Operation::Write { buffer, buffer_offset, len, offset, cancel: cancel.clone() };
            let outcome = if owner == local.core {
                local.execute(operation)
            } else {
                local.link.call(owner, operation).await
            };
            outcome.result?;
            buffer = outcome.buffer.ok_or(BackendError::NotReady)?;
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
                local.link.call(core, Operation::Clear { range, cancel: cancel.clone() }).await.result?;
            }
        }
        Ok(())
    }
}
