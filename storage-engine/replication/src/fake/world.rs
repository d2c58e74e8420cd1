//! A single-threaded [`World`] for tests, with virtual time and FIFO task scheduling.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::{Future, poll_fn};
use std::ops::{Deref, DerefMut, Range};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use ashlar_io::{
    BLOCK_BYTES, Buffer, Bug, Data, Disk, DiskError, DiskFull, DiskGeometry, Instant, Tearing, World,
};
use parking_lot::Mutex;
use rand::{RngCore, SeedableRng};
use rand_xoshiro::SplitMix64;

/// Number of executor steps after which a test is considered stuck.
const STEPS_MAX: u64 = 10_000_000;

#[derive(Debug)]
pub(crate) struct Bytes(Vec<u8>);

impl Deref for Bytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for Bytes {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl Buffer for Bytes {
    type Data = SharedBytes;

    fn freeze(self) -> SharedBytes {
        let range = 0..self.0.len();
        SharedBytes { bytes: Arc::from(self.0), range }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct SharedBytes {
    bytes: Arc<[u8]>,
    range: Range<usize>,
}

impl Deref for SharedBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.range.clone()]
    }
}

impl Data for SharedBytes {
    fn slice(&self, part: Range<usize>) -> Self {
        let start = self.range.start;
        Self { bytes: Arc::clone(&self.bytes), range: start + part.start..start + part.end }
    }
}

/// Placeholder disk. Replication never accesses a disk directly.
#[derive(Debug, Clone)]
pub(crate) struct NoDisk;

impl Disk for NoDisk {
    type Buffer = Bytes;

    fn geometry(&self) -> DiskGeometry {
        DiskGeometry {
            blocks: 0,
            volatile_cache: false,
            tearing: Tearing::Atomic,
            discard: false,
            sparse: false,
        }
    }

    async fn read(&self, _block: u64, buffer: Bytes) -> (Result<(), DiskError>, Bytes) {
        (Ok(()), buffer)
    }

    async fn write(&self, _block: u64, _data: SharedBytes) -> Result<(), DiskError> {
        Ok(())
    }

    async fn flush(&self) -> Result<(), DiskError> {
        Ok(())
    }

    async fn reserve(&self, _: Range<u64>) -> Result<(), DiskFull> {
        Ok(())
    }

    async fn discard(&self, _blocks: Range<u64>) -> Result<(), DiskError> {
        Ok(())
    }
}

type Task = Pin<Box<dyn Future<Output = ()>>>;

#[derive(Default)]
struct Inner {
    now: Cell<u64>,
    tasks: RefCell<BTreeMap<u64, Task>>,
    next: Cell<u64>,
    woken: Arc<Mutex<VecDeque<u64>>>,
    timers: RefCell<BTreeMap<(u64, u64), Waker>>,
    /// Whether the buffer pool is exhausted.
    exhausted: Cell<bool>,
    random: Cell<u64>,
    bug: Option<Bug>,
}

#[derive(Clone, Default)]
pub(crate) struct TestWorld(Rc<Inner>);

struct TaskWaker {
    id: u64,
    woken: Arc<Mutex<VecDeque<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = self.woken.lock();
        if !woken.contains(&self.id) {
            woken.push_back(self.id);
        }
    }
}

/// Task ID of the test body.
const MAIN: u64 = u64::MAX;

impl TestWorld {
    /// Runs a test to completion. Time advances to the next timer whenever no task is runnable.
    pub(crate) fn run<T>(&self, test: impl Future<Output = T>) -> T {
        let mut test = pin!(test);
        self.waker(MAIN).wake();
        for _ in 0..STEPS_MAX {
            let next = self.0.woken.lock().pop_front();
            match next {
                Some(MAIN) => {
                    let waker = self.waker(MAIN);
                    if let Poll::Ready(out) = test.as_mut().poll(&mut Context::from_waker(&waker)) {
                        return out;
                    }
                }
                Some(id) => {
                    let Some(mut task) = self.0.tasks.borrow_mut().remove(&id) else { continue };
                    let waker = self.waker(id);
                    if task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                        self.0.tasks.borrow_mut().insert(id, task);
                    }
                }
                None => {
                    let timer = self.0.timers.borrow_mut().pop_first();
                    let ((at, _), waker) = timer.expect("deadlock: no runnable task and no timer");
                    self.0.now.set(at.max(self.0.now.get()));
                    waker.wake();
                }
            }
        }
        panic!("test exceeded the step limit");
    }

    /// Starts or stops simulating buffer pool exhaustion.
    pub(crate) fn set_buffers_exhausted(&self, exhausted: bool) {
        self.0.exhausted.set(exhausted);
    }

    /// Advances time without running any task, as if the process were suspended.
    pub(crate) fn stall(&self, duration: Duration) {
        self.0.now.set((self.now() + duration).as_ns());
    }

    fn waker(&self, id: u64) -> Waker {
        Waker::from(Arc::new(TaskWaker { id, woken: Arc::clone(&self.0.woken) }))
    }

    fn next_id(&self) -> u64 {
        let id = self.0.next.get();
        self.0.next.set(id + 1);
        id
    }
}

impl World for TestWorld {
    type Disk = NoDisk;
    type Buffer = Bytes;

    fn now(&self) -> Instant {
        Instant::from_ns(self.0.now.get())
    }

    async fn sleep(&self, duration: Duration) {
        let due = self.now() + duration;
        let timer_id = self.next_id();
        poll_fn(|context| {
            if self.now() >= due {
                return Poll::Ready(());
            }
            self.0.timers.borrow_mut().insert((due.as_ns(), timer_id), context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let id = self.next_id();
        self.0.tasks.borrow_mut().insert(id, Box::pin(task));
        self.waker(id).wake();
    }

    async fn yield_now(&self) {
        let mut yielded = false;
        poll_fn(|context| {
            if std::mem::replace(&mut yielded, true) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    fn random(&self) -> u64 {
        let next = SplitMix64::seed_from_u64(self.0.random.get()).next_u64();
        self.0.random.set(next);
        next
    }

    async fn buffer(&self, blocks: usize) -> Bytes {
        while self.0.exhausted.get() {
            self.sleep(Duration::from_millis(1)).await;
        }
        self.spare_buffer(blocks)
    }

    fn spare_buffer(&self, blocks: usize) -> Bytes {
        Bytes(vec![0xee; blocks * BLOCK_BYTES])
    }

    const MAX_BUFFER_BLOCKS: usize = 64;

    fn bug(&self, bug: Bug) -> bool {
        self.0.bug == Some(bug)
    }
}
