//! Benchmark of the write path on modeled drives, with the real store and replication (decision 60).
//!
//! It runs in virtual time, so its results depend only on the code. Each test prints rows of the table that
//! `ops/scripts/bench model` shows, and fails if a goal is missed.

mod drive;
mod load;
mod measure;
mod mirror;
mod server;

use drive::Drive::{self, Consumer, Protected, TearingConsumer, TearingProtected};
use measure::{Results, Sample, SpreadResults, measure, measure_spread};
use server::{EIGHT_DRIVES, SMALL, Server, TWO_DRIVES, TWO_NODES};

#[derive(Debug, Clone, Copy)]
enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    fn is_met(self, value: f64) -> bool {
        match self {
            Self::AtLeast(limit) => value >= limit,
            Self::AtMost(limit) => value <= limit,
        }
    }

    fn describe(self) -> String {
        match self {
            Self::AtLeast(limit) => format!("≥ {limit}"),
            Self::AtMost(limit) => format!("≤ {limit}"),
        }
    }
}

struct Figure {
    name: &'static str,
    value: fn(&Results) -> f64,
    /// Drives that are not listed are only reported.
    goals: &'static [(Drive, Goal)],
}

const FIGURES: &[Figure] = &[
    Figure {
        name: "latency at depth 1, µs",
        value: |results| results.depth_1.latency_us,
        goals: &[(Protected, Goal::AtMost(24.2)), (Consumer, Goal::AtMost(29.5))],
    },
    Figure { name: "latency at depth 16, µs", value: |results| results.depth_16.latency_us, goals: &[] },
    Figure {
        name: "write + flush at depth 1, µs",
        value: |results| results.commit_depth_1.latency_us,
        goals: &[(Protected, Goal::AtMost(24.2)), (Consumer, Goal::AtMost(1182.0))],
    },
    Figure {
        name: "write + flush at depth 16, µs",
        value: |results| results.commit_depth_16.latency_us,
        goals: &[],
    },
    Figure {
        name: "blocks written per write at depth 1",
        value: |results| results.depth_1.amplification,
        goals: &[],
    },
    Figure {
        name: "IOPS at depth 128, thousands",
        value: |results| results.depth_128.iops / 1e3,
        goals: &[(Consumer, Goal::AtLeast(104.7))],
    },
    Figure {
        name: "IOPS at depth 128 ÷ raw",
        value: |results| results.depth_128.iops / results.raw_iops,
        goals: &[(Protected, Goal::AtLeast(0.9))],
    },
    Figure {
        name: "blocks written per write at depth 128",
        value: |results| results.depth_128.amplification,
        goals: &[(Protected, Goal::AtMost(1.15))],
    },
    Figure {
        name: "sequential 1 MiB writes at depth 8, MiB/s",
        value: |results| results.sequential.iops,
        goals: &[(Consumer, Goal::AtLeast(761.0))],
    },
    Figure {
        name: "bytes written per sequential byte",
        value: |results| results.sequential.amplification,
        goals: &[],
    },
    Figure {
        name: "IOPS at depth 1: one block ÷ 2 GiB",
        value: |results| results.hot_block.iops / results.depth_1.iops,
        goals: &[(Consumer, Goal::AtLeast(0.9))],
    },
    Figure {
        name: "IOPS at depth 1: 256 MiB ÷ 2 GiB",
        value: |results| results.small_range.iops / results.depth_1.iops,
        goals: &[(Consumer, Goal::AtLeast(0.9))],
    },
    Figure {
        name: "IOPS at depth 1: degraded ÷ healthy",
        value: |results| results.degraded_depth_1.iops / results.depth_1.iops,
        goals: &[(Consumer, Goal::AtLeast(0.95))],
    },
    Figure {
        name: "IOPS at depth 128: degraded ÷ healthy",
        value: |results| results.degraded_depth_128.iops / results.healthy_depth_128.iops,
        goals: &[(Consumer, Goal::AtLeast(0.95))],
    },
    Figure {
        name: "resync of a killed secondary: bytes read ÷ missed",
        value: |results| results.resync_amplification,
        goals: &[(Protected, Goal::AtMost(8.0)), (Consumer, Goal::AtMost(8.0))],
    },
    Figure {
        name: "first I/O after a power cut at depth 1, ms",
        value: |results| results.recovery_ms_depth_1,
        goals: &[(Protected, Goal::AtMost(33.0)), (Consumer, Goal::AtMost(240.0))],
    },
    Figure {
        name: "first I/O after a power cut at depth 128, ms",
        value: |results| results.recovery_ms_depth_128,
        goals: &[(Protected, Goal::AtMost(33.0)), (Consumer, Goal::AtMost(240.0))],
    },
];

/// The limits for one drive and server. Those for latencies and flushes are about 5% above what a volume gets that has
/// only 8 lanes of a node, at most 4 on each drive, and that shares none with its neighbor if it can.
struct SpreadGoals {
    device_writes: f64,
    commit_us: f64,
    commit_flushes: f64,
    beside_random_us: f64,
    beside_sequential_us: f64,
}

struct Row {
    name: &'static str,
    value: f64,
    goal: Option<Goal>,
}

/// Prints the rows, and fails if one misses its goal.
fn report(drive: Drive, server: Server, rows: impl IntoIterator<Item = Row>) {
    let mut missed = Vec::new();
    for Row { name, value, goal } in rows {
        let mut verdict = goal.map(Goal::describe).unwrap_or_default();
        if goal.is_some_and(|goal| !goal.is_met(value)) {
            verdict.push_str(", **missed**");
            missed.push(name);
        }
        println!("| {} | {} | {name} | {value:.3} | {verdict} |", drive.name(), server.name);
    }
    assert!(missed.is_empty(), "missed goals: {missed:?}");
}

fn run(drive: Drive) {
    let results = measure(drive, SMALL);
    let rows = FIGURES.iter().map(|figure| {
        let goal = figure.goals.iter().find(|(goal_drive, _)| *goal_drive == drive);
        Row { name: figure.name, value: (figure.value)(&results), goal: goal.map(|(_, goal)| *goal) }
    });
    report(drive, SMALL, rows);
}

fn run_spread(drive: Drive, server: Server, goals: Option<&SpreadGoals>) {
    // A run without goals is not part of the tests, and can take longer.
    let sample = if goals.is_some() { Sample::SHORT } else { Sample::LONG };
    let SpreadResults { raw_iops, depth_128, commit, beside_random_us, beside_sequential_us } =
        measure_spread(drive, server, sample);
    let rows = [
        (
            "one queue of 128: device writes per write",
            depth_128.device_writes,
            goals.map(|goals| goals.device_writes),
        ),
        ("one queue of 128: IOPS ÷ raw", depth_128.iops / raw_iops, None),
        ("commit of 8 writes: latency, µs", commit.latency_us, goals.map(|goals| goals.commit_us)),
        ("commit of 8 writes: flushes per replica", commit.flushes, goals.map(|goals| goals.commit_flushes)),
        (
            "latency at depth 1 beside random writes, µs",
            beside_random_us,
            goals.map(|goals| goals.beside_random_us),
        ),
        (
            "latency at depth 1 beside sequential writes, µs",
            beside_sequential_us,
            goals.map(|goals| goals.beside_sequential_us),
        ),
    ];
    report(
        drive,
        server,
        rows.map(|(name, value, limit)| Row { name, value, goal: limit.map(Goal::AtMost) }),
    );
}

/// The goals with one drive for each replica, however many of its lanes are used.
const PROTECTED_DRIVE: SpreadGoals = SpreadGoals {
    device_writes: 2.8,
    commit_us: 64.6,
    commit_flushes: 0.0,
    beside_random_us: 345.8,
    beside_sequential_us: 400.6,
};
const CONSUMER_DRIVE: SpreadGoals = SpreadGoals {
    device_writes: 4.3,
    commit_us: 1157.0,
    commit_flushes: 1.057,
    beside_random_us: 802.3,
    beside_sequential_us: 3175.0,
};

#[test]
fn small_server_with_protected_drives() {
    run_spread(Protected, SMALL, Some(&PROTECTED_DRIVE));
}

#[test]
fn small_server_with_consumer_drives() {
    run_spread(Consumer, SMALL, Some(&CONSUMER_DRIVE));
}

#[test]
#[ignore = "make test-long: make test models the small server"]
fn spread_over_two_protected_drives() {
    run_spread(Protected, TWO_DRIVES, Some(&PROTECTED_DRIVE));
}

#[test]
#[ignore = "make test-long: make test models the small server"]
fn spread_over_two_consumer_drives() {
    run_spread(Consumer, TWO_DRIVES, Some(&CONSUMER_DRIVE));
}

#[test]
#[ignore = "make test-long: make test models the small server"]
fn spread_over_eight_protected_drives() {
    let goals = SpreadGoals {
        commit_us: 47.6,
        // 5% above the mean of 0.6 over 2,400 writes. That of the short sample varies with every change in timing.
        beside_random_us: 42.2,
        beside_sequential_us: 115.6,
        ..PROTECTED_DRIVE
    };
    run_spread(Protected, EIGHT_DRIVES, Some(&goals));
}

#[test]
#[ignore = "make test-long: make test models the small server"]
fn spread_over_two_nodes() {
    let goals = SpreadGoals {
        device_writes: 3.3,
        commit_us: 37.1,
        commit_flushes: 0.0,
        beside_random_us: 28.5,
        beside_sequential_us: 57.8,
    };
    run_spread(Protected, TWO_NODES, Some(&goals));
}

#[test]
#[ignore = "make bench: only reports figures"]
fn many_consumer_drives() {
    run_spread(Consumer, EIGHT_DRIVES, None);
    run_spread(Consumer, TWO_NODES, None);
}

#[test]
fn protected_drives_meet_their_goals() {
    run(Protected);
}

#[test]
fn consumer_drives_meet_their_goals() {
    run(Consumer);
}

#[test]
#[ignore = "make bench: only reports figures"]
fn drives_that_tear() {
    run(TearingProtected);
    run(TearingConsumer);
}
