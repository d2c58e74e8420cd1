//! Benchmark of the write path on modeled drives, with the real store and replication (decision 60).
//!
//! It runs in virtual time, so its results depend only on the code. Each test prints rows of the table that
//! `ops/scripts/bench model` shows, and fails if a goal is missed.

mod drive;
mod load;
mod measure;
mod mirror;

use drive::Drive::{self, Consumer, Protected, TearingConsumer, TearingProtected};
use measure::{Results, measure};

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
        goals: &[(Protected, Goal::AtMost(20.0)), (Consumer, Goal::AtMost(214.0))],
    },
    Figure {
        name: "first I/O after a power cut at depth 128, ms",
        value: |results| results.recovery_ms_depth_128,
        goals: &[(Protected, Goal::AtMost(19.8)), (Consumer, Goal::AtMost(197.0))],
    },
];

fn run(drive: Drive) {
    let results = measure(drive);
    let mut missed = Vec::new();
    for figure in FIGURES {
        let value = (figure.value)(&results);
        let mut verdict = String::new();
        if let Some((_, goal)) = figure.goals.iter().find(|(goal_drive, _)| *goal_drive == drive) {
            verdict = goal.describe();
            if !goal.is_met(value) {
                verdict.push_str(", **missed**");
                missed.push(figure.name);
            }
        }
        println!("| {} | {} | {value:.3} | {verdict} |", drive.name(), figure.name);
    }
    assert!(missed.is_empty(), "missed goals: {missed:?}");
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
