//! Benchmarks the storage engine on one data core, without networking or NVMe.
//!
//! | benchmark | measures |
//! |---|---|
//! | `overhead` | engine overhead relative to raw I/O, on memory or on `--device` |
//! | `writes` | mirrored writes to saturated devices, relative to fio |
//! | `paced` | the same on emulated devices with a constant service time |
//! | `reads` | verified reads from one to eight saturated devices |
//! | `cpu`, `latency` | cost of a mirrored write, relative to raw writes |
//! | `startup` | time and memory to reopen a volume after a clean stop or a crash |
//! | `resync` | resync throughput |
//!
//! Usage: `engine [BENCHMARK]… [--rounds N] [--seconds N] [--cap IOPS] [--mib-per-s N] [--extents N]`.
//!
//! The default, `overhead`, also takes `[--device PATH]… [--depth N] [--lanes N] [--span MIB]
//! [--only 1..4]`. Devices are overwritten without confirmation.

mod costs;
mod fio;
mod fixture;
mod load;
mod membership;
mod overhead;
mod reads;
mod resync;
mod slow_disk;
mod startup;
mod writes;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use ashlar_reactor::{BufferCounts, Cores, CoresConfig, Error, Threads};

const BENCHMARKS: [&str; 8] = ["overhead", "writes", "paced", "reads", "cpu", "latency", "startup", "resync"];

/// Command-line options.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    benchmarks: Vec<String>,
    /// Measurements per data point.
    rounds: usize,
    /// Duration of each measurement.
    seconds: u64,
    /// IOPS limit of a throttled device.
    cap: u64,
    /// Bandwidth limit of a throttled device, for benchmarks with large I/Os.
    mib_per_s: u64,
    /// `startup` only: device size in extents.
    extents: u64,
    /// `overhead` only: device paths. Memory is used if fewer than two are given.
    devices: Vec<PathBuf>,
    /// `overhead` only: queue depth.
    depth: usize,
    /// `overhead` only: lanes per device.
    lanes: u32,
    /// `overhead` only: working set in MiB.
    span: u64,
    /// `overhead` only: index of the single workload to run.
    only: Option<usize>,
}

fn settings() -> Result<Settings, String> {
    let mut settings = Settings {
        benchmarks: Vec::new(),
        rounds: 3,
        seconds: 3,
        cap: 8000,
        mib_per_s: 200,
        extents: 1_000_000,
        devices: Vec::new(),
        depth: 128,
        lanes: 4,
        span: 512,
        only: None,
    };
    let mut rest = std::env::args().skip(1);
    while let Some(argument) = rest.next() {
        let mut number = || {
            let parsed = rest.next().and_then(|text| text.parse::<u64>().ok()).filter(|&number| number > 0);
            parsed.ok_or_else(|| format!("{argument} takes a number above 0"))
        };
        match argument.as_str() {
            benchmark if BENCHMARKS.contains(&benchmark) || startup::STAGES.contains(&benchmark) => {
                settings.benchmarks.push(benchmark.to_owned())
            }
            "--rounds" => settings.rounds = number()? as usize,
            "--seconds" => settings.seconds = number()?,
            "--cap" => settings.cap = number()?,
            "--mib-per-s" => settings.mib_per_s = number()?,
            "--extents" => settings.extents = number()?,
            "--depth" => settings.depth = number()? as usize,
            "--lanes" => settings.lanes = number()? as u32,
            "--span" => settings.span = number()?,
            "--only" => settings.only = Some(number()? as usize - 1),
            "--device" => settings.devices.push(rest.next().ok_or("--device takes a path")?.into()),
            // Cargo passes this to every bench.
            "--bench" => {}
            other => {
                return Err(format!(
                    "unknown argument {other}; see the usage in tests/benches/engine/main.rs"
                ));
            }
        }
    }
    if settings.benchmarks.is_empty() {
        settings.benchmarks.push(BENCHMARKS[0].to_owned());
    }
    Ok(settings)
}

/// Runs `function` on a data core. Remaining tasks are dropped as if the process had been killed.
pub(crate) fn on_core<T, F, Fut>(function: F) -> Result<T, String>
where
    T: Send + 'static,
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, String>> + 'static,
{
    let config = CoresConfig {
        cpus: vec![Some(0)],
        is_confined: true,
        threads: Threads::Fixed(1),
        buffers: BufferCounts { blocks: 16384, capsules: 64, slices: 256 },
        register_buffers: true,
        spin: Duration::from_micros(50),
    };
    let (sender, receiver) = mpsc::channel();
    let outcome = Cores::run_here(&config, Duration::ZERO, || async move {
        // The receiver outlives the core, so this cannot fail.
        let _ = sender.send(function().await);
    });
    match outcome {
        Ok(()) | Err(Error::Leaked { .. }) => {
            receiver.recv().map_err(|_| "the core exited without a result")?
        }
        Err(error) => Err(format!("run a core: {error}")),
    }
}

fn run() -> Result<(), String> {
    let settings = settings()?;
    for benchmark in settings.benchmarks.clone() {
        let settings = settings.clone();
        if let Some(stage) = startup::STAGES.iter().position(|stage| *stage == benchmark) {
            on_core(move || startup::stage(settings, stage))?;
            continue;
        }
        println!("## {benchmark}: medians of {} rounds of {} s\n", settings.rounds, settings.seconds);
        match benchmark.as_str() {
            "writes" => on_core(|| writes::throttled(settings))?,
            "paced" => on_core(|| writes::paced(settings))?,
            "reads" => on_core(|| reads::run(settings))?,
            "cpu" => on_core(|| costs::cpu(settings))?,
            "latency" => on_core(|| costs::latency(settings))?,
            "startup" => startup::run(&settings)?,
            "resync" => on_core(|| resync::run(settings))?,
            _ => on_core(|| overhead::run(settings))?,
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("engine: {error}");
            ExitCode::FAILURE
        }
    }
}
