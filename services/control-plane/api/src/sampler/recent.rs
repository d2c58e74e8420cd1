//! Keeps the intervals between the periodic samples, and the copies of other nodes' histories.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_control::ids::NodeId;
use ashlar_proto::control::v1::{DescribeLoadResponse, Interval, MeasuredStep, StepSums};
use ashlar_reactor::Instant;

use super::history::{History, RETENTION_S, STEP, Selection};
use super::sample::Sample;
use super::{interval, rates};

/// How long the latest interval counts as current. Allows for a late sample.
const CURRENT_AGE_MAX: Duration = Duration::from_secs(5);

/// The number of steps in each update of a copy. With one update per step, the copy has no gap if one of them fails.
const COPIED_STEPS: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Recent {
    /// The latest interval, with its end.
    latest: Option<(Interval, Instant)>,
    history: History,
    copies: BTreeMap<NodeId, History>,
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
        if let Some(devices) = &interval.device_total {
            self.history.record_devices(devices);
        }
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
        let steps = |history: &History| history.sums(selection).into_iter().collect();
        let copies =
            self.copies.iter().map(|(node, copy)| (node.to_string(), StepSums { steps: steps(copy) }));
        DescribeLoadResponse {
            current,
            steps: steps(&self.history),
            copies: copies.collect(),
            latest_steps: Vec::new(),
        }
    }

    pub(super) fn latest_steps(&self) -> Vec<MeasuredStep> {
        self.history.latest_steps(COPIED_STEPS)
    }

    /// Adds the result of [`Self::latest_steps`] on `node` to the copy of its history.
    pub(super) fn update_copy(&mut self, node: NodeId, steps: &[MeasuredStep]) {
        let copy = self.copies.entry(node).or_default();
        for step in steps.iter().take(COPIED_STEPS) {
            copy.insert(step);
        }
    }

    /// Removes the copies that have no step in the last hour.
    pub(super) fn expire_copies(&mut self, now_ms: u64) {
        let oldest_s = (now_ms / 1000).saturating_sub(RETENTION_S);
        self.copies.retain(|_, copy| copy.latest_start_s().is_some_and(|start_s| start_s >= oldest_s));
    }
}
