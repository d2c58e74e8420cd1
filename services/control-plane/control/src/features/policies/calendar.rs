//! The times at which policies run, and the local dates by which they keep what they have made (BACKUP B19).
//!
//! This depends on the zone database in the binary, so the state machine never calls it. Times are in milliseconds
//! since the Unix epoch.

use std::collections::{BTreeMap, BTreeSet};

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use croner::{Cron, CronError};
use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use super::{Policy, Retention, Timing};
use crate::ids::VolumeId;
use crate::state::State;
use crate::volumes::Volume;

/// The time in which a run must complete, if the next one is later.
const GRACE_MS_MAX: u64 = 24 * 3_600_000;

/// The most runs of one day that a default retention keeps: those of a policy that runs every 15 minutes.
const DEFAULT_NEWEST_MAX: u32 = 96;

/// A policy has no times.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CalendarError {
    /// The zone database lacks the name.
    #[error("unknown time zone {0:?}; use an IANA name such as Europe/Berlin, or UTC")]
    Zone(String),
    /// The expression is malformed.
    #[error("invalid cron expression {expression:?} ({cause}); expected MINUTE HOUR DAY MONTH WEEKDAY")]
    Syntax { expression: String, cause: String },
    #[error(
        "cron expression {expression:?} has the step {step} in a field that starts over after {values}; use --every"
    )]
    LongStep { expression: String, step: u32, values: u32 },
    /// The expression is for a date such as February 30.
    #[error("cron expression {0:?} matches no date; check its day and month")]
    NoMatch(String),
}

/// The runs of one volume or group around the current time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Runs {
    /// The run before the latest.
    pub previous_ms: u64,
    /// The last run that is not in the future.
    pub latest_ms: u64,
    pub next_ms: u64,
}

impl Runs {
    /// Returns the newest run that should be complete at `now_ms`.
    pub fn expected_ms(&self, now_ms: u64) -> u64 {
        if now_ms.saturating_sub(self.latest_ms) > GRACE_MS_MAX { self.latest_ms } else { self.previous_ms }
    }
}

/// The last three times of a policy, and its next three.
type Times = [u64; 6];

/// Evaluates policies at one moment. A cron expression is evaluated once, however many volumes it covers.
#[derive(Debug)]
pub struct Calendar<'a> {
    now_ms: u64,
    /// By expression and time zone.
    evaluated: BTreeMap<[&'a str; 2], Result<Times, CalendarError>>,
}

impl<'a> Calendar<'a> {
    pub fn new(now_ms: u64) -> Self {
        Self { now_ms, evaluated: BTreeMap::new() }
    }

    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    fn times(&mut self, policy: &'a Policy) -> Result<Times, CalendarError> {
        let now_ms = self.now_ms;
        match &policy.timing {
            Timing::Interval(seconds) => {
                let interval_ms = u64::from(*seconds).max(1) * 1000;
                let first = |index: usize| (now_ms / interval_ms + index as u64).saturating_sub(2);
                Ok(std::array::from_fn(|index| first(index).saturating_mul(interval_ms)))
            }
            Timing::Cron(expression) => {
                let entry = self.evaluated.entry([expression.as_str(), policy.time_zone.as_str()]);
                entry.or_insert_with(|| cron_times(expression, &policy.time_zone, now_ms)).clone()
            }
        }
    }

    /// Returns when a policy runs for a volume. The members of a group get the same result.
    ///
    /// # Errors
    /// Fails if this version cannot evaluate the policy.
    pub fn runs(&mut self, policy: &'a Policy, id: VolumeId, volume: &Volume) -> Result<Runs, CalendarError> {
        let times = self.times(policy)?;
        let seed = policy.group_of(&volume.spec.labels).map_or(id.0.as_bytes().as_slice(), str::as_bytes);
        let hash = u64::from(crc32c::crc32c(seed));
        let run = |index| run_time_ms(&times, index, hash, policy);
        let latest = if run(2) <= self.now_ms { 2 } else { 1 };
        Ok(Runs { previous_ms: run(latest - 1), latest_ms: run(latest), next_ms: run(latest + 1) })
    }

    /// Returns the policy's next time, at which its window opens.
    ///
    /// # Errors
    /// Fails if this version cannot evaluate the policy.
    pub fn next_ms(&mut self, policy: &'a Policy) -> Result<u64, CalendarError> {
        Ok(self.times(policy)?[3])
    }

    /// Returns the seconds between a volume's backups in a target, by which a standby judges its lag. For a cron
    /// expression, that is the average until the third run from now, so that a weekend counts as no delay.
    fn backup_interval_s(&mut self, volume: &'a Volume, target: &str) -> Option<u32> {
        let policies = volume.policies.iter().map(|assignment| assignment.policy.as_ref());
        let policies = policies.filter(|policy| policy.target.as_deref() == Some(target));
        let intervals = policies.filter_map(|policy| match policy.timing {
            Timing::Interval(seconds) => Some(seconds),
            Timing::Cron(_) => {
                let [.., third_ms] = self.times(policy).ok()?;
                u32::try_from(third_ms.saturating_sub(self.now_ms).div_ceil(3000)).ok()
            }
        });
        intervals.min()
    }

    /// Returns the intervals for [`BackupCommand::Start`](crate::backups::BackupCommand::Start).
    pub fn backup_intervals_s(
        &mut self,
        state: &'a State,
        volumes: impl IntoIterator<Item = VolumeId>,
        target: &str,
    ) -> BTreeMap<VolumeId, u32> {
        volumes
            .into_iter()
            .filter_map(|id| Some((id, self.backup_interval_s(state.volumes.get(&id)?, target)?)))
            .collect()
    }
}

/// Returns when the run for `times[index]` starts. `hash` spreads the runs of volumes over the policy's window.
fn run_time_ms(times: &Times, index: usize, hash: u64, policy: &Policy) -> u64 {
    // A run is never delayed beyond the policy's next time.
    let gap_s = times[index + 1].saturating_sub(times[index]) / 1000;
    times[index].saturating_add(hash % gap_s.min(policy.window_s.into()).max(1) * 1000)
}

/// Checks that a policy's time zone exists, and that it has times.
///
/// # Errors
/// Says which setting is invalid.
pub fn check_timing(policy: &Policy, now_ms: u64) -> Result<(), CalendarError> {
    zone(&policy.time_zone)?;
    if let Timing::Cron(expression) = &policy.timing {
        check_steps(expression)?;
    }
    Calendar::new(now_ms).times(policy).map(drop)
}

/// Refuses a step that is longer than its field. `*/90` in the minutes would run every hour.
fn check_steps(expression: &str) -> Result<(), CalendarError> {
    for (field, values) in expression.split_whitespace().zip([60, 24, 31, 12, 7]) {
        let mut steps = field.split(',').filter_map(|item| item.split_once('/')?.1.parse::<u32>().ok());
        if let Some(step) = steps.find(|step| *step > values) {
            return Err(CalendarError::LongStep { expression: expression.to_owned(), step, values });
        }
    }
    Ok(())
}

/// Returns how many more runs `new` has than `old` until the third run of `old`, up to as many as `new` keeps.
pub(super) fn additional_runs(old: &Policy, new: &Policy, now_ms: u64) -> usize {
    let Ok([.., end_ms]) = Calendar::new(now_ms).times(old) else { return 0 };
    let mut time_ms = now_ms;
    let times = std::iter::from_fn(|| {
        time_ms = Calendar::new(time_ms).next_ms(new).ok()?;
        (time_ms <= end_ms).then_some(())
    });
    times.skip(3).take(new.retention.last.max(1) as usize).count()
}

/// Returns a retention that fits a policy's times: all runs of a day, and the last one of 14 days that have any.
///
/// # Errors
/// Like [`check_timing`].
pub fn default_retention(policy: &Policy, now_ms: u64) -> Result<Retention, CalendarError> {
    let per_day = match &policy.timing {
        Timing::Interval(seconds) => 86_400_u32.div_ceil((*seconds).max(1)).min(DEFAULT_NEWEST_MAX),
        Timing::Cron(expression) => {
            let cron = parse_cron(expression)?;
            // Every day that matches has the same times, and no day is longer or shorter in UTC.
            let mut time = timestamp(now_ms).to_zoned_datetime(TimeZone::UTC);
            let later = std::iter::from_fn(|| {
                time = cron.find_next_occurrence(&time, false).ok()?;
                Some(time.time())
            });
            BTreeSet::from_iter(later.take(DEFAULT_NEWEST_MAX as usize)).len() as u32
        }
    };
    Ok(Retention { last: if per_day > 1 { per_day } else { 0 }, daily: 14, ..Retention::default() })
}

pub(super) fn zone(name: &str) -> Result<TimeZone, CalendarError> {
    TimeZone::get(name)
        .ok()
        .filter(|zone| !zone.is_unknown())
        .ok_or_else(|| CalendarError::Zone(name.to_owned()))
}

fn timestamp(ms: u64) -> Timestamp {
    i64::try_from(ms / 1000)
        .ok()
        .and_then(|seconds| Timestamp::from_second(seconds).ok())
        .unwrap_or(Timestamp::MAX)
}

pub(super) fn local_date(zone: &TimeZone, ms: u64) -> Date {
    zone.to_datetime(timestamp(ms)).date()
}

/// Formats a time for a name, such as `20270102T023000Z`.
pub(super) fn compact_utc(ms: u64) -> String {
    timestamp(ms).strftime("%Y%m%dT%H%M%SZ").to_string()
}

fn parse_cron(expression: &str) -> Result<Cron, CalendarError> {
    // A fixed time of day runs once when clocks are set back over it, and right after a gap that skips it.
    let parser = CronParser::builder()
        .seconds(Seconds::Disallowed)
        .year(Year::Disallowed)
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        .build();
    parser.parse(expression).map_err(|error| CalendarError::Syntax {
        expression: expression.to_owned(),
        cause: error.to_string(),
    })
}

fn cron_times(expression: &str, zone_name: &str, now_ms: u64) -> Result<Times, CalendarError> {
    let cron = parse_cron(expression)?;
    let now = timestamp(now_ms).to_zoned_datetime(zone(zone_name)?);
    let found = occurrences_around(&cron, &now).map_err(|_| CalendarError::NoMatch(expression.to_owned()))?;
    Ok(found.map(|time| u64::try_from(time.timestamp().as_millisecond()).unwrap_or(0)))
}

/// Returns the last three occurrences up to and including `now`, and the three after it.
fn occurrences_around(cron: &Cron, now: &ZonedDateTime) -> Result<[ZonedDateTime; 6], CronError> {
    let latest = cron.find_previous_occurrence(now, true)?;
    let previous = cron.find_previous_occurrence(&latest, false)?;
    let earliest = cron.find_previous_occurrence(&previous, false)?;
    let next = cron.find_next_occurrence(now, false)?;
    let second = cron.find_next_occurrence(&next, false)?;
    let third = cron.find_next_occurrence(&second, false)?;
    Ok([earliest, previous, latest, next, second, third])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::fixture::{cluster, id, minutely_policy};
    use crate::policies::Assignment;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn step_is_at_most_as_long_as_its_field() {
        let results =
            ["*/60 0/6 * * *", "*/90 * * * *", "0 1,*/48 * * *"].map(|text| check_steps(text).is_ok());
        assert_eq!(results, [true, false, false]);
    }

    #[test]
    fn default_retention_keeps_all_runs_of_a_day() {
        let cron = |expression: &str| Timing::Cron(expression.to_owned());
        for (timing, last) in [
            (Timing::Interval(60), 96),
            (Timing::Interval(4 * 3600), 6),
            (Timing::Interval(86_400), 0),
            (cron("0 */4 * * *"), 6),
            (cron("0 9-17 * * MON-FRI"), 9),
            (cron("30 2 * * *"), 0),
            (cron("0 0 1 * *"), 0),
        ] {
            let policy = Policy { timing, ..minutely_policy("p", None) };
            let expected = Retention { last, daily: 14, ..Retention::default() };
            assert_eq!(default_retention(&policy, 400 * 24 * HOUR_MS), Ok(expected), "{:?}", policy.timing);
        }
    }

    fn at(text: &str) -> u64 {
        text.parse::<Timestamp>().expect("valid time").as_millisecond() as u64
    }

    fn policy(expression: &str, time_zone: &str) -> Policy {
        Policy {
            timing: Timing::Cron(expression.to_owned()),
            time_zone: time_zone.to_owned(),
            ..minutely_policy("p", Some("t"))
        }
    }

    fn volume() -> Volume {
        cluster(1).volumes[&VolumeId(id(1))].clone()
    }

    /// Returns the runs that a leader starts which looks every 10 minutes.
    fn started(policy: &Policy, from: &str, hours: u64) -> Vec<String> {
        let volume = volume();
        let start_ms = at(from);
        let mut found = BTreeSet::new();
        for now_ms in (start_ms..start_ms + hours * HOUR_MS).step_by(600_000) {
            let runs = Calendar::new(now_ms).runs(policy, VolumeId(id(1)), &volume).expect("valid policy");
            assert!(runs.previous_ms < runs.latest_ms && runs.latest_ms <= now_ms && now_ms < runs.next_ms);
            found.insert(runs.latest_ms);
        }
        found.range(start_ms..).map(|ms| compact_utc(*ms)).collect()
    }

    #[test]
    fn time_of_day_runs_once_on_the_days_on_which_clocks_change() {
        let nightly = policy("30 2 * * *", "Europe/Berlin");
        assert_eq!(
            started(&nightly, "2027-03-27T00:00Z", 72),
            ["20270327T013000Z", "20270328T010000Z", "20270329T003000Z"]
        );
        assert_eq!(
            started(&nightly, "2027-10-30T00:00Z", 72),
            ["20271030T003000Z", "20271031T003000Z", "20271101T013000Z"]
        );
    }

    #[test]
    fn hourly_expression_runs_in_every_hour_while_clocks_change() {
        let hourly = policy("0 * * * *", "Europe/Berlin");
        for from in ["2027-03-27T22:00Z", "2027-10-30T22:00Z"] {
            assert_eq!(started(&hourly, from, 6).len(), 6, "{from}");
        }
    }

    #[test]
    fn runs_are_spread_over_the_window_but_not_beyond_the_next_time() {
        let mut volume = volume();
        let midnight_ms = at("2027-01-02T00:00Z");
        let minutes = |policy: &Policy, volume: &Volume| {
            let mut calendar = Calendar::new(midnight_ms - 1);
            let runs = (0..1000).map(|number| calendar.runs(policy, VolumeId(id(number)), volume));
            let starts = runs.map(|runs| runs.expect("valid policy").next_ms).filter(|ms| *ms >= midnight_ms);
            BTreeSet::from_iter(starts.map(|ms| (ms - midnight_ms) / 60_000))
        };
        let nightly = Policy { window_s: 3600, ..policy("0 0 * * *", "UTC") };
        assert_eq!(minutes(&nightly, &volume), BTreeSet::from_iter(0..60));
        let often = Policy { window_s: 3600, ..policy("*/5 * * * *", "UTC") };
        assert_eq!(minutes(&often, &volume), BTreeSet::from_iter(0..5));
        volume.spec.labels.insert("app".to_owned(), "shop".to_owned());
        assert_eq!(minutes(&Policy { group_by: Some("app".to_owned()), ..nightly }, &volume).len(), 1);
    }

    #[test]
    fn interval_for_standbys_spans_a_weekend() {
        let mut volume = volume();
        let policy = Arc::new(policy("0 2 * * MON-FRI", "UTC"));
        volume.policies.push(Assignment { policy, since_ms: 0, last_ms: 0 });
        let interval_h =
            |now| Calendar::new(at(now)).backup_interval_s(&volume, "t").map(|seconds| seconds / 3600);
        assert_eq!(interval_h("2027-01-04T02:00Z"), Some(24), "a Monday");
        assert_eq!(interval_h("2027-01-08T02:00Z"), Some(40), "a Friday");
    }

    #[test]
    fn invalid_settings_are_named() {
        for (expression, time_zone, text) in [
            ("0 2 * * *", "Mars/Olympus", "unknown time zone"),
            ("0 2 * * *", "Etc/Unknown", "unknown time zone"),
            ("* * * * * *", "UTC", "invalid cron expression"),
            ("61 2 * * *", "UTC", "invalid cron expression"),
            ("", "UTC", "invalid cron expression"),
            ("0 0 30 2 *", "UTC", "matches no date"),
        ] {
            let error =
                check_timing(&policy(expression, time_zone), at("2027-01-02T00:00Z")).expect_err(expression);
            assert!(error.to_string().contains(text), "{error}");
        }
    }
}
