//! A load of many workers, and what it comes to.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_reactor::{next_turn, now, spawn_join};
use procfs_core::FromRead;
use procfs_core::process::{Schedstat, Stat};
use rand::{RngCore, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::rig::{Opens, Rig, Work};

/// Operations between looks at the clock.
const TURN: u64 = 32;

/// When a load ends.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Until {
    /// After so many seconds.
    Seconds(u64),
    /// After so many operations.
    Count(u64),
}

/// What one load came to.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Point {
    pub(crate) operations: f64,
    pub(crate) seconds: f64,
    pub(crate) user_seconds: f64,
    pub(crate) cpu_seconds: f64,
    /// Journal blocks of each replica.
    pub(crate) journal_writes: f64,
    /// Other metadata of each replica.
    pub(crate) metadata: f64,
}

/// A generator that is good enough to spread work, and cheap.
struct Spread(Cell<u64>);

impl Spread {
    fn below(&self, bound: u64) -> u64 {
        let next = SplitMix64::seed_from_u64(self.0.get()).next_u64();
        self.0.set(next);
        ((u128::from(next) * u128::from(bound)) >> 64) as u64
    }
}

/// User and all processor time of this thread, in seconds. The kernel counts user time in ticks of 10 ms.
fn times() -> (f64, f64) {
    let ticks = Stat::from_file("/proc/thread-self/stat").map_or(0, |stat| stat.utime);
    let ns = Schedstat::from_file("/proc/thread-self/schedstat").map_or(0, |stat| stat.sum_exec_runtime);
    (ticks as f64 / 100.0, ns as f64 / 1e9)
}

/// What callgrind counts lies between these two: it is told their names (`ops/scripts/bench instructions`).
#[inline(never)]
fn measuring_begins() {
    std::hint::black_box(());
}

#[inline(never)]
fn measuring_ends() {
    std::hint::black_box(());
}

/// Does `work` all over the rig's span, `depth` operations at a time.
pub(crate) async fn run<W: Opens>(
    rig: &Rc<Rig<W>>,
    work: Work,
    depth: usize,
    until: Until,
) -> Result<Point, String> {
    let began = now();
    let (user, cpu) = times();
    let (journal, tables) = rig.metadata_writes();
    measuring_begins();
    let done = Rc::new(Cell::new(0u64));
    let goes_on = move |done: u64| match until {
        Until::Seconds(seconds) => now() < began + Duration::from_secs(seconds),
        Until::Count(count) => done < count,
    };
    let workers: Vec<_> = (0..depth)
        .map(|worker| {
            let (rig, done) = (Rc::clone(rig), Rc::clone(&done));
            spawn_join(async move {
                let spread = Spread(Cell::new(worker as u64 * 7919 + 1));
                while goes_on(done.get()) {
                    done.set(done.get() + 1);
                    // Memory is never waited for: without this one worker would go on alone, and the clock stand still.
                    if done.get().is_multiple_of(TURN) {
                        next_turn().await;
                    }
                    rig.operation(work, spread.below(rig.span.blocks)).await?;
                }
                Ok::<_, String>(())
            })
        })
        .collect();
    for worker in workers {
        worker.await.map_err(|error| error.to_string())??;
    }
    measuring_ends();
    let (user_end, cpu_end) = times();
    let (journal_end, tables_end) = rig.metadata_writes();
    Ok(Point {
        operations: done.get() as f64,
        seconds: (now() - began).as_secs_f64(),
        user_seconds: user_end - user,
        cpu_seconds: cpu_end - cpu,
        journal_writes: journal_end - journal,
        metadata: tables_end - tables,
    })
}

impl Point {
    /// Operations per second.
    pub(crate) fn iops(&self) -> f64 {
        self.operations / self.seconds
    }

    /// Processor time of an operation.
    pub(crate) fn cpu_us(&self) -> f64 {
        self.cpu_seconds * 1e6 / self.operations
    }
}

/// The value in the middle of what `value` says of each.
pub(crate) fn median<T>(points: &[T], value: impl Fn(&T) -> f64) -> f64 {
    let mut values: Vec<f64> = points.iter().map(value).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(f64::NAN)
}
