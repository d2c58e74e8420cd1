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
    /// A lower limit for the ratio to version 0.4.
    RatioAtLeast(f64),
    /// An upper limit for the ratio to version 0.4.
    RatioAtMost(f64),
}

impl Goal {
    fn is_met(self, value: f64, baseline: f64) -> bool {
        match self {
            Self::AtLeast(limit) => value >= limit,
            Self::AtMost(limit) => value <= limit,
            Self::RatioAtLeast(limit) => value >= limit * baseline,
            Self::RatioAtMost(limit) => value <= limit * baseline,
        }
    }

    fn describe(self) -> String {
        match self {
            Self::AtLeast(limit) => format!("≥ {limit}"),
            Self::AtMost(limit) => format!("≤ {limit}"),
            Self::RatioAtLeast(limit) => format!("ratio ≥ {limit}"),
            Self::RatioAtMost(limit) => format!("ratio ≤ {limit}"),
        }
    }
}

struct Figure {
    name: &'static str,
    value: fn(&Results) -> f64,
    /// What this benchmark measured with the write path of version 0.4, in the order of [`Drive`].
    baseline: [f64; 4],
    /// Drives that are not listed are only reported.
    goals: &'static [(Drive, Goal)],
}

const FIGURES: &[Figure] = &[
    Figure {
        name: "latency at depth 1, µs",
        value: |results| results.depth_1.latency_us,
        baseline: [21.0, 25.6, 41.0, 1047.0],
        goals: &[(Protected, Goal::RatioAtMost(1.15)), (Consumer, Goal::RatioAtMost(1.15))],
    },
    Figure {
        name: "latency at depth 16, µs",
        value: |results| results.depth_16.latency_us,
        baseline: [58.0, 85.9, 96.0, 2000.0],
        goals: &[],
    },
    Figure {
        name: "write + flush at depth 1, µs",
        value: |results| results.commit_depth_1.latency_us,
        baseline: [21.0, 1027.0, 41.0, 2048.0],
        goals: &[(Protected, Goal::RatioAtMost(1.15)), (Consumer, Goal::RatioAtMost(1.15))],
    },
    Figure {
        name: "write + flush at depth 16, µs",
        value: |results| results.commit_depth_16.latency_us,
        baseline: [58.0, 2000.0, 95.9, 4000.0],
        goals: &[],
    },
    Figure {
        name: "blocks written per write at depth 1",
        value: |results| results.depth_1.amplification,
        baseline: [2.00, 2.00, 3.00, 3.00],
        goals: &[],
    },
    Figure {
        name: "IOPS at depth 128, thousands",
        value: |results| results.depth_128.iops / 1e3,
        baseline: [389.1, 232.8, 207.8, 63.9],
        goals: &[(Consumer, Goal::RatioAtLeast(0.45))],
    },
    Figure {
        name: "IOPS at depth 128 ÷ raw",
        value: |results| results.depth_128.iops / results.raw_iops,
        baseline: [0.92, 0.95, 0.49, 0.26],
        goals: &[(Protected, Goal::AtLeast(0.9))],
    },
    Figure {
        name: "blocks written per write at depth 128",
        value: |results| results.depth_128.amplification,
        baseline: [1.01, 1.01, 2.03, 2.05],
        goals: &[(Protected, Goal::AtMost(1.15))],
    },
    Figure {
        name: "sequential 1 MiB writes at depth 8, MiB/s",
        value: |results| results.sequential.iops,
        baseline: [3825.8, 952.2, 1705.9, 463.1],
        goals: &[(Consumer, Goal::RatioAtLeast(0.8))],
    },
    Figure {
        name: "bytes written per sequential byte",
        value: |results| results.sequential.amplification,
        baseline: [1.00, 1.00, 1.99, 2.00],
        goals: &[],
    },
    Figure {
        name: "IOPS at depth 1: one block ÷ 2 GiB",
        value: |results| results.hot_block.iops / results.depth_1.iops,
        baseline: [1.00, 0.048, 1.00, 1.00],
        goals: &[(Consumer, Goal::AtLeast(0.9))],
    },
    Figure {
        name: "IOPS at depth 1: 256 MiB ÷ 2 GiB",
        value: |results| results.small_range.iops / results.depth_1.iops,
        baseline: [1.00, 0.95, 1.00, 1.00],
        goals: &[(Consumer, Goal::AtLeast(0.9))],
    },
    Figure {
        name: "IOPS at depth 1: degraded ÷ healthy",
        value: |results| results.degraded_depth_1.iops / results.depth_1.iops,
        baseline: [0.53, 0.025, 1.00, 1.00],
        goals: &[(Consumer, Goal::AtLeast(0.95))],
    },
    Figure {
        name: "IOPS at depth 128: degraded ÷ healthy",
        value: |results| results.degraded_depth_128.iops / results.depth_128.iops,
        baseline: [1.00, 0.27, 1.00, 1.00],
        goals: &[(Consumer, Goal::AtLeast(0.95))],
    },
    Figure {
        name: "resync of a killed secondary: bytes read ÷ missed",
        value: |results| results.resync_amplification,
        baseline: [262.0, 263.7, 262.0, 262.0],
        goals: &[(Protected, Goal::AtMost(8.0)), (Consumer, Goal::AtMost(8.0))],
    },
    Figure {
        name: "first I/O after a power cut at depth 1, ms",
        value: |results| results.recovery_ms_depth_1,
        baseline: [13.3, 142.2, 13.4, 128.0],
        goals: &[(Protected, Goal::RatioAtMost(1.5)), (Consumer, Goal::RatioAtMost(1.5))],
    },
    Figure {
        name: "first I/O after a power cut at depth 128, ms",
        value: |results| results.recovery_ms_depth_128,
        baseline: [13.2, 131.0, 13.8, 1355.2],
        goals: &[(Protected, Goal::RatioAtMost(1.5)), (Consumer, Goal::RatioAtMost(1.5))],
    },
];

fn run(drive: Drive) {
    let results = measure(drive);
    let mut missed = Vec::new();
    for figure in FIGURES {
        let value = (figure.value)(&results);
        let baseline = figure.baseline[drive as usize];
        let mut verdict = String::new();
        if let Some((_, goal)) = figure.goals.iter().find(|(goal_drive, _)| *goal_drive == drive) {
            verdict = goal.describe();
            if !goal.is_met(value, baseline) {
                verdict.push_str(", **missed**");
                missed.push(figure.name);
            }
        }
        let ratio = value / baseline;
        println!("| {} | {} | {baseline} | {value:.3} | {ratio:.2} | {verdict} |", drive.name(), figure.name);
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
