//! The host commands and device operations that a node has completed during the last hour, in steps of cluster time.
//!
//! A volume has entries only for the steps in which it had commands, and none once it has been idle for an hour. The
//! totals are kept apart, so that a request for all volumes does not depend on their number.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::RangeBounds;
use std::time::Duration;

use ashlar_proto::control::v1::{IoCounts, IoSum, MeasuredStep};

use super::rates;

pub(crate) const STEP: Duration = Duration::from_secs(10);

/// How long a step is kept, in seconds.
pub(crate) const RETENTION_S: u64 = 3600;

/// Maximum number of volumes with entries. Each takes up to 28 KiB. Further ones count only toward the totals.
const VOLUMES_MAX: usize = 2048;

/// Returns the start of the step that contains a time, in Unix seconds.
pub(crate) fn step_start_s(time_ms: u64) -> u64 {
    let time_s = time_ms / 1000;
    time_s - time_s % STEP.as_secs()
}

/// What is added up: the commands of volumes, or the operations of all devices.
#[derive(Debug)]
pub(super) enum Selection {
    All,
    /// By UUID.
    Volumes(BTreeSet<String>),
    Devices,
}

impl Selection {
    pub(super) fn contains(&self, volume: &str) -> bool {
        match self {
            Self::All => true,
            Self::Volumes(volumes) => volumes.contains(volume),
            Self::Devices => false,
        }
    }
}

#[derive(Debug, Default)]
struct Step {
    /// The sum of the recorded intervals. Dividing by it keeps rates right if there is one more or less than usual.
    measured_ns: u64,
    total: IoCounts,
    /// A volume with commands has no entry, because of [`VOLUMES_MAX`].
    is_incomplete: bool,
    devices: Option<IoSum>,
}

impl Step {
    fn hosts(&self) -> IoSum {
        IoSum { elapsed_ns: self.measured_ns, counts: Some(self.total) }
    }
}

#[derive(Debug)]
struct Entry {
    start_s: u64,
    load: IoCounts,
}

#[derive(Debug, Default)]
pub(super) struct History {
    /// The steps that were measured, by start.
    steps: BTreeMap<u64, Step>,
    /// By UUID. The entries are oldest first, and never empty.
    volumes: BTreeMap<String, VecDeque<Entry>>,
}

impl History {
    /// Records the commands of the volumes that were not idle in the `elapsed_ns` before `now_ms`.
    pub(super) fn record(&mut self, now_ms: u64, elapsed_ns: u64, loads: &BTreeMap<&str, IoCounts>) {
        let start_s = step_start_s(now_ms);
        if self.steps.keys().next_back() != Some(&start_s) {
            self.expire(start_s);
        }
        let step = self.steps.entry(start_s).or_default();
        step.measured_ns = step.measured_ns.saturating_add(elapsed_ns);
        for (volume, load) in loads {
            rates::add(&mut step.total, load);
            if self.volumes.len() >= VOLUMES_MAX && !self.volumes.contains_key(*volume) {
                step.is_incomplete = true;
                continue;
            }
            let entries = self.volumes.entry((*volume).to_owned()).or_default();
            match entries.back_mut() {
                Some(latest) if latest.start_s == start_s => rates::add(&mut latest.load, load),
                _ => entries.push_back(Entry { start_s, load: *load }),
            }
        }
    }

    /// Adds device operations to the step for which [`Self::record`] was last called.
    pub(super) fn record_devices(&mut self, more: &IoSum) {
        let Some(step) = self.steps.values_mut().next_back() else { return };
        let sum = step.devices.get_or_insert_default();
        sum.elapsed_ns = sum.elapsed_ns.saturating_add(more.elapsed_ns);
        rates::add(sum.counts.get_or_insert_default(), &more.counts.unwrap_or_default());
    }

    /// Removes the steps that are too old, and those that are in the future because the clock was set back.
    fn expire(&mut self, current_s: u64) {
        self.retain(&(current_s.saturating_sub(RETENTION_S)..=current_s));
    }

    fn retain(&mut self, kept: &impl RangeBounds<u64>) {
        self.steps.retain(|start_s, _| kept.contains(start_s));
        self.volumes.retain(|_, entries| {
            while entries.front().is_some_and(|entry| !kept.contains(&entry.start_s)) {
                entries.pop_front();
            }
            while entries.back().is_some_and(|entry| !kept.contains(&entry.start_s)) {
                entries.pop_back();
            }
            !entries.is_empty()
        });
    }

    /// Returns the start of the newest step.
    pub(super) fn latest_start_s(&self) -> Option<u64> {
        self.steps.keys().next_back().copied()
    }

    /// Returns up to `count` of the newest steps, oldest first.
    pub(super) fn latest_steps(&self, count: usize) -> Vec<MeasuredStep> {
        let mut latest = Vec::new();
        for (&start_s, step) in self.steps.iter().rev().take(count) {
            let mut volumes = HashMap::new();
            for (volume, entries) in &self.volumes {
                if let Some(entry) = entries.iter().rev().take(count).find(|entry| entry.start_s == start_s) {
                    volumes.insert(volume.clone(), entry.load);
                }
            }
            latest.push(MeasuredStep {
                start_s,
                hosts: Some(step.hosts()),
                volumes,
                incomplete: step.is_incomplete,
                devices: step.devices,
            });
        }
        latest.reverse();
        latest
    }

    /// Makes a step that another node has measured the newest. It replaces an earlier copy, which may be partial.
    pub(super) fn insert(&mut self, measured: &MeasuredStep) {
        self.retain(&(..measured.start_s));
        let hosts = measured.hosts.unwrap_or_default();
        let loads = measured.volumes.iter().map(|(volume, load)| (volume.as_str(), *load)).collect();
        self.record(measured.start_s.saturating_mul(1000), hosts.elapsed_ns, &loads);
        if let Some(step) = self.steps.get_mut(&measured.start_s) {
            step.total = hosts.counts.unwrap_or_default();
            step.is_incomplete |= measured.incomplete;
            step.devices = measured.devices;
        }
    }

    /// Returns the selected sum for each step in which it is known, by start.
    pub(super) fn sums(&self, selection: &Selection) -> BTreeMap<u64, IoSum> {
        let steps = self.steps.iter();
        match selection {
            Selection::All => steps.map(|(start_s, step)| (*start_s, step.hosts())).collect(),
            Selection::Volumes(selected) => self.volume_sums(selected),
            Selection::Devices => {
                steps.filter_map(|(start_s, step)| Some((*start_s, step.devices?))).collect()
            }
        }
    }

    fn volume_sums(&self, selected: &BTreeSet<String>) -> BTreeMap<u64, IoSum> {
        let mut loads = BTreeMap::<u64, IoCounts>::new();
        let mut entry_counts = BTreeMap::<u64, usize>::new();
        for entry in selected.iter().filter_map(|volume| self.volumes.get(volume)).flatten() {
            rates::add(loads.entry(entry.start_s).or_default(), &entry.load);
            *entry_counts.entry(entry.start_s).or_default() += 1;
        }
        let mut sums = BTreeMap::new();
        for (start_s, step) in &self.steps {
            if !step.is_incomplete || entry_counts.get(start_s) == Some(&selected.len()) {
                let load = loads.get(start_s).copied().unwrap_or_default();
                sums.insert(*start_s, IoSum { elapsed_ns: step.measured_ns, counts: Some(load) });
            }
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn id(number: u128) -> String {
        // Padded, so that the volumes are recorded in the order of their numbers.
        format!("volume-{number:05}")
    }

    /// Records one read for each of `volumes`.
    fn record(history: &mut History, now_s: u64, volumes: Range<u128>) {
        let load = IoCounts { reads: 1, ..IoCounts::default() };
        let ids = Vec::from_iter(volumes.map(id));
        let loads = ids.iter().map(|id| (id.as_str(), load)).collect();
        history.record(now_s * 1000, 2_000_000_000, &loads);
    }

    fn only(number: u128) -> Selection {
        Selection::Volumes(BTreeSet::from([id(number)]))
    }

    fn reads(history: &History, selection: &Selection) -> Vec<(u64, u64)> {
        let sums = history.sums(selection).into_iter();
        sums.map(|(start_s, sum)| (start_s, sum.counts.unwrap_or_default().reads)).collect()
    }

    #[test]
    fn idle_steps_are_zero_and_unmeasured_steps_are_omitted() {
        let mut history = History::default();
        record(&mut history, 101, 1..3);
        record(&mut history, 109, 1..2);
        record(&mut history, 111, 0..0);
        record(&mut history, 135, 2..3);
        assert_eq!(reads(&history, &Selection::All), [(100, 3), (110, 0), (130, 1)]);
        assert_eq!(reads(&history, &only(1)), [(100, 2), (110, 0), (130, 0)]);
        assert_eq!(history.sums(&only(1))[&100].elapsed_ns, 4_000_000_000);
        assert_eq!(history.volumes[&id(1)].len(), 1);
    }

    #[test]
    fn volume_is_forgotten_an_hour_after_its_last_command() {
        let mut history = History::default();
        record(&mut history, 100, 1..3);
        for now_s in (110..2 * RETENTION_S).step_by(10) {
            record(&mut history, now_s, 2..3);
        }
        assert_eq!(Vec::from_iter(history.volumes.keys()), [&id(2)]);
        assert_eq!(history.volumes[&id(2)].len(), 361);
        assert_eq!(history.steps.len(), 361);
    }

    #[test]
    fn jumps_of_the_clock_discard_the_steps_outside_the_last_hour() {
        let mut history = History::default();
        for now_s in [100, 110, 120, 130, 115] {
            record(&mut history, now_s, 1..2);
        }
        assert_eq!(reads(&history, &only(1)), [(100, 1), (110, 2)]);
        record(&mut history, 1_000_000, 1..2);
        assert_eq!(reads(&history, &only(1)), [(1_000_000, 1)]);
        record(&mut history, 120, 1..2);
        assert_eq!(reads(&history, &only(1)), [(120, 1)]);
    }

    #[test]
    fn volume_beyond_the_limit_is_unknown_but_counts_toward_the_total() {
        let mut history = History::default();
        let last = VOLUMES_MAX as u128;
        record(&mut history, 100, 0..last + 1);
        assert_eq!(history.volumes.len(), VOLUMES_MAX);
        assert_eq!(reads(&history, &Selection::All), [(100, VOLUMES_MAX as u64 + 1)]);
        assert_eq!(reads(&history, &only(0)), [(100, 1)]);
        assert!(reads(&history, &only(last)).is_empty());
    }

    #[test]
    fn overlapping_copies_count_each_step_once_and_outlast_a_restart() {
        let mut original = History::default();
        let mut copy = History::default();
        for now_s in (100..200).step_by(4) {
            record(&mut original, now_s, 1..u128::from(now_s % 3 + 1));
            original.record_devices(&IoSum { elapsed_ns: 1, counts: None });
            original.latest_steps(2).iter().for_each(|step| copy.insert(step));
        }
        for selection in [Selection::All, only(1), only(2), Selection::Devices] {
            assert_eq!(copy.sums(&selection), original.sums(&selection), "{selection:?}");
        }
        let mut restarted = History::default();
        record(&mut restarted, 300, 1..2);
        restarted.latest_steps(2).iter().for_each(|step| copy.insert(step));
        assert_eq!(copy.sums(&only(1)).len(), 11);
    }
}
