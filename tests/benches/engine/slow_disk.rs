//! Emulated disks with a fixed latency and no CPU cost. On a small machine, loop devices would compete with the engine
//! and each other for CPU.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::{Disk, DiskError, DiskFull, DiskGeometry, Instant, World};
use ashlar_reactor::world::{AnyDevice, AnyDisk, ReactorWorld};
use ashlar_reactor::{FrozenBuf, IoBuf};
use futures_util::future::join;

use crate::fixture::OpenDevice;

/// Service time of one I/O.
pub(crate) const LATENCY: Duration = Duration::from_micros(80);
/// Number of I/Os that a disk services concurrently.
pub(crate) const PARALLELISM: usize = 2;

/// The reactor's `World` with [`SlowDisk`] as its disk type.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SlowWorld;

/// A disk that delays each read and write.
#[derive(Debug, Clone)]
pub(crate) struct SlowDisk {
    disk: AnyDisk,
    /// Completion times of the most recently accepted I/Os, earliest first.
    busy: Rc<Cell<[Instant; PARALLELISM]>>,
}

impl SlowDisk {
    async fn delayed<T>(&self, work: impl Future<Output = T>) -> T {
        let now = ReactorWorld.now();
        let mut busy = self.busy.get();
        let end = busy[0].max(now) + LATENCY;
        busy[0] = end;
        busy.sort_unstable();
        self.busy.set(busy);
        let (output, ()) = join(work, ReactorWorld.sleep(end - now)).await;
        output
    }
}

impl OpenDevice for SlowWorld {
    fn open(device: &AnyDevice) -> io::Result<SlowDisk> {
        Ok(SlowDisk { disk: device.open()?, busy: Rc::default() })
    }
}

impl World for SlowWorld {
    type Disk = SlowDisk;
    type Buffer = IoBuf;

    fn now(&self) -> Instant {
        ReactorWorld.now()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        ReactorWorld.sleep(duration)
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        ReactorWorld.spawn(task);
    }

    fn yield_now(&self) -> impl Future<Output = ()> {
        ReactorWorld.yield_now()
    }

    fn random(&self) -> u64 {
        ReactorWorld.random()
    }

    fn buffer(&self, blocks: usize) -> impl Future<Output = IoBuf> {
        ReactorWorld.buffer(blocks)
    }

    fn spare_buffer(&self, blocks: usize) -> IoBuf {
        ReactorWorld.spare_buffer(blocks)
    }

    const MAX_BUFFER_BLOCKS: usize = ReactorWorld::MAX_BUFFER_BLOCKS;
}

impl Disk for SlowDisk {
    type Buffer = IoBuf;

    fn geometry(&self) -> DiskGeometry {
        self.disk.geometry()
    }

    async fn read(&self, block: u64, buffer: IoBuf) -> (Result<(), DiskError>, IoBuf) {
        self.delayed(self.disk.read(block, buffer)).await
    }

    async fn write(&self, block: u64, data: FrozenBuf) -> Result<(), DiskError> {
        self.delayed(self.disk.write(block, data)).await
    }

    async fn flush(&self) -> Result<(), DiskError> {
        self.disk.flush().await
    }

    async fn reserve(&self, blocks: Range<u64>) -> Result<(), DiskFull> {
        self.disk.reserve(blocks).await
    }

    async fn discard(&self, blocks: Range<u64>) -> Result<(), DiskError> {
        self.disk.discard(blocks).await
    }
}
