//! A local mirror against md raid1 behind the kernel's NVMe/TCP target, with and without dm-integrity, and the
//! mirror and starvation reports.
//!
//! fio, the kernel's NVMe host, the target and two memory devices share the only CPU of a guest whose clock counts
//! instructions. The results therefore do not depend on this machine's speed or load. They include no cache misses,
//! lock contention or device latency.

use std::time::Duration;

use ashlar_tests::guest::{Builder, Guest, GuestError, Kernel, Report};
use ashlar_tests::testbed::Build;

use crate::Settings;
use crate::deployment::{Threads, cores};
use crate::plot::{BarChart, BarGroup};
use crate::report::{Goal, row};

/// A run takes a few minutes; a busy machine may need many times that.
const TIMEOUT: Duration = Duration::from_mins(30);
/// Enough for the daemon's default buffers and the contents of six devices.
const MEMORY_MIB: u32 = 4096;
/// The guest's clock advances by 1 ns per instruction.
const INSTRUCTIONS_PER_SECOND: f64 = 1e9;
/// Data cores and threads in the mirror report.
const MIRROR_THREADS: usize = 32;
/// The same in the starvation report: one for each reader.
const STARVATION_THREADS: usize = 6;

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

/// Returns a guest with the programs and the shell libraries that the scripts in `tests/benches/stacks` need.
fn guest(kernel: Kernel, name: &str) -> Result<Builder, GuestError> {
    let binaries = Build::current().0;
    let guest = Guest::builder(kernel, name)
        .count_instructions()
        .memory_mib(MEMORY_MIB)
        .program(&binaries.join("ashlard"))
        .program(&binaries.join("ashlar"))
        .mdadm()?
        .script(include_str!("../stacks/lib.sh"))
        .script(include_str!("../stacks/guest.sh"));
    Ok(guest)
}

fn run_guest(kernel: Kernel) -> Result<Report, GuestError> {
    let guest = guest(kernel, "bench-md")?.script(include_str!("../stacks/md.sh")).start()?;
    guest.finish(TIMEOUT, |_| String::new())
}

/// Runs the script of a report on the newest kernel, with `threads` data cores.
fn run_report(settings: &Settings, name: &str, script: &str, threads: usize) -> Result<Report, GuestError> {
    let tables = |mode| format!("[cores]\n{}", cores(threads, mode));
    let guest = guest(newest_kernel(settings), name)?
        // Gives each controller a block device of its own.
        .kernel_parameter("nvme_core.multipath=N")
        .variable("VARYING_THREADS", tables(Threads::Varying))
        .variable("FIXED_THREADS", tables(Threads::PerCore))
        .variable("THREADS", threads)
        .script(script)
        .start()?;
    guest.finish(TIMEOUT, |_| String::new())
}

/// Returns the positive number that a script has printed after `prefix`.
fn figure(report: &Report, prefix: &str) -> f64 {
    let text = report.lines.iter().find_map(|line| line.strip_prefix(prefix));
    let value: f64 = text.expect("find a result").trim().parse().expect("parse a result");
    assert!(value > 0.0, "the result `{prefix}` is {value}");
    value
}

fn thousand_instructions_per_request(report: &Report, stack: &str, workload: &str) -> f64 {
    INSTRUCTIONS_PER_SECOND / figure(report, &format!("iops {stack} {workload} ")) / 1e3
}

fn version(report: &Report) -> String {
    report.release.split('.').take(2).collect::<Vec<_>>().join(".")
}

fn newest_kernel(settings: &Settings) -> Kernel {
    Kernel::ALL.into_iter().rfind(|kernel| settings.kernels.contains(kernel)).expect("--kernel has a default")
}

/// Random 4 KiB writes from 32 jobs at depth 128 to a mirror of 32 GiB, most of whose blocks are unwritten.
pub(crate) fn mirror_report(settings: &Settings) {
    let script = include_str!("../stacks/mirror.sh");
    let report = run_report(settings, "bench-mirror", script, MIRROR_THREADS).expect("run the guest");
    let ashlar = thousand_instructions_per_request(&report, "ashlar", "mirror");
    let md = thousand_instructions_per_request(&report, "md-bitmap", "mirror");
    let details = format!(
        "Linux {}; thousand instructions per write: Ashlar {ashlar:.1}, md {md:.1}",
        version(&report)
    );
    row("mirror report: instructions of the whole stack ÷ md's", ashlar / md, Goal::None, &details);
    let name = format!("mirror report: instructions per write of the busiest of {MIRROR_THREADS} threads");
    row(&name, figure(&report, "busiest ").round(), Goal::AtMost(3250.0), "");
}

/// Six sequential readers saturate one device.
pub(crate) fn starvation_report(settings: &Settings) {
    let script = include_str!("../stacks/starvation.sh");
    let report = run_report(settings, "bench-starvation", script, STARVATION_THREADS).expect("run the guest");
    let details = format!(
        "nvmet: {:.3}; reads per second: Ashlar {}, nvmet {}",
        figure(&report, "fairness nvmet "),
        figure(&report, "iops ashlar starvation "),
        figure(&report, "iops nvmet starvation ")
    );
    let name = "starvation report: slowest ÷ fastest of six readers";
    row(name, figure(&report, "fairness ashlar "), Goal::AtLeast(0.97), &details);
}

fn plot(report: &Report, version: &str) {
    let group = |workload: &Workload| BarGroup {
        name: workload.description,
        values: ["ashlar", "md-bitmap", "md-integrity"]
            .map(|stack| thousand_instructions_per_request(report, stack, workload.name)),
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
    for kernel in &settings.kernels {
        let report = run_guest(*kernel).expect("run the guest");
        let version = version(&report);
        for workload in &WORKLOADS {
            let ashlar = thousand_instructions_per_request(&report, "ashlar", workload.name);
            let compare = |stack: &str, description: &str, goal: Goal| {
                let md = thousand_instructions_per_request(&report, stack, workload.name);
                let figure = format!("Linux {version}, {}: IOPS ÷ {description}", workload.description);
                let details = format!("thousand instructions per request: Ashlar {ashlar:.1}, md {md:.1}");
                row(&figure, md / ashlar, goal, &details);
            };
            compare("md-bitmap", "md with bitmap", workload.bitmap_goal);
            compare("md-integrity", "md with dm-integrity", workload.integrity_goal);
        }
        if *kernel == newest_kernel(settings) {
            plot(&report, &version);
        }
    }
}
