//! Concurrent load generator and its measurements.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_reactor::{next_iteration, now, spawn_join};
use procfs_core::FromRead;
use procfs_core::process::{Schedstat, Stat};
use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::fixture::{Fixture, OpenDevice, Workload};

/// Operations between yields to the reactor.
const YIELD_EVERY: u64 = 32;

/// Stop condition for a load.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Until {
    /// Stop after this many seconds.
    Seconds(u64),
    /// Stop after this many operations.
    Count(u64),
}

/// Measurements from one run.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Point {
    pub(crate) operations: f64,
    pub(crate) seconds: f64,
    pub(crate) user_seconds: f64,
    pub(crate) cpu_seconds: f64,
    /// Journal blocks written per replica.
    pub(crate) journal_writes: f64,
    /// Other metadata writes per replica.
    pub(crate) metadata: f64,
}

/// Chooses random blocks cheaply, to keep the generator out of the measurement.
struct BlockPicker(Cell<u64>);

impl BlockPicker {
    fn below(&self, bound: u64) -> u64 {
        let next = SplitMix64::seed_from_u64(self.0.get()).next_u64();
        self.0.set(next);
        ((u128::from(next) * u128::from(bound)) >> 64) as u64
    }
}

/// The CPU time of a thread.
struct CpuTime {
    /// Has a resolution of 10 ms.
    user_s: f64,
    total_s: f64,
}

fn times() -> CpuTime {
    let ticks = Stat::from_file("/proc/thread-self/stat").map_or(0, |stat| stat.utime);
    let ns = Schedstat::from_file("/proc/thread-self/schedstat").map_or(0, |stat| stat.sum_exec_runtime);
    CpuTime { user_s: ticks as f64 / 100.0, total_s: ns as f64 / 1e9 }
}

/// Runs `work` on random blocks of the fixture's span, with `depth` operations in flight.
pub(crate) async fn run<W: OpenDevice>(
    fixture: &Rc<Fixture<W>>,
    work: Workload,
    depth: usize,
    until: Until,
) -> Result<Point, String> {
    let start_time = now();
    let start_cpu = times();
    let start_writes = fixture.metadata_writes();
    let done = Rc::new(Cell::new(0u64));
    let should_continue = move |done: u64| match until {
        Until::Seconds(seconds) => now() < start_time + Duration::from_secs(seconds),
        Until::Count(count) => done < count,
    };
    let workers: Vec<_> = (0..depth)
        .map(|worker| {
            let fixture = Rc::clone(fixture);
            let done = Rc::clone(&done);
            spawn_join(async move {
                let rng = BlockPicker(Cell::new(worker as u64 * 7919 + 1));
                while should_continue(done.get()) {
                    done.set(done.get() + 1);
                    // Memory devices never block. Without a yield, one worker would starve the others and the clock
                    // would not advance.
                    if done.get().is_multiple_of(YIELD_EVERY) {
                        next_iteration().await;
                    }
                    fixture.operation(work, rng.below(fixture.span.blocks)).await?;
                }
                Ok::<_, String>(())
            })
        })
        .collect();
    for worker in workers {
        worker.await.map_err(|error| error.to_string())??;
    }
    let end_cpu = times();
    let end_writes = fixture.metadata_writes();
    Ok(Point {
        operations: done.get() as f64,
        seconds: (now() - start_time).as_secs_f64(),
        user_seconds: end_cpu.user_s - start_cpu.user_s,
        cpu_seconds: end_cpu.total_s - start_cpu.total_s,
        journal_writes: end_writes.journal - start_writes.journal,
        metadata: end_writes.tables - start_writes.tables,
    })
}

impl Point {
    /// Returns operations per second.
    pub(crate) fn iops(&self) -> f64 {
        self.operations / self.seconds
    }

    /// Returns CPU time per operation, in microseconds.
    pub(crate) fn cpu_us(&self) -> f64 {
        self.cpu_seconds * 1e6 / self.operations
    }
}
