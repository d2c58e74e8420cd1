//! Adds up reads and writes, and converts them to rates and mean latencies.

use std::collections::BTreeMap;

use ashlar_proto::control::v1::{HostIo, IoCounts, IoKind};
use ashlar_proto::v1::IoRates;

pub(super) fn add(sum: &mut IoCounts, more: &IoCounts) {
    sum.reads = sum.reads.saturating_add(more.reads);
    sum.writes = sum.writes.saturating_add(more.writes);
    sum.read_bytes = sum.read_bytes.saturating_add(more.read_bytes);
    sum.written_bytes = sum.written_bytes.saturating_add(more.written_bytes);
    sum.reads_ns = sum.reads_ns.saturating_add(more.reads_ns);
    sum.writes_ns = sum.writes_ns.saturating_add(more.writes_ns);
}

/// Returns `None` for flushes, which have no rates.
fn counts(io: &HostIo) -> Option<IoCounts> {
    let none = IoCounts::default();
    match io.kind() {
        IoKind::Read => {
            Some(IoCounts { reads: io.count, read_bytes: io.bytes, reads_ns: io.total_ns, ..none })
        }
        IoKind::Write => {
            Some(IoCounts { writes: io.count, written_bytes: io.bytes, writes_ns: io.total_ns, ..none })
        }
        IoKind::Flush | IoKind::Unspecified => None,
    }
}

pub(crate) fn total(hosts: &[HostIo]) -> IoCounts {
    let mut sum = IoCounts::default();
    for more in hosts.iter().filter_map(counts) {
        add(&mut sum, &more);
    }
    sum
}

/// Returns the counts of the volumes that have reads or writes, by UUID.
pub(crate) fn by_volume(hosts: &[HostIo]) -> BTreeMap<&str, IoCounts> {
    let mut sums = BTreeMap::<&str, IoCounts>::new();
    for io in hosts {
        if let Some(more) = counts(io) {
            add(sums.entry(&io.volume).or_default(), &more);
        }
    }
    sums
}

pub(crate) fn per_second(count: u64, elapsed_ns: u64) -> f64 {
    count as f64 / (elapsed_ns.max(1) as f64 / 1e9)
}

/// The sum of the rates of intervals that different nodes have measured at about the same time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RateSum {
    /// Without the latencies, which cannot be added.
    rates: IoRates,
    commands: IoCounts,
}

impl RateSum {
    pub(crate) fn add(&mut self, counts: &IoCounts, elapsed_ns: u64) {
        self.rates.read_iops += per_second(counts.reads, elapsed_ns);
        self.rates.write_iops += per_second(counts.writes, elapsed_ns);
        self.rates.read_bytes_per_second += per_second(counts.read_bytes, elapsed_ns);
        self.rates.write_bytes_per_second += per_second(counts.written_bytes, elapsed_ns);
        add(&mut self.commands, counts);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.commands.reads == 0 && self.commands.writes == 0
    }

    pub(crate) fn rates(&self) -> IoRates {
        let mean_seconds = |sum_ns: u64, count: u64| (count > 0).then(|| sum_ns as f64 / count as f64 / 1e9);
        IoRates {
            read_latency_seconds: mean_seconds(self.commands.reads_ns, self.commands.reads),
            write_latency_seconds: mean_seconds(self.commands.writes_ns, self.commands.writes),
            ..self.rates
        }
    }
}
