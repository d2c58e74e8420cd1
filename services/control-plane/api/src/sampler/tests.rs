//! Tests of the intervals, on samples of a node with one core and at most one volume.

use std::collections::BTreeMap;

use ashlar_agent::DeviceCounters;
use ashlar_control::ids::{NodeId, ReplicaId, VolumeId};
use ashlar_io::{DiskOperation, PrimaryEpoch};
use ashlar_nvme::ids::{Nqn, Nsid};
use ashlar_proto::control::v1::{IoCounts, IoKind, IoSum};
use ashlar_reactor::latency::Histogram;
use ashlar_reactor::{CoreCounters, Instant, ThreadCounters};
use ashlar_replication::timing::{ReplicaTimings, RequestKind, Timing};
use ashlar_target::target::{Counts, NamespaceMetrics, Operation};
use ashlar_volume::data_core::{CoreTimings, OperationCounts, PrimaryTimings};
use uuid::Uuid;

use super::history::Selection;
use super::interval::between;
use super::recent::Recent;
use super::sample::{PayloadCounts, Sample, VolumeTimings};

const VOLUME: VolumeId = VolumeId(Uuid::nil());

fn instant(time_s: u64) -> Instant {
    Instant::from_ns(time_s * 1_000_000_000)
}

/// Returns the counters after `count` writes of 4 KiB, which have taken `total_ns`.
fn writes(count: u64, total_ns: u64) -> Counts {
    let mut counts = Counts::default();
    counts.operations[Operation::Write as usize] = count;
    counts.bytes[Operation::Write as usize] = count * 4096;
    counts.write_latency.sum_ns = total_ns;
    counts.unthrottled_write_latency.sum_ns = total_ns;
    counts
}

/// The thread sleeps for three quarters of the time.
fn sample(time_s: u64, counts: Option<Counts>) -> Sample {
    let thread = ThreadCounters {
        busy_ns: time_s * 250_000_000,
        sleep_ns: time_s * 750_000_000,
        ..ThreadCounters::default()
    };
    let mut sample = Sample {
        at: instant(time_s),
        cores: vec![CoreCounters::default()],
        threads: vec![thread],
        payload: PayloadCounts {
            hosts_sent: time_s * 70,
            background_sent: time_s * 30,
            ..Default::default()
        },
        ..Sample::default()
    };
    if let Some(counts) = counts {
        let subsystem = Nqn::parse("nqn.2026-01.test:volume").expect("parse NQN");
        let namespace = NamespaceMetrics { subsystem, nsid: Nsid(1), uuid: VOLUME.0, bytes: 0, counts };
        sample.target.namespaces.push(namespace);
    }
    sample
}

/// Returns a sample of a primary whose only replica has completed `count` writes, and owes a response.
fn timed_sample(time_s: u64, epoch: u32, count: u64) -> Sample {
    let replica = ReplicaId::default();
    let timing = Timing { count, total_ns: count * 1000 };
    let replicas = ReplicaTimings {
        round_trips: [((replica, RequestKind::Write), timing)].into(),
        awaited: [replica].into(),
    };
    let primary = PrimaryTimings { epoch: PrimaryEpoch(epoch), replicas, flushed_writes: 0 };
    let cores = vec![CoreTimings { primary: Some(primary), ..CoreTimings::default() }];
    let counts = Counts { in_flight: 8, ..writes(count, 0) };
    Sample { timings: Some(VolumeTimings { volume: VOLUME, cores }), ..sample(time_s, Some(counts)) }
}

/// Returns the number of writes between two states of the volume, and their time.
fn written(before: Option<Counts>, after: Option<Counts>) -> [u64; 2] {
    let total = between(&sample(0, before), &sample(2, after)).total.expect("an interval has a total");
    [total.writes, total.writes_ns]
}

#[test]
fn volume_that_appears_counts_from_zero_and_one_that_disappears_counts_nothing() {
    assert_eq!(written(Some(writes(100, 900)), Some(writes(130, 1000))), [30, 100]);
    assert_eq!(written(None, Some(writes(100, 900))), [100, 900]);
    assert_eq!(written(Some(writes(100, 900)), None), [0, 0]);
}

#[test]
fn any_counter_that_goes_back_restarts_all_of_the_volume() {
    assert_eq!(written(Some(writes(100, 900)), Some(writes(20, 1000))), [20, 1000]);
    assert_eq!(written(Some(writes(100, 900)), Some(writes(120, 50))), [120, 50]);
    let mut flushed = writes(100, 900);
    flushed.operations[Operation::Flush as usize] = 1;
    assert_eq!(written(Some(flushed), Some(writes(120, 1000))), [120, 1000]);
}

#[test]
fn sum_of_latencies_may_wrap() {
    assert_eq!(written(Some(writes(100, u64::MAX - 9)), Some(writes(130, 20))), [30, 30]);
}

#[test]
fn wait_for_limits_is_part_of_the_latency_and_never_negative() {
    let limit_ns = |unthrottled_ns| {
        let mut later = writes(20, 1500);
        later.unthrottled_write_latency.sum_ns = unthrottled_ns;
        let interval = between(&sample(0, Some(writes(10, 1000))), &sample(2, Some(later)));
        let [io] = &interval.hosts[..] else { panic!("expected only writes: {interval:?}") };
        assert_eq!(io.kind(), IoKind::Write);
        assert_eq!([io.count, io.bytes, io.total_ns], [10, 10 * 4096, 500]);
        io.limit_ns
    };
    assert_eq!(limit_ns(1100), 400);
    assert_eq!(limit_ns(1501), 0);
}

#[test]
fn utilization_stays_between_zero_and_one() {
    let ratio = |busy_ns, sleep_ns| {
        let mut after = sample(6, None);
        after.threads[0] = ThreadCounters { busy_ns, sleep_ns, ..ThreadCounters::default() };
        between(&sample(4, None), &after).threads[0].busy_ratio
    };
    assert_eq!(ratio(1_500_000_000, 4_500_000_000), 0.25);
    assert_eq!(ratio(3_100_000_000, 3_000_000_000), 1.0, "the thread was read late");
    assert_eq!(ratio(900_000_000, 5_100_000_000), 0.0, "the busy time had included a sleep");
}

#[test]
fn commands_are_stalled_only_if_none_completes() {
    let measure = |count| between(&timed_sample(0, 1, 5), &timed_sample(2, 1, count));
    let stalled = measure(5).primary.expect("the epoch is the same");
    assert_eq!(stalled.stalled_commands, 8);
    assert_eq!(stalled.stalled_replicas.len(), 1);
    let moving = measure(7).primary.expect("the epoch is the same");
    assert_eq!(moving.stalled_commands, 0);
    assert!(moving.stalled_replicas.is_empty());
    assert_eq!([moving.replicas[0].count, moving.replicas[0].total_ns], [2, 2000]);
    assert_eq!([measure(5).thread_utilization, measure(7).thread_utilization], [0.0, 0.25]);
}

#[test]
fn busy_thread_counts_only_for_the_volumes_of_its_cores() {
    let utilization = |thread| {
        let mut before = timed_sample(0, 1, 5);
        let mut after = timed_sample(2, 1, 7);
        before.threads.push(ThreadCounters::default());
        after.threads.push(ThreadCounters { busy_ns: 2_000_000_000, ..ThreadCounters::default() });
        after.cores[0].thread = thread;
        between(&before, &after).thread_utilization
    };
    assert_eq!([utilization(0), utilization(1)], [0.25, 1.0]);
}

#[test]
fn timings_of_different_epochs_are_not_compared() {
    assert_eq!(between(&timed_sample(0, 1, 5), &timed_sample(2, 2, 9)).primary, None);
}

#[test]
fn load_is_unknown_before_the_second_sample_and_after_a_stall() {
    let mut recent = Recent::default();
    assert_eq!(recent.describe(&Selection::All, instant(0)).current, None);
    let mut before = sample(0, None);
    for (time_s, count, expected) in
        [(2, 100, Some(100)), (4, 100, Some(0)), (60, 5000, None), (62, 5002, Some(2))]
    {
        let after = sample(time_s, Some(writes(count, 0)));
        recent.add(&before, &after, time_s * 1000);
        let total = recent.describe(&Selection::All, after.at).current.and_then(|current| current.total);
        assert_eq!(total.map(|total| total.writes), expected, "at {time_s} s");
        before = after;
    }
    let steps = recent.describe(&Selection::All, before.at).steps;
    assert_eq!(steps.len(), 2);
    assert_eq!([0, 60].map(|start_s| steps[&start_s].counts.unwrap_or_default().writes), [100, 2]);
}

#[test]
fn load_is_current_only_for_a_short_time_and_only_the_total_ignores_the_selection() {
    let mut recent = Recent::default();
    recent.add(&sample(0, None), &sample(2, Some(writes(8, 0))), 2000);
    let current = |selection| recent.describe(&selection, instant(3)).current.expect("the sample is recent");
    let all = current(Selection::All);
    assert_eq!([all.elapsed_ns, all.sent_bytes, all.received_bytes], [2_000_000_000, 200, 0]);
    assert_eq!(all.hosts.len(), 1);
    assert_eq!(current(Selection::Volumes([VOLUME.to_string()].into())), all);
    let others = current(Selection::Volumes(["other".to_owned()].into()));
    assert!(others.hosts.is_empty());
    assert_eq!(others.total, Some(IoCounts { writes: 8, written_bytes: 8 * 4096, ..IoCounts::default() }));

    assert_eq!(recent.describe(&Selection::All, instant(8)).current, None);
}

/// Returns a sample whose devices were read a second earlier, with the number of writes of each.
fn with_devices(time_s: u64, writes: &[(&str, u64)]) -> Sample {
    let mut operations = BTreeMap::new();
    for (device, count) in writes {
        let mut latency = Histogram::default();
        latency.buckets[1] = *count;
        let counts =
            OperationCounts { operation: DiskOperation::Write, latency, bytes: count * 4096, failed: 0 };
        operations.insert((*device).to_owned(), vec![counts]);
    }
    Sample { devices: Some(DeviceCounters { at: instant(time_s - 1), operations }), ..sample(time_s, None) }
}

#[test]
fn device_operations_count_without_host_commands_and_a_restart_causes_no_spike() {
    let before = with_devices(2, &[("steady", 10), ("reattached", 500)]);
    let after = with_devices(4, &[("steady", 18), ("reattached", 3), ("new", 900)]);
    let mut recent = Recent::default();
    recent.add(&before, &after, 4000);
    let response = recent.describe(&Selection::Devices, after.at);
    let counts = Some(IoCounts { writes: 8, written_bytes: 8 * 4096, ..IoCounts::default() });
    let expected = IoSum { elapsed_ns: 2_000_000_000, counts };
    assert_eq!(response.steps[&0], expected);
    assert_eq!(response.current.and_then(|current| current.device_total), Some(expected));

    let stalled = Sample { devices: after.devices.clone(), ..sample(6, None) };
    assert_eq!(between(&after, &stalled).device_total, None);
}

#[test]
fn copy_of_another_node_follows_the_selection_and_expires_after_an_hour() {
    let mut original = Recent::default();
    original.add(&sample(0, None), &sample(2, Some(writes(8, 0))), 2000);
    let node = NodeId(Uuid::nil());
    let mut keeper = Recent::default();
    keeper.update_copy(node, &original.latest_steps());
    let copied_writes = |keeper: &Recent, selection| {
        let response = keeper.describe(&selection, instant(3));
        Some(response.copies.get(&node.to_string())?.steps[&0].counts?.writes)
    };
    keeper.expire_copies(3_600_000);
    assert_eq!(copied_writes(&keeper, Selection::All), Some(8));
    assert_eq!(copied_writes(&keeper, Selection::Volumes(["other".to_owned()].into())), Some(0));
    keeper.expire_copies(3_601_000);
    assert_eq!(copied_writes(&keeper, Selection::All), None);
}
