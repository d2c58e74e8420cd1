//! End-to-end benchmarks: `ashlard` under `ashlar perf` over loopback NVMe/TCP. Run them with `ops/scripts/bench`.
//!
//! Prints the figures of `docs/performance.md`.

mod background;
mod capped;
mod commits;
mod cpu_cost;
mod deployment;
mod encryption;
mod files;
mod fio;
mod host;
mod instructions;
mod isolation;
mod large;
mod md;
mod measure;
mod network;
mod plot;
mod reference_server;
mod replication;
mod report;
mod scaling;
mod security;
mod sharing;
mod small_server;
mod snapshots;
mod threads;

use std::path::PathBuf;
use std::process::ExitCode;

use ashlar_tests::guest::Kernel;
use ashlar_tests::namespaces;
use ashlar_tests::testbed::Build;
use clap::{Parser, ValueEnum, value_parser};

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Suite {
    /// The mirror report: 32 deep queues of writes, against md raid1 in a guest whose clock counts instructions
    Mirror,
    /// The scaling report: reads from 1 to 8 throttled devices (needs root and the cgroup v1 blkio controller)
    Scaling,
    /// The starvation report: six readers saturate one device, against nvmet in such a guest
    Starvation,
    /// User-space instructions per read and write, against the baseline if there is one (needs root)
    Instructions,
    /// Flush commands and the rate of commits, against the baseline
    Commits,
    /// A mirror against md raid1 behind nvmet, in guests whose clocks count instructions
    Md,
    /// The cost of a write on a server with 48 cores, at its peak and with one queue, against the baseline (needs root)
    ReferenceServer,
    /// Rate, p99 and CPU time on a small server, against the baseline (needs root and the cgroup v1 CPU controller)
    SmallServer,
    /// A mirror of memory devices
    Memory,
    /// A mirror of two files, against the baseline
    Files,
    /// Reads, resyncs and the death of a secondary, on two nodes (needs root)
    Replication,
    /// Rebuilds, moves, scrubs and reclamation beside hosts (needs root and the cgroup v1 blkio controller)
    Background,
    /// Full links, failures and rebuilds on three nodes with shaped links, and pauses against the baseline
    Network,
    /// A mirror with authentication and with TLS, against one with neither
    Security,
    /// The CPU time of encryption at rest, and unencrypted volumes against the baseline
    Encryption,
    /// Flush and crash recovery with 4 TiB devices (needs root)
    Large,
    /// Device writes per random write on a simulated 8 TiB device (needs 7 GiB of memory)
    Amplification,
    /// Throttled devices against fio (needs root and the cgroup v1 blkio controller)
    Capped,
    /// Light readers beside a deep queue
    Fairness,
    /// A volume beside a deep queue and a heavy writer, and the accuracy of limits
    Isolation,
    /// CPU usage of an idle node
    Idle,
    /// I/O, space, write pauses and rebuilds with snapshots (needs 14 GiB of memory)
    Snapshots,
    /// Reads with a snapshot index of four times its memory limit (needs 12 GiB of memory)
    SnapshotIndex,
}

#[derive(Debug, Parser)]
#[command(bin_name = "ops/scripts/bench")]
struct Settings {
    /// Suites to run [default: all]
    suites: Vec<Suite>,
    /// Measurements per data point
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// Duration of each measurement
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
    /// Duration of each saturating load of the network suite
    #[arg(long, default_value_t = 600, value_parser = value_parser!(u64).range(1..))]
    saturation_seconds: u64,
    /// Limits instructions, reference-server and small-server to the cases whose names contain this text
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    only: String,
    /// Directory with the binaries of the baseline, or of any other build to compare with
    #[arg(long, env = "ASHLAR_BASELINE_DIR")]
    baseline: Option<PathBuf>,
    /// Guest kernels of the md suite: 6.1, 6.12 or latest. The reports use the newest
    #[arg(long = "kernel", value_name = "SERIES", default_values = ["latest", "6.1"], value_parser = parse_kernel)]
    kernels: Vec<Kernel>,
    /// Passed by Cargo
    #[arg(long = "bench", hide = true)]
    _bench: bool,
}

impl Settings {
    /// Returns the baseline and the current build.
    fn builds(&self) -> [Build; 2] {
        [Build(self.baseline.clone().expect("this suite needs --baseline")), Build::current()]
    }
}

fn parse_kernel(series: &str) -> Result<Kernel, String> {
    let kernel = Kernel::ALL.into_iter().find(|kernel| kernel.series() == series);
    kernel.ok_or_else(|| format!("expected one of {}", Kernel::ALL.map(Kernel::series).join(", ")))
}

fn main() -> ExitCode {
    let settings = Settings::parse();
    if !namespaces::is_isolated() {
        report::header();
    }
    let mut status = ExitCode::SUCCESS;
    let suites =
        if settings.suites.is_empty() { Suite::value_variants() } else { settings.suites.as_slice() };
    for suite in suites {
        let run = || match suite {
            Suite::Mirror => md::mirror_report(&settings),
            Suite::Scaling => report::or_skipped("scaling report", scaling::run(&settings)),
            Suite::Starvation => md::starvation_report(&settings),
            Suite::Instructions => report::or_skipped("instructions", instructions::run(&settings)),
            Suite::Commits => commits::run(&settings),
            Suite::Md => md::run(&settings),
            Suite::ReferenceServer => {
                report::or_skipped("reference server", reference_server::run(&settings))
            }
            Suite::SmallServer => report::or_skipped("small server", small_server::run(&settings)),
            Suite::Memory => cpu_cost::run(&settings),
            Suite::Files => files::run(&settings),
            Suite::Replication => report::or_skipped("two nodes", replication::run(&settings)),
            Suite::Background => report::or_skipped("background I/O", background::run(&settings)),
            Suite::Network => network::run(&settings),
            Suite::Security => security::run(&settings),
            Suite::Encryption => encryption::run(&settings),
            Suite::Large => report::or_skipped("4 TiB devices", large::run(&settings)),
            Suite::Amplification => large::amplification(),
            Suite::Capped => report::or_skipped("throttled devices", capped::run(&settings)),
            Suite::Fairness => sharing::fairness(&settings),
            Suite::Isolation => isolation::run(&settings),
            Suite::Idle => sharing::idle(),
            Suite::Snapshots => snapshots::run(&settings),
            Suite::SnapshotIndex => snapshots::reads_beyond_the_index_limit(&settings),
        };
        if std::panic::catch_unwind(run).is_err() {
            println!("| suite {suite:?} | | | **failed** | see the error above |");
            status = ExitCode::FAILURE;
        }
    }
    status
}
