//! Arithmetic on the counters of host commands.

use std::time::Duration;

use ashlar_proto::control::v1::IoInterval;
use ashlar_proto::v1::{IoRates, VolumeLoad};

fn combine(a: &VolumeLoad, b: &VolumeLoad, operation: impl Fn(u64, u64) -> u64) -> VolumeLoad {
    VolumeLoad {
        reads: operation(a.reads, b.reads),
        writes: operation(a.writes, b.writes),
        read_bytes: operation(a.read_bytes, b.read_bytes),
        written_bytes: operation(a.written_bytes, b.written_bytes),
        reads_ns: operation(a.reads_ns, b.reads_ns),
        writes_ns: operation(a.writes_ns, b.writes_ns),
    }
}

pub(super) fn add(sum: &mut VolumeLoad, more: &VolumeLoad) {
    *sum = combine(sum, more, u64::saturating_add);
}

/// Returns the increase between two readings. If the volume was exported again, its counters have restarted from 0.
pub(super) fn increase(before: &VolumeLoad, now: &VolumeLoad) -> VolumeLoad {
    if now.reads < before.reads || now.writes < before.writes {
        return *now;
    }
    combine(now, before, u64::saturating_sub)
}

pub(super) fn is_idle(load: &VolumeLoad) -> bool {
    load.reads == 0 && load.writes == 0
}

pub(super) fn to_proto(elapsed: Duration, load: VolumeLoad) -> IoInterval {
    IoInterval { elapsed_ns: u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX), load: Some(load) }
}

/// The sum of the rates of intervals that different nodes have measured at about the same time.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RateSum {
    /// Without the latencies, which cannot be added.
    rates: IoRates,
    commands: VolumeLoad,
}

impl RateSum {
    pub(super) fn add(&mut self, interval: &IoInterval) {
        let load = interval.load.unwrap_or_default();
        let seconds = interval.elapsed_ns.max(1) as f64 / 1e9;
        self.rates.read_iops += load.reads as f64 / seconds;
        self.rates.write_iops += load.writes as f64 / seconds;
        self.rates.read_bytes_per_second += load.read_bytes as f64 / seconds;
        self.rates.write_bytes_per_second += load.written_bytes as f64 / seconds;
        add(&mut self.commands, &load);
    }

    pub(super) fn is_idle(&self) -> bool {
        is_idle(&self.commands)
    }

    pub(super) fn rates(&self) -> IoRates {
        let mean_seconds = |sum_ns: u64, count: u64| (count > 0).then(|| sum_ns as f64 / count as f64 / 1e9);
        IoRates {
            read_latency_seconds: mean_seconds(self.commands.reads_ns, self.commands.reads),
            write_latency_seconds: mean_seconds(self.commands.writes_ns, self.commands.writes),
            ..self.rates
        }
    }
}
