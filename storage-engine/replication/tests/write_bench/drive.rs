//! The modeled drives. Their latencies are constant, and all of them read a block in 80 µs.

use std::time::Duration;

use ashlar_io::Tearing;
use ashlar_sim::disk::{DeviceSettings, Latency};

/// Write latency of one block on an idle drive.
const WRITE_LATENCY: Duration = Duration::from_micros(20);
const READ_LATENCY: Duration = Duration::from_micros(80);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Drive {
    /// Has power-loss protection, 8 channels and 4 GB/s, which makes 421,000 writes per second.
    Protected,
    /// Has a volatile cache, 1 GB/s and no Force Unit Access. A flush takes 1 ms and does not delay writes.
    Consumer,
    /// Like `Protected`, without atomic 4 KiB writes.
    TearingProtected,
    /// Like `Consumer`, without atomic 4 KiB writes.
    TearingConsumer,
}

impl Drive {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Protected => "protected",
            Self::Consumer => "consumer",
            Self::TearingProtected => "protected, tears",
            Self::TearingConsumer => "consumer, tears",
        }
    }

    pub(super) fn settings(self, blocks: u64) -> DeviceSettings {
        let mut settings = match self {
            Self::Protected | Self::TearingProtected => {
                DeviceSettings { bus: Duration::from_nanos(1024), ..DeviceSettings::durable(blocks) }
            }
            Self::Consumer | Self::TearingConsumer => DeviceSettings {
                bus: Duration::from_nanos(4096),
                flush: Latency::micros(1000, 0),
                // More than the bus can keep busy, so that a flush always finds one.
                channels: 32,
                ..DeviceSettings::volatile(blocks)
            },
        };
        settings.write = Latency { min: WRITE_LATENCY - settings.bus, jitter: Duration::ZERO };
        settings.read = Latency { min: READ_LATENCY - settings.bus, jitter: Duration::ZERO };
        if matches!(self, Self::TearingProtected | Self::TearingConsumer) {
            settings.geometry.tearing = Tearing::Torn;
        }
        settings
    }

    /// Returns the rate of 4 KiB writes that saturates the drive.
    pub(super) fn raw_iops(self) -> f64 {
        let settings = self.settings(0);
        let of_channels = settings.channels as f64 / settings.write.min.as_secs_f64();
        of_channels.min(1.0 / settings.bus.as_secs_f64())
    }
}
