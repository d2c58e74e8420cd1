//! The Markdown table of results and goals.

use std::io;
use std::ops::RangeInclusive;

use crate::measure::Samples;

/// The acceptable values of a figure.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Goal {
    AtLeast(f64),
    AtMost(f64),
    /// The figure is only reported.
    None,
}

pub(crate) fn header() {
    println!("| figure | result | goal | status | details |\n|---|---|---|---|---|");
}

pub(crate) fn row(figure: &str, value: f64, goal: Goal, details: &str) {
    print_row(figure, value, value..=value, goal, details);
}

/// Prints the median of per-round ratios.
pub(crate) fn ratio(figure: &str, ratios: &Samples, goal: Goal, details: &str) {
    let interval = ratios.interval();
    let details = format!("{:.2}–{:.2}; {details}", interval.start(), interval.end());
    print_row(figure, ratios.median(), interval, goal, &details);
}

fn print_row(figure: &str, value: f64, noise: RangeInclusive<f64>, goal: Goal, details: &str) {
    let (low, high) = noise.into_inner();
    let status = |is_met, is_within_noise| match (is_met, is_within_noise) {
        (true, _) => "met",
        (false, true) => "missed, within noise",
        (false, false) => "**missed**",
    };
    let (goal, status) = match goal {
        Goal::AtLeast(limit) => (format!("≥ {limit}"), status(value >= limit, high >= limit)),
        Goal::AtMost(limit) => (format!("≤ {limit}"), status(value <= limit, low <= limit)),
        Goal::None => (String::new(), ""),
    };
    println!("| {figure} | {} | {goal} | {status} | {details} |", (value * 1e3).round() / 1e3);
}

/// Prints the ratio of two IOPS measurements.
pub(crate) fn iops_ratio(figure: &str, iops: &Samples, base: &Samples, goal: Goal) {
    let details = format!("{:.1}k ÷ {:.1}k IOPS", iops.median() / 1e3, base.median() / 1e3);
    ratio(figure, &iops.ratios_to(base), goal, &details);
}

/// Prints the ratio of two times given in microseconds.
pub(crate) fn time_ratio(figure: &str, time: &Samples, base: &Samples, goal: Goal) {
    ratio(figure, &time.ratios_to(base), goal, &format!("{:.2} ÷ {:.2} µs", time.median(), base.median()));
}

/// Prints a row for a suite whose loop devices or cgroup could not be set up.
pub(crate) fn or_skipped(suite: &str, result: io::Result<()>) {
    if let Err(error) = result {
        println!("| {suite} | | | **not measured** | failed to set up devices: {error}; see `--help` |");
    }
}
