//! A thread's io_uring and what is registered with it. The cores that the thread runs share all of it.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use io_uring::{IoUring, opcode, squeue, types};

use super::remote::{Counters, RemoteThread, Request, RingRequest};
use crate::arena::Arena;
use crate::context;
use crate::core_id::CoreId;
use crate::error::Error;
use crate::limits::{
    COMPLETION_ENTRIES, FIXED_FILES, KERNEL_WORKERS_MAX, LOCK_ATTEMPTS, LOCK_BACKOFF, SUBMISSION_ENTRIES,
};
use crate::net::provided::ProvidedBuffers;
use crate::op_table::{Completion, Key};
use crate::remote::Remote;

/// `user_data` of completions that are discarded.
const IGNORED: u64 = 1 << 63;
/// `user_data` of the read on the wakeup eventfd.
const EVENT_FD: u64 = IGNORED | 1;
/// `user_data` of a wakeup message from another thread's ring.
const PEER: u64 = IGNORED | 2;

pub(crate) struct Ring {
    /// Declared first, so that it is closed before the memory that it refers to is freed.
    io_uring: RefCell<IoUring>,
    pub(crate) index: usize,
    pub(super) remote: Arc<RemoteThread>,
    /// All threads that were started together, including this one.
    pub(crate) threads: Arc<[Arc<RemoteThread>]>,
    /// The cores of all those threads.
    pub(crate) cores: Arc<[Arc<Remote>]>,
    pub(crate) receive_buffers: ProvidedBuffers,
    /// Whether the arena is registered, which enables fixed reads and writes.
    pub(crate) has_registered_buffers: bool,
    free_file_slots: RefCell<Vec<u32>>,
    /// Cores that were parked on this thread, and that another of its cores has given work.
    pub(super) woken_cores: RefCell<Vec<CoreId>>,
    event_fd_value: Box<Cell<u64>>,
    event_fd_armed: Cell<bool>,
}

impl Ring {
    /// Creates the ring of the calling thread, and registers `arena` with it.
    pub(super) fn new(
        index: usize,
        threads: Arc<[Arc<RemoteThread>]>,
        cores: Arc<[Arc<Remote>]>,
        arena: Option<&Arena>,
    ) -> Result<Self, Error> {
        let remote = Arc::clone(&threads[index]);
        let io_uring = retry_on_enomem(create).map_err(|source| Error::Ring { thread: index, source })?;
        let has_registered_buffers = arena.is_some_and(|arena| register_arena(&io_uring, arena, index));
        let free_file_slots = match io_uring.submitter().register_files_sparse(FIXED_FILES) {
            Ok(()) => (0..FIXED_FILES).rev().collect(),
            Err(_) => Vec::new(),
        };
        // The second limit is that of workers for sockets; zero leaves it unchanged.
        io_uring.submitter().register_iowq_max_workers(&mut [KERNEL_WORKERS_MAX, 0]).map_err(|source| {
            Error::Start { thread: index, operation: "allow more kernel workers", source }
        })?;
        let receive_buffers =
            retry_on_enomem(|| ProvidedBuffers::register(&io_uring, &remote)).map_err(|source| {
                Error::Start { thread: index, operation: "register receive buffers", source }
            })?;
        remote.ring_fd.store(io_uring.as_raw_fd(), Ordering::Release);
        Ok(Self {
            io_uring: RefCell::new(io_uring),
            index,
            remote,
            threads,
            receive_buffers,
            has_registered_buffers,
            free_file_slots: RefCell::new(free_file_slots),
            woken_cores: RefCell::new(Vec::with_capacity(cores.len())),
            cores,
            event_fd_value: Box::new(Cell::new(0)),
            event_fd_armed: Cell::new(false),
        })
    }

    #[inline(always)]
    pub(super) fn counters(&self) -> &Counters {
        &self.remote.counters
    }

    /// Queues an entry for submission with the rest of this iteration's batch.
    ///
    /// # Safety
    /// All memory and descriptors that the entry references must stay valid until it completes.
    #[inline]
    pub(crate) unsafe fn push(&self, entry: squeue::Entry) {
        let mut io_uring = self.io_uring.borrow_mut();
        self.counters().submissions.add(1);
        // SAFETY: by this function's contract.
        while unsafe { io_uring.submission().push(&entry) }.is_err() {
            self.submit_full_queue(&io_uring);
        }
    }

    #[cold]
    fn submit_full_queue(&self, io_uring: &IoUring) {
        self.counters().enters.add(1);
        if let Err(error) = io_uring.submit() {
            assert!(is_transient(&error), "data thread {}: io_uring submission failed: {error}", self.index);
        }
    }

    /// Makes sure that a core gets a turn after work has been published to it. Needs no system call of its own.
    #[inline]
    pub(crate) fn wake_core(&self, core: &Remote) {
        match core.parking.claim() {
            None => {}
            Some(thread) if thread == self.index => self.woken_cores.borrow_mut().push(core.id),
            Some(thread) => self.wake_thread(&self.threads[thread], core.id),
        }
    }

    fn wake_thread(&self, thread: &RemoteThread, core: CoreId) {
        if !thread.doorbell.ring(core.index()) {
            return;
        }
        let ring_fd = thread.ring_fd.load(Ordering::Acquire);
        let entry = opcode::MsgRingData::new(types::Fd(ring_fd), 0, PEER, None).build().user_data(IGNORED);
        // A completion would end this thread's sleep at once.
        let entry = entry.flags(squeue::Flags::SKIP_SUCCESS);
        // SAFETY: the message references no memory. If the thread has stopped, the operation fails and the error is
        // ignored.
        unsafe { self.push(entry) };
    }

    /// Puts a descriptor into the fixed file table. Returns its slot, or `None` if the table is full.
    pub(crate) fn register_file(&self, fd: RawFd) -> Option<u32> {
        let slot = *self.free_file_slots.borrow().last()?;
        self.io_uring.borrow().submitter().register_files_update(slot, &[fd]).ok()?;
        self.free_file_slots.borrow_mut().pop()
    }

    /// Carries out a request on the ring of `thread`: at once if that is this one, and otherwise soon.
    #[inline]
    pub(crate) fn request(&self, thread: usize, request: RingRequest) {
        if thread == self.index {
            self.execute(request);
        } else {
            self.threads[thread].send(Request::Ring(request));
        }
    }

    #[inline]
    pub(super) fn execute(&self, request: RingRequest) {
        match request {
            RingRequest::Cancel(key) => self.cancel(key.user_data()),
            RingRequest::ReleaseFile(slot) => self.release_file(slot),
            RingRequest::ReleaseBuffer(index) => self.receive_buffers.release(index),
        }
    }

    fn cancel(&self, user_data: u64) {
        // SAFETY: a cancellation references no memory.
        unsafe { self.push(opcode::AsyncCancel::new(user_data).build().user_data(IGNORED)) };
    }

    fn release_file(&self, slot: u32) {
        if self.io_uring.borrow().submitter().register_files_update(slot, &[-1]).is_ok() {
            self.free_file_slots.borrow_mut().push(slot);
        }
    }

    /// Returns the next completion of a core's operation.
    #[inline]
    pub(super) fn next_completion(&self) -> Option<(Key, Completion)> {
        loop {
            let entry = self.io_uring.borrow_mut().completion().next()?;
            self.counters().completions.add(1);
            match entry.user_data() {
                IGNORED | PEER => {}
                EVENT_FD => self.event_fd_armed.set(false),
                operation => {
                    let completion = Completion { result: entry.result(), flags: entry.flags() };
                    self.receive_buffers.observe(completion);
                    return Some((Key::from_user_data(operation), completion));
                }
            }
        }
    }

    #[inline]
    pub(super) fn has_completions(&self) -> bool {
        !self.io_uring.borrow_mut().completion().is_empty()
    }

    #[inline]
    pub(super) fn needs_enter(&self) -> bool {
        let mut io_uring = self.io_uring.borrow_mut();
        let queue = io_uring.submission();
        !queue.is_empty() || queue.taskrun() || queue.cq_overflow()
    }

    #[inline]
    pub(super) fn enter_if_needed(&self) {
        if self.needs_enter() {
            self.enter(0, None);
        }
    }

    /// Submits the queued entries, and waits up to `limit` for `min_complete` completions.
    pub(super) fn enter(&self, min_complete: usize, limit: Option<Duration>) {
        self.counters().enters.add(1);
        let mut io_uring = self.io_uring.borrow_mut();
        let result = match limit {
            Some(limit) => {
                let time = types::Timespec::from(limit);
                io_uring.submitter().submit_with_args(min_complete, &types::SubmitArgs::new().timespec(&time))
            }
            None => {
                let queued = io_uring.submission().len() as u32;
                const GETEVENTS: u32 = 1;
                // SAFETY: no argument is passed, so the call itself accesses only the ring.
                unsafe {
                    io_uring.submitter().enter::<libc::sigset_t>(queued, min_complete as u32, GETEVENTS, None)
                }
            }
        };
        if let Err(error) = result {
            assert!(is_transient(&error), "data thread {}: io_uring_enter: {error}", self.index);
        }
    }

    /// Lets threads without a ring end a sleep in [`Ring::enter`].
    #[inline]
    pub(super) fn arm_event_fd(&self) {
        if self.event_fd_armed.replace(true) {
            return;
        }
        let fd = types::Fd(self.remote.raw_event_fd());
        let entry = opcode::Read::new(fd, self.event_fd_value.as_ptr().cast(), 8).build().user_data(EVENT_FD);
        // SAFETY: the boxed value and the descriptor in `RemoteThread` both outlive the ring.
        unsafe { self.push(entry) };
    }

    pub(super) fn close(self) {
        debug_assert!(context::try_with_ring(|_| ()).is_none(), "the ring is no longer in use");
        self.remote.ring_fd.store(-1, Ordering::Release);
        if self.event_fd_armed.get() {
            self.cancel(EVENT_FD);
            self.enter(0, None);
        }
    }
}

fn create() -> io::Result<IoUring> {
    IoUring::builder()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag()
        .setup_cqsize(COMPLETION_ENTRIES)
        .build(SUBMISSION_ENTRIES)
}

/// Without CAP_IPC_LOCK, registration may exceed RLIMIT_MEMLOCK. I/O then uses unregistered buffers, which is slightly
/// slower.
fn register_arena(io_uring: &IoUring, arena: &Arena, thread: usize) -> bool {
    if arena.bytes_per_core() == 0 {
        return false;
    }
    // SAFETY: the regions stay mapped until the arena is dropped, which is after all threads have closed their rings.
    let result = unsafe { io_uring.submitter().register_buffers(&arena.regions()) };
    if let Err(error) = &result {
        tracing::warn!(thread, %error,
            "failed to register I/O buffers with io_uring; raise the locked-memory limit (LimitMEMLOCK)");
    }
    result.is_ok()
}

/// Runs a setup step that locks memory, trying up to [`LOCK_ATTEMPTS`] times while it fails with `ENOMEM`.
fn retry_on_enomem<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 1..LOCK_ATTEMPTS {
        match attempt() {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => std::thread::sleep(LOCK_BACKOFF),
            other => return other,
        }
    }
    attempt()
}

fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EINTR | libc::EAGAIN | libc::ENOMEM | libc::EBUSY | libc::ETIME)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_locking_is_retried_only_on_enomem() {
        let mut busy = 2;
        let mut attempts = 0;
        let locked = retry_on_enomem(|| match busy {
            0 => Ok(()),
            _ => {
                busy -= 1;
                Err(io::ErrorKind::OutOfMemory.into())
            }
        });
        assert!(locked.is_ok());
        let other = retry_on_enomem(|| {
            attempts += 1;
            Err::<(), _>(io::ErrorKind::PermissionDenied.into())
        });
        assert!(other.is_err());
        assert_eq!(attempts, 1, "other errors must not be retried");
    }
}
