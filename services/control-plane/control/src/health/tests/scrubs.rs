//! Tests of the condition for overdue scrubs.

use super::*;
use crate::report::ScrubSchedule;

const WEEK_H: u32 = 7 * 24;

/// Returns a cluster in which `node` reports a delay, and needs `pass_h` to read both replicas of the volume.
fn delayed(node: u128, delay_h: u32, pass_h: u64) -> Observation {
    let mut seen = healthy();
    let bytes_per_s = 2 * volume(&mut seen).bytes / (3600 * pass_h);
    report(&mut seen, node, |report| {
        report.summary.scrub_schedule = Some(ScrubSchedule { interval_h: WEEK_H.into(), bytes_per_s });
        report.update_volume(VOLUME, |volume| volume.scrub_delay_h = Some(delay_h));
    });
    seen
}

#[test]
fn scrub_is_overdue_after_an_interval_and_the_time_to_read_the_volume() {
    let overdue = "ScrubOverdue node n1: the scrub of volume v1 has been due for 7 d";
    expect(&delayed(1, WEEK_H + 2, 1), VolumeHealth::Healthy, &[overdue]);
    expect(&delayed(1, WEEK_H + 1, 1), VolumeHealth::Healthy, &[]);
    expect(&delayed(1, WEEK_H + 2, 5), VolumeHealth::Healthy, &[]);
}

#[test]
fn delay_on_a_former_primary_or_with_disabled_scrubs_is_ignored() {
    expect(&delayed(2, 2 * WEEK_H, 1), VolumeHealth::Healthy, &[]);
    let mut seen = delayed(1, 2 * WEEK_H, 1);
    report(&mut seen, 1, |report| report.summary.scrub_schedule = None);
    expect(&seen, VolumeHealth::Healthy, &[]);
}
