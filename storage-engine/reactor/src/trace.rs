//! Passes the steps of traced writes from the data cores to the trace exporter (docs/how-to/monitoring.md).
//!
//! Cores only read a rarely changing sampling threshold and push to a lock-free queue. Steps are dropped when the queue
//! is full, so tracing never blocks a core.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use ashlar_io::trace::{Step, is_sampled};
use crossbeam_queue::ArrayQueue;

/// Capacity of the step queue.
const STEPS_MAX: usize = 4096;

/// Sampling ratio, scaled to 2^64.
static SAMPLE_THRESHOLD: AtomicU64 = AtomicU64::new(0);

static STEPS: OnceLock<ArrayQueue<Step>> = OnceLock::new();

/// Sets the fraction of writes to trace, from 0 (none) to 1 (all), for the whole process.
pub fn set_sample_ratio(ratio: f64) {
    STEPS.get_or_init(|| ArrayQueue::new(STEPS_MAX));
    // The float-to-integer cast saturates.
    SAMPLE_THRESHOLD.store((ratio * u64::MAX as f64) as u64, Ordering::Relaxed);
}

/// Drains the recorded steps, oldest first.
pub fn drain_steps() -> impl Iterator<Item = Step> {
    let steps = STEPS.get();
    std::iter::from_fn(move || steps?.pop())
}

#[inline]
pub(crate) fn is_traced(sequence: u64) -> bool {
    let threshold = SAMPLE_THRESHOLD.load(Ordering::Relaxed);
    threshold != 0 && is_sampled(sequence, threshold)
}

pub(crate) fn record(step: Step) {
    if let Some(steps) = STEPS.get() {
        // Drop the step if the queue is full.
        let _dropped = steps.push(step);
    }
}
