//! End-to-end benchmarks: `ashlard` on one core and `ashlar perf` on another, over loopback NVMe/TCP. Prints tables for
//! `docs/performance.md`.
//!
//! Runs are interleaved (A B C A B C …) so that drift in machine speed affects all points equally. Results are medians.
//!
//! Usage: `product [table|fairness|idle|raw|ceiling|mirror]… [--rounds N] [--seconds N]`.

mod ceiling;
mod daemon;
mod error;
mod fairness;
mod idle;
mod load;
mod mirror;
mod raw;
mod reference;
mod table;

use std::process::ExitCode;

use error::BenchError;

/// Command-line options.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    /// Measurements per data point.
    pub(crate) rounds: usize,
    /// Duration of each measurement.
    pub(crate) seconds: u64,
    /// CPU of the daemon's data core.
    pub(crate) target_cpu: usize,
    /// CPU of the load generator.
    pub(crate) load_cpu: usize,
}

const BENCHMARKS: [&str; 6] = ["ceiling", "table", "fairness", "idle", "raw", "mirror"];

fn settings(arguments: &[String]) -> Result<(Settings, Vec<&str>), BenchError> {
    let mut settings = Settings { rounds: 3, seconds: 3, target_cpu: 0, load_cpu: 1 };
    let mut benchmarks = Vec::new();
    let mut rest = arguments.iter().map(String::as_str);
    while let Some(argument) = rest.next() {
        let mut number = || {
            rest.next()
                .and_then(|text| text.parse::<u64>().ok())
                .filter(|&number| number > 0)
                .ok_or_else(|| BenchError::Usage(format!("{argument} takes a number above 0")))
        };
        match argument {
            "--rounds" => settings.rounds = number()? as usize,
            "--seconds" => settings.seconds = number()?,
            // Cargo passes this to every bench.
            "--bench" => {}
            benchmark if BENCHMARKS.contains(&benchmark) => benchmarks.push(benchmark),
            other => {
                return Err(BenchError::Usage(format!(
                    "unknown benchmark {other}; expected one of {}",
                    BENCHMARKS.join(", ")
                )));
            }
        }
    }
    if benchmarks.is_empty() {
        benchmarks = BENCHMARKS.to_vec();
    }
    Ok((settings, benchmarks))
}

fn run() -> Result<(), BenchError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (settings, benchmarks) = settings(&arguments)?;
    println!(
        "{} rounds of {} s per point, interleaved; medians. Target on CPU {}, load on CPU {}.\n",
        settings.rounds, settings.seconds, settings.target_cpu, settings.load_cpu
    );
    for benchmark in benchmarks {
        match benchmark {
            "ceiling" => ceiling::run(&settings)?,
            "table" => table::run(&settings)?,
            "fairness" => fairness::run(&settings)?,
            "idle" => idle::run(&settings)?,
            "mirror" => mirror::run(&settings)?,
            _ => raw::run(&settings)?,
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error}");
            ExitCode::FAILURE
        }
    }
}
