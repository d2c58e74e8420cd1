//! Decides which thread runs each core of one NUMA node, from a [`Sample`] of counters every [`INTERVAL`].
//!
//! Cores that share a thread call each other without a wakeup, but wait for each other's work. The balancer estimates
//! that wait for each thread as in any queue: `iteration × utilization / (1 − utilization)`. A thread that is 40% busy
//! with iterations of 20 µs has a *delay* of 13 µs. Time in which a thread waits for a CPU is neither work nor idle
//! time: it does not make a light load look heavy, nor a saturated thread on half a CPU look half idle. But it makes
//! the iterations longer, because the work that is queued waits with the thread.
//!
//! - **Split.** If a thread's delay exceeds the threshold in two successive samples, half of its load moves to an
//!   unused thread. Each half can be split again after the next sample, so 12 threads are reached in about 0.3 s. The
//!   heaviest core stays, and idle cores go to the lighter half, so that a light reader does not wait behind a heavy
//!   writer.
//! - **Merge.** At the end of each [`PERIOD`], the two least loaded threads become one, for as long as the delay
//!   predicted from their peaks is below the threshold.
//! - **Rebalance.** If no thread is unused at the end of a period, an overloaded thread passes cores to the one with
//!   the lowest utilization, provided that this is a clear gain.
//!
//! Any load near a threshold would cross it sooner or later by chance. Each thread therefore remembers the *level* of
//! its load, which is its peak over past periods, and treats a change by less than [`NOISE_FACTOR`] as none.

#[cfg(test)]
mod scenarios;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::time::Duration;

/// Time between two samples.
pub(crate) const INTERVAL: Duration = Duration::from_millis(50);

/// Time over which peaks are taken. Bursts that are less far apart keep their threads, and a load that has ended
/// returns them within two periods.
const PERIOD: Duration = Duration::from_millis(1_500);

/// Delay above which a thread is split: a little less than the wakeup that a call to another thread may need.
const SPLIT_DELAY: Duration = Duration::from_micros(14);

/// Replaces [`SPLIT_DELAY`] if only two threads may be used, because the second CPU is then also the only one left for
/// interrupts and other processes. Queue depth 1 has a delay of 20–70 µs by the formula, although its steps hardly
/// overlap, and stays below this. Queue depth 2 exceeds it. The price is a higher p99 for random arrivals in between.
const SPLIT_DELAY_OF_TWO: Duration = Duration::from_micros(120);

/// Above this [contention](Balancer::contention), the second CPU is not free anyway, so [`SPLIT_DELAY`] applies. A
/// second thread then gets the node its share of that CPU.
const CONTENTION_MIN: f64 = 0.04;

/// Threads are merged if the predicted delay is at most this fraction of the delay that splits them.
const MERGE_FRACTION: f64 = 0.85;

/// The factor by which the peak delay of a steady load may differ between periods.
const NOISE_FACTOR: f64 = 1.5;

/// Cores move to a thread that is in use only if the higher of the two utilizations falls by this much.
const REBALANCE_GAIN_MIN: f64 = 0.15;

/// Keeps the delay of a saturated thread finite.
const UTILIZATION_MAX: f64 = 0.99;

/// The share of the latest sample in a core's weight, and in the contention.
const WEIGHT_SMOOTHING: f64 = 0.25;

/// What the threads and cores did since the previous sample.
#[derive(Debug)]
pub(crate) struct Sample<'a> {
    pub(crate) elapsed: Duration,
    /// Per thread: CPU time in user space and in the kernel, without busy-polling and without waiting for a CPU.
    pub(crate) thread_busy: &'a [Duration],
    /// Per thread: time spent asleep or busy-polling. A sleep ends with the wakeup, not when the thread gets a CPU.
    pub(crate) thread_idle: &'a [Duration],
    /// Per thread: the part of the idle time that was spent in long sleeps.
    pub(crate) thread_pauses: &'a [Duration],
    /// Per core: wall time of its turns. It is only compared among the cores of one thread, and may be zero for a core
    /// that is alone.
    pub(crate) core_work: &'a [Duration],
    /// Per thread: loop iterations that gave at least one turn.
    pub(crate) thread_iterations: &'a [u64],
    /// Only the threads below this index may be used from now on.
    pub(crate) limit: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    /// Busy time ÷ the sum of busy and idle time.
    utilization: f64,
    /// Mean duration of an iteration, in seconds.
    iteration: f64,
}

impl Load {
    /// Estimates how long work waits for the thread, in seconds.
    fn delay(self) -> f64 {
        let utilization = self.utilization.min(UTILIZATION_MAX);
        self.iteration * utilization / (1.0 - utilization)
    }

    fn lower(self, other: Self) -> Self {
        if self.delay() <= other.delay() { self } else { other }
    }

    fn higher(self, other: Self) -> Self {
        if self.delay() >= other.delay() { self } else { other }
    }

    /// Predicts the load of one thread that does the work of two.
    fn merged(self, other: Self) -> Self {
        let utilization = self.utilization + other.utilization;
        if utilization == 0.0 {
            return Self::default();
        }
        let weighted = self.utilization * self.iteration + other.utilization * other.iteration;
        Self { utilization, iteration: weighted / utilization }
    }
}

/// The load of a thread since it got its current cores.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    latest: Load,
    /// The lower of the latest two samples, so that a single spike has no effect.
    sustained: Load,
    /// The highest sustained load of this period.
    peak: Load,
    /// The highest peak of the past periods, back to the last time that the load clearly fell.
    level: Load,
}

impl History {
    fn record(&mut self, load: Load) {
        self.sustained = load.lower(self.latest);
        self.peak = self.peak.higher(self.sustained);
        self.latest = load;
    }

    fn end_period(&mut self) {
        let peak = std::mem::take(&mut self.peak);
        let has_fallen = peak.delay() * NOISE_FACTOR < self.level.delay();
        self.level = if has_fallen { peak } else { self.level.higher(peak) };
    }

    /// A level just below the threshold raises it, but by a bounded factor, so that a slow rise is noticed too.
    fn is_overloaded(&self, threshold: f64) -> bool {
        let noise = self.level.delay().min(threshold) * NOISE_FACTOR;
        self.sustained.delay() > threshold.max(noise)
    }
}

#[derive(Debug)]
pub(crate) struct Balancer {
    placement: Vec<usize>,
    /// Per core: its part of its thread's utilization, as a moving average.
    weights: Vec<f64>,
    /// Per thread. That of an unused thread has no meaning.
    histories: Vec<History>,
    limit: usize,
    /// How much other processes compete for the CPUs, as a moving average of a share of the time. A thread then waits
    /// for a CPU, and also pauses for the time slices in which its host or the kernel's workers do. Either alone is
    /// common on an otherwise idle machine, so the smaller counts.
    contention: f64,
    /// Time since the start of this period.
    period: Duration,
}

impl Balancer {
    /// Starts with all cores on thread 0.
    pub(crate) fn new(cores: usize, threads: usize) -> Self {
        assert!((1..=cores).contains(&threads), "{threads} threads for {cores} cores");
        Self {
            placement: vec![0; cores],
            weights: vec![0.0; cores],
            histories: vec![History::default(); threads],
            limit: threads,
            contention: 0.0,
            period: Duration::ZERO,
        }
    }

    /// Returns the thread of each core. Thread 0 is always in use, but the others need not be consecutive.
    pub(crate) fn placement(&self) -> &[usize] {
        &self.placement
    }

    /// Returns whether the placement changed.
    pub(crate) fn update(&mut self, sample: &Sample<'_>) -> bool {
        let before = self.placement.clone();
        if !sample.elapsed.is_zero() {
            self.record(sample);
        }
        self.enforce_limit(sample.limit);
        self.split();
        if self.period >= PERIOD {
            self.rebalance();
        }
        // Rebalancing may have restarted the period.
        if self.period >= PERIOD {
            self.period = Duration::ZERO;
            self.histories.iter_mut().for_each(History::end_period);
            self.merge();
        }
        self.placement != before
    }

    fn record(&mut self, sample: &Sample<'_>) {
        self.period = self.period.saturating_add(sample.elapsed);
        let mut contention: f64 = 0.0;
        for thread in self.used_threads() {
            let busy = sample.thread_busy[thread].min(sample.elapsed).as_secs_f64();
            let idle = sample.thread_idle[thread].as_secs_f64();
            let utilization = if busy > 0.0 { busy / (busy + idle) } else { 0.0 };
            let runnable = (sample.elapsed.as_secs_f64() - idle).max(busy);
            let iteration = runnable / sample.thread_iterations[thread].max(1) as f64;
            self.histories[thread].record(Load { utilization, iteration });
            let pauses = sample.thread_pauses[thread].as_secs_f64();
            contention = contention.max(pauses.min(runnable - busy) / sample.elapsed.as_secs_f64());

            let cores = self.cores_of(thread);
            let total: f64 = cores.iter().map(|&core| sample.core_work[core].as_secs_f64()).sum();
            for &core in &cores {
                let work = sample.core_work[core].as_secs_f64();
                let share = if total > 0.0 { work / total } else { 1.0 / cores.len() as f64 };
                self.weights[core] += (share * utilization - self.weights[core]) * WEIGHT_SMOOTHING;
            }
        }
        self.contention += (contention - self.contention) * WEIGHT_SMOOTHING;
    }

    fn enforce_limit(&mut self, limit: usize) {
        self.limit = limit.clamp(1, self.histories.len());
        for core in 0..self.placement.len() {
            if self.placement[core] >= self.limit {
                self.move_core(core, self.lightest_thread());
            }
        }
    }

    fn split(&mut self) {
        for from in self.overloaded_threads() {
            let Some(to) = (0..self.limit).find(|thread| !self.placement.contains(thread)) else { return };
            for core in self.cores_to_move(from, to) {
                self.move_core(core, to);
            }
        }
    }

    fn rebalance(&mut self) {
        for from in self.overloaded_threads() {
            let to = self.lightest_thread();
            let cores = self.cores_to_move(from, to);
            let moved: f64 = cores.iter().map(|&core| self.weights[core]).sum();
            let gain = moved.min(self.weight_of(from) - self.weight_of(to) - moved);
            if gain >= REBALANCE_GAIN_MIN {
                for core in cores {
                    self.move_core(core, to);
                }
            }
        }
    }

    fn merge(&mut self) {
        loop {
            let mut threads = self.used_threads();
            threads.sort_by(|&a, &b| self.level_of(a).delay().total_cmp(&self.level_of(b).delay()));
            let [first, second, ..] = threads[..] else { return };
            let merged = self.level_of(first).merged(self.level_of(second));
            if merged.delay() > self.threshold() * MERGE_FRACTION {
                return;
            }
            let to = first.min(second);
            for core in self.cores_of(first.max(second)) {
                self.move_core(core, to);
            }
            self.histories[to].level = merged;
        }
    }

    /// Also restarts the period, so that both threads are observed for a whole one before they can be merged.
    fn move_core(&mut self, core: usize, to: usize) {
        let from = std::mem::replace(&mut self.placement[core], to);
        // Both keep the latest sample, so that one more is enough to split them again.
        let history = History { latest: self.histories[from].latest, ..History::default() };
        self.histories[from] = history;
        self.histories[to] = history;
        self.period = Duration::ZERO;
    }

    /// Returns the cores of `from` that even out the two threads by moving to `to`. The heaviest core stays.
    fn cores_to_move(&self, from: usize, to: usize) -> Vec<usize> {
        let mut cores = self.cores_of(from);
        cores.sort_by(|&a, &b| self.weights[b].total_cmp(&self.weights[a]));
        let mut excess = -self.weight_of(to);
        let mut moving = Vec::new();
        for core in cores {
            if excess > 0.0 {
                excess -= self.weights[core];
                moving.push(core);
            } else {
                excess += self.weights[core];
            }
        }
        moving
    }

    /// Returns the delay above which a thread is split, in seconds.
    fn threshold(&self) -> f64 {
        let spares_second_cpu = self.limit <= 2 && self.contention < CONTENTION_MIN;
        let delay = if spares_second_cpu { SPLIT_DELAY_OF_TWO } else { SPLIT_DELAY };
        delay.as_secs_f64()
    }

    /// Returns the heaviest first, because there may not be an unused thread for each.
    fn overloaded_threads(&self) -> Vec<usize> {
        let mut threads = self.used_threads();
        threads.retain(|&thread| self.histories[thread].is_overloaded(self.threshold()));
        threads.sort_by(|&a, &b| self.weight_of(b).total_cmp(&self.weight_of(a)));
        threads
    }

    fn lightest_thread(&self) -> usize {
        let lightest = (0..self.limit).min_by(|&a, &b| self.weight_of(a).total_cmp(&self.weight_of(b)));
        lightest.expect("the limit is at least 1")
    }

    fn used_threads(&self) -> Vec<usize> {
        (0..self.histories.len()).filter(|thread| self.placement.contains(thread)).collect()
    }

    fn cores_of(&self, thread: usize) -> Vec<usize> {
        (0..self.placement.len()).filter(|&core| self.placement[core] == thread).collect()
    }

    fn weight_of(&self, thread: usize) -> f64 {
        self.cores_of(thread).into_iter().map(|core| self.weights[core]).sum()
    }

    fn level_of(&self, thread: usize) -> Load {
        self.histories[thread].level
    }
}
