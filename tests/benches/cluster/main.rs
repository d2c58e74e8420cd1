//! Benchmarks a three-node cluster on one machine and prints tables for `docs/performance.md`.
//!
//! Usage: `cluster [scale|replicas|backups]… [--rounds N] [--seconds N] [--volumes N]`. Nodes and hosts share
//! the machine's cores, so only the ratios carry over to other hardware.

mod backups;
mod fixture;
mod replicas;
mod scale;

use std::process::ExitCode;

/// Command-line options.
#[derive(Debug, Clone, Copy)]
struct Settings {
    /// Measurements per data point.
    rounds: usize,
    /// Duration of each measurement.
    seconds: u64,
    /// Number of volumes in the scale benchmark.
    volumes: usize,
}

fn main() -> ExitCode {
    let mut settings = Settings { rounds: 5, seconds: 3, volumes: 1_000 };
    let mut benchmarks = Vec::new();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut rest = arguments.iter().map(String::as_str);
    while let Some(argument) = rest.next() {
        let mut number = || rest.next().and_then(|text| text.parse().ok()).filter(|number| *number > 0_u64);
        let known = match argument {
            "--rounds" => number().map(|number| settings.rounds = number as usize),
            "--seconds" => number().map(|number| settings.seconds = number),
            "--volumes" => number().map(|number| settings.volumes = number as usize),
            // Cargo passes this to every bench.
            "--bench" => Some(()),
            "scale" | "replicas" | "backups" => {
                benchmarks.push(argument);
                Some(())
            }
            _ => None,
        };
        if known.is_none() {
            eprintln!(
                "bench: invalid argument {argument}; usage: cluster [scale|replicas|backups]... [--rounds N] \
                 [--seconds N] [--volumes N]"
            );
            return ExitCode::FAILURE;
        }
    }
    if benchmarks.is_empty() {
        benchmarks = vec!["replicas", "scale", "backups"];
    }
    for benchmark in benchmarks {
        match benchmark {
            "scale" => scale::run(settings),
            "backups" => backups::run(settings),
            _ => replicas::run(settings),
        }
    }
    ExitCode::SUCCESS
}
