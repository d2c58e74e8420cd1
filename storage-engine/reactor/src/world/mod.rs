//! The production implementation of the `ashlar_io` traits, on io_uring.
//!
//! | module | contents |
//! |---|---|
//! | `device` | exclusive access to a file or block device |
//! | `blank` | whether a device holds data |
//! | `atomicity` | whether a 4 KiB write is atomic on power loss (PROTOCOL S2) |
//! | `nvme` | querying an NVMe device for its atomic write units |
//! | `disk` | per-core I/O on a file or block device |
//! | `memory`, `memory_chunk` | an in-memory disk |
//! | `any` | dispatch between file and memory disks |
//! | `metrics` | disk latency and error counters |
//! | `link` | connections to other nodes |
//! | `records` | the batched, protected byte stream under a link |
//! | `framing` | record formats: TLS, or a checksum |

mod any;
mod atomicity;
mod blank;
mod device;
mod discard;
mod disk;
mod framing;
mod link;
mod medium;
mod memory;
mod memory_chunk;
mod metrics;
mod nvme;
mod records;

use std::future::Future;
use std::ops::Range;
use std::time::Duration;

use ashlar_io::trace::Step;
use ashlar_io::{BLOCK_BYTES, Buffer, Data, Instant, World};

pub use any::{AnyDevice, AnyDisk};
pub use blank::{describe_data, signature_offsets};
pub use device::{ClaimError, FileDevice};
pub use disk::FileDisk;
pub use link::{TcpDialer, TcpLink};
pub use medium::medium;
pub use memory::MemoryDisk;
pub use metrics::DiskCounts;

use crate::buffer::{CLASS_BYTES, IoBuf};
use crate::frozen::FrozenBuf;

impl Buffer for IoBuf {
    type Data = FrozenBuf;

    #[inline]
    fn freeze(self) -> FrozenBuf {
        IoBuf::freeze(self)
    }
}

impl Data for FrozenBuf {
    fn slice(&self, range: Range<usize>) -> Self {
        let whole_blocks = range.start.is_multiple_of(BLOCK_BYTES) && range.end.is_multiple_of(BLOCK_BYTES);
        assert!(whole_blocks, "range {range:?} is not block-aligned");
        self.subrange(range)
    }
}

/// The [`World`] backed by the current data core.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReactorWorld;

impl World for ReactorWorld {
    type Disk = AnyDisk;
    type Buffer = IoBuf;

    #[inline]
    fn now(&self) -> Instant {
        crate::now()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        crate::sleep(duration)
    }

    #[inline(always)]
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        crate::spawn(task);
    }

    #[inline(always)]
    fn spawn_with<F: Future<Output = ()> + 'static>(&self, create: impl FnOnce() -> F) {
        crate::context::with_core(|core| core.spawn(create));
    }

    #[inline(always)]
    fn spawn_now<F: Future<Output = ()> + 'static>(&self, create: impl FnOnce() -> F) {
        crate::spawn_now_with(create);
    }

    fn yield_now(&self) -> impl Future<Output = ()> {
        crate::next_iteration()
    }

    fn drained(&self) -> impl Future<Output = ()> {
        crate::drained()
    }

    fn random(&self) -> u64 {
        crate::sys::random()
    }

    async fn buffer(&self, blocks: usize) -> IoBuf {
        // The target bounds what each host holds, and waiting here would let one host stall the others.
        self.spare_buffer(blocks)
    }

    fn spare_buffer(&self, blocks: usize) -> IoBuf {
        IoBuf::allocate(blocks * BLOCK_BYTES)
    }

    #[inline]
    fn is_traced(&self, sequence: u64) -> bool {
        crate::trace::is_traced(sequence)
    }

    #[cfg(target_arch = "x86_64")]
    #[inline]
    fn prefetch<T>(value: &T) {
        use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
        const CACHE_LINE_BYTES: usize = 64;
        // The value may start anywhere in a cache line that its alignment permits.
        let span = size_of::<T>() + CACHE_LINE_BYTES.saturating_sub(align_of::<T>());
        for offset in (0..span).step_by(CACHE_LINE_BYTES) {
            // SAFETY: every x86-64 CPU has SSE, and a prefetch of any address has no visible effect.
            unsafe { _mm_prefetch::<_MM_HINT_T1>(std::ptr::from_ref(value).wrapping_byte_add(offset).cast()) }
        }
    }

    fn record_step(&self, step: Step) {
        crate::trace::record(step);
    }

    const MAX_BUFFER_BLOCKS: usize = CLASS_BYTES[CLASS_BYTES.len() - 1] / BLOCK_BYTES;
}
