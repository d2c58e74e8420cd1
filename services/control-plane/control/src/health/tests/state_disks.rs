//! Tests of the condition for slow state disks.

use super::*;

#[test]
fn slow_state_disks_are_named_even_if_all_are_slow() {
    let mut seen = healthy();
    report(&mut seen, 1, |report| report.summary.state_disk_sync_ms = Some(50));
    expect(&seen, VolumeHealth::Healthy, &[]);
    for node in 1..=3 {
        report(&mut seen, node, |report| report.summary.state_disk_sync_ms = Some(1000));
    }
    expect(&seen, VolumeHealth::Healthy, &["is slow: a sync in the state directory takes 1000 ms"; 3]);
}
