//! A local mirror against md raid1 behind the kernel's NVMe/TCP target, with and without dm-integrity.
//!
//! fio, the kernel's NVMe host, the target and two memory devices share the only CPU of a guest whose clock counts
//! instructions. The results therefore do not depend on this machine's speed or load. They include no cache misses,
//! lock contention or device latency.

use std::time::Duration;

use ashlar_tests::guest::{Guest, GuestError, Kernel, Report};
use ashlar_tests::testbed::Build;

use crate::Settings;
use crate::plot::{BarChart, BarGroup};
use crate::report::{Goal, row};

/// A run takes a few minutes; a busy machine may need many times that.
const TIMEOUT: Duration = Duration::from_mins(30);
/// Enough for the daemon's default buffers and the contents of six devices.
const MEMORY_MIB: u32 = 3072;
/// The guest's clock advances by 1 ns per instruction.
const INSTRUCTIONS_PER_SECOND: f64 = 1e9;

#[derive(Debug)]
struct Workload {
    /// The name in `md.sh`.
    name: &'static str,
    description: &'static str,
    /// The goal for Ashlar's IOPS ÷ those of md with a bitmap.
    bitmap_goal: Goal,
    /// The goal for Ashlar's IOPS ÷ those of md with a bitmap and dm-integrity.
    integrity_goal: Goal,
}

impl Workload {
    const fn without_goals(name: &'static str, description: &'static str) -> Self {
        Self { name, description, bitmap_goal: Goal::None, integrity_goal: Goal::None }
    }
}

const WORKLOADS: [Workload; 5] = [
    Workload::without_goals("write", "4 KiB writes, depth 1"),
    Workload {
        name: "write-batches",
        description: "4 KiB writes, batches of 32",
        bitmap_goal: Goal::AtLeast(0.88),
        integrity_goal: Goal::AtLeast(1.25),
    },
    Workload::without_goals("read", "4 KiB reads, depth 1"),
    Workload::without_goals("read-batches", "4 KiB reads, batches of 32"),
    Workload::without_goals("write-sequential", "128 KiB sequential writes"),
];

fn run_guest(kernel: Kernel) -> Result<Report, GuestError> {
    let binaries = Build::current().0;
    let guest = Guest::builder(kernel, "bench-md")
        .count_instructions()
        .memory_mib(MEMORY_MIB)
        .program(&binaries.join("ashlard"))
        .program(&binaries.join("ashlar"))
        .mdadm()?
        .script(include_str!("../../tests/linux_host/lib.sh"))
        .script(include_str!("md.sh"))
        .start()?;
    guest.finish(TIMEOUT, |_| String::new())
}

fn thousand_instructions_per_request(report: &Report, stack: &str, workload: &Workload) -> f64 {
    let prefix = format!("iops {stack} {} ", workload.name);
    let iops = report.lines.iter().find_map(|line| line.strip_prefix(&prefix));
    let iops: f64 = iops.expect("find the result of a workload").parse().expect("parse IOPS");
    assert!(iops > 0.0, "{stack} completed no request of workload {}", workload.name);
    INSTRUCTIONS_PER_SECOND / iops / 1e3
}

fn plot(report: &Report, version: &str) {
    let group = |workload: &Workload| BarGroup {
        name: workload.description,
        values: ["ashlar", "md-bitmap", "md-integrity"]
            .map(|stack| thousand_instructions_per_request(report, stack, workload)),
    };
    let chart = BarChart {
        title: format!("Thousand instructions per request on Linux {version} (lower is better)"),
        contenders: ["Ashlar", "md raid1", "md raid1 with dm-integrity"],
        reference: 1,
        groups: WORKLOADS.iter().map(group).collect(),
    };
    // Standard output has only the table.
    eprintln!("Plot: {}", chart.save("md").display());
}

pub(crate) fn run(settings: &Settings) {
    let newest = Kernel::ALL.into_iter().rfind(|kernel| settings.kernels.contains(kernel));
    for kernel in &settings.kernels {
        let report = run_guest(*kernel).expect("run the guest");
        let version = report.release.split('.').take(2).collect::<Vec<_>>().join(".");
        for workload in &WORKLOADS {
            let ashlar = thousand_instructions_per_request(&report, "ashlar", workload);
            let compare = |stack: &str, description: &str, goal: Goal| {
                let md = thousand_instructions_per_request(&report, stack, workload);
                let figure = format!("Linux {version}, {}: IOPS ÷ {description}", workload.description);
                let details = format!("thousand instructions per request: Ashlar {ashlar:.1}, md {md:.1}");
                row(&figure, md / ashlar, goal, &details);
            };
            compare("md-bitmap", "md with bitmap", workload.bitmap_goal);
            compare("md-integrity", "md with dm-integrity", workload.integrity_goal);
        }
        if newest == Some(*kernel) {
            plot(&report, &version);
        }
    }
}
