//! Keeps the intervals between the periodic samples.

use std::time::Duration;

use ashlar_proto::control::v1::{DescribeLoadResponse, Interval};
use ashlar_reactor::Instant;

use super::history::{History, STEP, Selection};
use super::sample::Sample;
use super::{interval, rates};

/// How long the latest interval counts as current. Allows for a late sample.
const CURRENT_AGE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Recent {
    /// The latest interval, with its end.
    latest: Option<(Interval, Instant)>,
    history: History,
}

impl Recent {
    /// Adds the interval between two consecutive samples, which has ended at cluster time `now_ms`.
    pub(super) fn add(&mut self, before: &Sample, after: &Sample, now_ms: u64) {
        let elapsed = after.at.since(before.at);
        // After a long stall of the process, the commands may belong to another step.
        if elapsed.is_zero() || elapsed > STEP {
            self.latest = None;
            return;
        }
        let interval = interval::between(before, after);
        self.history.record(now_ms, interval.elapsed_ns, &rates::by_volume(&interval.hosts));
        self.latest = Some((interval, after.at));
    }

    pub(super) fn describe(&self, selection: &Selection, now: Instant) -> DescribeLoadResponse {
        let latest = self.latest.as_ref().filter(|(_, end)| now.since(*end) <= CURRENT_AGE_MAX);
        let current = latest.map(|(interval, _)| Interval {
            hosts: interval.hosts.iter().filter(|io| selection.contains(&io.volume)).cloned().collect(),
            threads: interval.threads.clone(),
            devices: Vec::new(),
            primary: None,
            ..*interval
        });
        DescribeLoadResponse { current, steps: self.history.sums(selection).into_iter().collect() }
    }
}
