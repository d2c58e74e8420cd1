//! Device settings and I/O statistics.

use std::time::Duration;

use ashlar_io::{DiskGeometry, Tearing};

use crate::random::Random;

/// A latency distribution: a minimum plus uniform jitter. The jitter is 10 times larger for 2% of operations and 100
/// times larger for 0.1%, to model SSD garbage collection.
#[derive(Debug, Clone, Copy)]
pub struct Latency {
    /// Minimum latency.
    pub min: Duration,
    /// Maximum normal jitter.
    pub jitter: Duration,
}

impl Latency {
    /// Creates a distribution from values in microseconds.
    pub const fn micros(min: u64, jitter: u64) -> Self {
        Self { min: Duration::from_micros(min), jitter: Duration::from_micros(jitter) }
    }

    pub(crate) fn sample(&self, random: &mut Random) -> u64 {
        let factor = match random.below(1000) {
            0 => 100,
            1..=20 => 10,
            _ => 1,
        };
        self.min.as_nanos() as u64 + random.below(self.jitter.as_nanos() as u64 * factor + 1)
    }
}

/// Characteristics of a simulated device.
#[derive(Debug, Clone)]
pub struct DeviceSettings {
    /// Size and capabilities.
    pub geometry: DiskGeometry,
    pub read: Latency,
    pub write: Latency,
    /// Additional latency of a read or write, per block.
    pub transfer: Duration,
    /// Time for which each block of a read or write occupies a bus that all channels share, before it enters a channel.
    /// Limits the device's bandwidth, unless it is zero.
    pub bus: Duration,
    pub flush: Latency,
    pub discard: Latency,
    /// Number of operations processed in parallel. Further operations are queued.
    pub channels: usize,
    /// Maximum time for which an operation can stay in flight after its process dies.
    pub late_max: Duration,
}

impl DeviceSettings {
    /// Returns settings for a fast device with atomic block writes and no volatile cache.
    pub fn durable(blocks: u64) -> Self {
        Self {
            geometry: DiskGeometry {
                blocks,
                volatile_cache: false,
                fua: false,
                tearing: Tearing::Atomic,
                discard: true,
                sparse: false,
            },
            read: Latency::micros(60, 40),
            write: Latency::micros(10, 20),
            flush: Latency::micros(5, 5),
            discard: Latency::micros(20, 200),
            transfer: Duration::ZERO,
            bus: Duration::ZERO,
            channels: 8,
            late_max: Duration::from_secs(8),
        }
    }

    /// Returns settings for a device backed by a sparse file.
    pub fn sparse(blocks: u64) -> Self {
        let mut this = Self::durable(blocks);
        this.geometry.sparse = true;
        this
    }

    /// Returns settings for a device with a volatile cache and slow flushes.
    pub fn volatile(blocks: u64) -> Self {
        let mut this = Self::durable(blocks);
        this.geometry.volatile_cache = true;
        this.flush = Latency::micros(500, 2000);
        this
    }
}

/// I/O statistics of one zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IoCounts {
    /// Read operations.
    pub reads: u64,
    /// Write operations.
    pub writes: u64,
    pub blocks_read: u64,
    pub blocks_written: u64,
}
