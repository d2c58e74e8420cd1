//! Benchmarks a three-node cluster on one machine and prints tables for `docs/performance.md`.
//!
//! Usage: `cluster [scale|scrapes|cpu|recovery|flood|replicas|backups|console]… [--rounds N] [--seconds N]
//! [--volumes N]`.
//! Nodes and hosts share the machine's cores, so only the ratios carry over to other hardware.

mod backups;
mod console;
mod cpu;
mod fixture;
mod flood;
mod recovery;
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
    /// Number of volumes in the scale, scrape, CPU, recovery and console benchmarks.
    volumes: usize,
}

fn reject(argument: &str) -> ExitCode {
    eprintln!(
        "bench: invalid argument {argument}; usage: cluster \
         [scale|scrapes|cpu|recovery|flood|replicas|backups|console]... [--rounds N] [--seconds N] [--volumes N]"
    );
    ExitCode::FAILURE
}

fn main() -> ExitCode {
    let mut settings = Settings { rounds: 5, seconds: 3, volumes: 1_000 };
    let mut benchmarks = Vec::new();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut rest = arguments.iter().map(String::as_str);
    while let Some(argument) = rest.next() {
        match argument {
            "--rounds" | "--seconds" | "--volumes" => {
                let Some(Ok(number @ 1..)) = rest.next().map(str::parse::<u64>) else {
                    return reject(argument);
                };
                match argument {
                    "--rounds" => settings.rounds = number as usize,
                    "--seconds" => settings.seconds = number,
                    _ => settings.volumes = number as usize,
                }
            }
            // Cargo passes this to every bench.
            "--bench" => {}
            "scale" | "scrapes" | "cpu" | "recovery" | "flood" | "replicas" | "backups" | "console" => {
                benchmarks.push(argument)
            }
            _ => return reject(argument),
        }
    }
    if benchmarks.is_empty() {
        benchmarks = vec!["replicas", "scale", "scrapes", "cpu", "recovery", "flood", "backups", "console"];
    }
    for benchmark in benchmarks {
        match benchmark {
            "scale" => scale::run(settings),
            "scrapes" => scale::run_scrapes(settings),
            "cpu" => cpu::run(settings),
            "recovery" => recovery::run(settings),
            "flood" => flood::run(settings),
            "backups" => backups::run(settings),
            "console" => console::run(settings),
            _ => replicas::run(settings),
        }
    }
    ExitCode::SUCCESS
}
