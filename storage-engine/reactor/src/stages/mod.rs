//! Latency of host reads and writes by processing stage and I/O size. Each core records its own histograms; any thread
//! can read them.

mod histograms;

use std::time::Duration;

pub(crate) use histograms::StageLatencies;
pub use histograms::{Direction, Size, Stage, Stages};

/// Records a stage's latency on the current core.
///
/// # Panics
/// If called outside a data core.
#[inline]
pub fn record(stage: Stage, direction: Direction, bytes: usize, elapsed: Duration) {
    record_ns(stage, direction, bytes, elapsed.as_nanos() as u64);
}

/// Like [`record`], but spares a caller that has nanoseconds the divisions of a [`Duration`].
#[inline]
pub(crate) fn record_ns(stage: Stage, direction: Direction, bytes: usize, elapsed_ns: u64) {
    crate::context::with_core(|core| core.remote.stages.record(stage, direction, bytes, elapsed_ns));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Histogram;
    use crate::{Cores, CoresConfig};

    #[test]
    fn latencies_are_grouped_by_size_and_summed_over_cores() {
        let cores = Cores::start(&CoresConfig::unpinned(2)).expect("start cores");
        let handle = cores.handle();
        for core in handle.ids() {
            let reply = handle.run_on(core, || async {
                for bytes in [512, 4096, 4097, 65_536, 65_537] {
                    record(Stage::Device, Direction::Write, bytes, Duration::from_micros(1));
                }
            });
            reply.wait().expect("run on core");
        }
        let stages = handle.stages();
        let count = |size| stages.get(Stage::Device, Direction::Write, size).buckets.iter().sum::<u64>();
        assert_eq!(Size::ALL.map(count), [4, 4, 2]);
        assert_eq!(*stages.get(Stage::Device, Direction::Read, Size::Block), Histogram::default());
        cores.stop(Duration::from_secs(1)).expect("stop cores without leaks");
    }
}
