//! What a pool's volatile write caches have kept across restarts of its node (PROTOCOL R3, R31).
//!
//! A node reports a *cache ID* for each device, which changes whenever the device may have lost its cache. If a new
//! process reports the same IDs as its predecessor, the pool still has every write that the predecessor accepted.
//!
//! A drive's cache can be turned on or off, so the present mode does not tell whether an earlier process can have lost
//! writes. Each process therefore reports its own [`CacheUse`], and the record remembers it.
//!
//! The node also measures the wait for absent replicas, on its monotonic clock, and reports the stage that it has
//! reached. The wait thus belongs to the returning pool. Takeover attempts, primary epochs, leader changes and steps of
//! the wall clock do not affect it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{DeviceId, Instance};

/// Maximum number of instances that a record covers. Replicas of older ones count as having lost their cache.
const KEPT_INSTANCES_MAX: usize = 8;

/// How long a pool has been back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WaitStage {
    /// The pool has just returned, so other pools are probably about to.
    Returned,
    /// Replicas that have kept their cache need not wait any longer.
    Waiting,
    /// The configured wait is over.
    Expired,
}

/// Whether the writes that one process has accepted in a pool depend on volatile caches (PROTOCOL S30).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CacheUse {
    /// Every write was durable when it completed.
    Unused,
    /// Writes may have been durable only after a flush.
    Used,
    /// The power-loss protection of a drive has failed, possibly before this process started.
    Unprotected,
}

/// A node's report about the write caches of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CacheReport {
    /// The reporting process.
    pub instance: Instance,
    pub cache_use: CacheUse,
    /// The cache ID of every device, or `None` if the device is missing or a loss of its cache cannot be detected.
    pub devices: BTreeMap<DeviceId, Option<String>>,
    /// The earlier processes that have flushed the pool before they stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flushed_by: Vec<Instance>,
    /// The node's configured wait for absent replicas in seconds, or `None` if it is unlimited.
    pub wait_s: Option<u64>,
    /// The progress of that wait.
    pub stage: WaitStage,
}

/// A pool's latest [`CacheReport`], and what follows from the earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CacheRecord {
    /// The latest report.
    pub report: CacheReport,
    /// The instances whose writes the pool provably still has, oldest first.
    pub kept: Vec<Instance>,
    /// What the latest instances have reported last, oldest first.
    pub uses: Vec<(Instance, CacheUse)>,
    /// When the wait began, in milliseconds since the Unix epoch. Used only for display.
    pub since_ms: u64,
}

impl CacheRecord {
    /// Returns the record that results from `report`.
    pub(crate) fn next(previous: Option<&Self>, report: &CacheReport, now_ms: u64) -> Self {
        let is_same_process = previous.is_some_and(|previous| previous.report.instance == report.instance);
        let is_provable = !report.devices.is_empty() && report.devices.values().all(Option::is_some);
        let mut kept = Vec::new();
        if is_provable {
            if let Some(previous) = previous
                && previous.has_same_caches(report)
            {
                kept.extend_from_slice(&previous.kept);
            }
            if !is_same_process {
                kept.push(report.instance);
            }
            kept.drain(..kept.len().saturating_sub(KEPT_INSTANCES_MAX));
        }
        let mut uses = previous.map_or_else(Vec::new, |previous| previous.uses.clone());
        uses.retain(|(instance, _)| *instance != report.instance);
        uses.push((report.instance, report.cache_use));
        uses.drain(..uses.len().saturating_sub(KEPT_INSTANCES_MAX));
        if report.cache_use == CacheUse::Unprotected {
            for (_, cache_use) in &mut uses {
                *cache_use = CacheUse::Unprotected;
            }
        }
        let since_ms = match previous {
            Some(previous) if is_same_process && report.stage != WaitStage::Returned => previous.since_ms,
            _ => now_ms,
        };
        Self { report: report.clone(), kept, uses, since_ms }
    }

    fn has_same_caches(&self, report: &CacheReport) -> bool {
        // A device that a process adds has no earlier writes to lose.
        let is_same_process = self.report.instance == report.instance;
        let known = &self.report.devices;
        report.devices.iter().all(|(device, id)| known.get(device).map_or(is_same_process, |old| old == id))
    }

    /// Returns what `instance` has reported, if the record covers it.
    pub(crate) fn cache_use(&self, instance: Instance) -> Option<CacheUse> {
        self.uses.iter().find(|(other, _)| *other == instance).map(|(_, cache_use)| *cache_use)
    }

    /// Returns whether the pool provably has every write that `instance` accepted.
    pub(crate) fn has_writes_of(&self, instance: Instance) -> bool {
        let is_flushed = self.report.flushed_by.contains(&instance)
            && self.cache_use(instance) != Some(CacheUse::Unprotected);
        is_flushed || self.kept.contains(&instance)
    }

    /// Estimates the seconds until the wait expires. Returns `None` if it is unlimited.
    pub fn remaining_s(&self, now_ms: u64) -> Option<u64> {
        Some(self.report.wait_s?.saturating_sub(now_ms.saturating_sub(self.since_ms) / 1000))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::id;

    /// Applies reports, each with an instance and the cache IDs of its devices, and returns the covered instances.
    fn kept(reports: &[(u128, &[Option<&str>])]) -> Vec<u128> {
        let record = reports.iter().fold(None, |previous: Option<CacheRecord>, (instance, caches)| {
            let devices = (0..).zip(*caches).map(|(n, cache)| (DeviceId(id(n)), cache.map(str::to_owned)));
            let instance = Instance(id(*instance));
            let stage = WaitStage::Returned;
            let cache_use = CacheUse::Used;
            let report = CacheReport {
                instance,
                cache_use,
                devices: devices.collect(),
                flushed_by: Vec::new(),
                wait_s: None,
                stage,
            };
            Some(CacheRecord::next(previous.as_ref(), &report, 0))
        });
        record.into_iter().flat_map(|record| record.kept).map(|instance| instance.0.as_u128()).collect()
    }

    /// Applies one report per instance, and returns what the record then says of each.
    fn uses<const N: usize>(reported: [CacheUse; N]) -> [Option<CacheUse>; N] {
        let instance = |number: usize| Instance(id(number as u128));
        let mut record = None;
        for (number, cache_use) in reported.into_iter().enumerate() {
            let report = CacheReport {
                instance: instance(number),
                cache_use,
                devices: BTreeMap::new(),
                flushed_by: Vec::new(),
                wait_s: None,
                stage: WaitStage::Returned,
            };
            record = Some(CacheRecord::next(record.as_ref(), &report, 0));
        }
        std::array::from_fn(|number| record.as_ref()?.cache_use(instance(number)))
    }

    #[test]
    fn only_failed_protection_changes_what_earlier_instances_have_reported() {
        use CacheUse::{Unprotected, Unused, Used};
        assert_eq!(uses([Unused, Used, Unused]), [Unused, Used, Unused].map(Some));
        assert_eq!(uses([Unused, Unprotected, Unused]), [Unprotected, Unprotected, Unused].map(Some));
        assert_eq!(uses([Unused; KEPT_INSTANCES_MAX + 1])[..2], [None, Some(Unused)]);
    }

    #[test]
    fn only_an_unbroken_series_of_cache_ids_is_proof() {
        let a = Some("a");
        let b = Some("b");
        assert_eq!(kept(&[(1, &[a]), (1, &[a]), (2, &[a]), (3, &[a])]), [1, 2, 3]);
        assert_eq!(kept(&[(1, &[a]), (2, &[b]), (3, &[b])]), [2, 3], "power was lost before 2");
        assert_eq!(kept(&[(1, &[a]), (1, &[b]), (2, &[b])]), [2], "power was lost while 1 was running");
        assert_eq!(kept(&[(1, &[a]), (1, &[a, b]), (2, &[a, b])]), [1, 2], "1 added a device");
        assert_eq!(kept(&[(1, &[a]), (2, &[a, b])]), [2], "1 may have used a device without reporting it");
        assert!(kept(&[(1, &[a, None]), (2, &[a, None])]).is_empty());
    }
}
