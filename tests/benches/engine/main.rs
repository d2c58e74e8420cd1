//! The storage engine on one data core, without network or protocol.
//!
//! | part | what |
//! |---|---|
//! | `alone` | the engine's own cost, beside the same raw work; devices are memory, or what `--device` names |
//! | `writes` | mirrored writes to devices that are busy, beside fio on them |
//! | `even` | the same on devices that are busy at an even pace |
//! | `reads` | verified reads from one to eight such devices |
//! | `processor`, `latency` | what a mirrored write costs, beside raw ones |
//! | `starts` | how soon a volume is open again, after a stop and a kill, and what memory it takes |
//! | `returns` | how fast a replica catches up |
//!
//! `engine [PART]… [--rounds N] [--seconds N] [--cap IOS_PER_S] [--mib-per-s N] [--extents N]`, and for `alone`, which
//! runs if no part is named, `[--device PATH]… [--depth N] [--lanes N] [--span MIB] [--count N] [--only 1..4]`. A
//! device is formatted whatever it carries. With `--count` each point ends after so many operations instead, for
//! `ops/scripts/bench instructions`.

mod alone;
mod costs;
mod fio;
mod load;
mod membership;
mod reads;
mod returns;
mod rig;
mod slow;
mod starts;
mod writes;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::Duration;

use ashlar_reactor::{BufferCounts, Cores, CoresConfig, Error};

const PARTS: [&str; 8] = ["alone", "writes", "even", "reads", "processor", "latency", "starts", "returns"];

/// What to run.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    parts: Vec<String>,
    /// Times that each point is measured.
    rounds: usize,
    /// Time of a point.
    seconds: u64,
    /// I/Os per second of a capped device.
    cap: u64,
    /// The same in MiB, where large I/Os count.
    mib_per_s: u64,
    /// Extents of a large device.
    extents: u64,
    /// Of `alone`: the devices; memory for those that are missing.
    devices: Vec<PathBuf>,
    /// Of `alone`: requests in flight.
    depth: usize,
    /// Of `alone`: lanes of each device.
    lanes: u32,
    /// Of `alone`: MiB of the volume that are used.
    span: u64,
    /// Of `alone`: end after so many operations instead of a time.
    count: Option<u64>,
    /// Of `alone`: only this work.
    only: Option<usize>,
}

fn settings() -> Result<Settings, String> {
    let mut settings = Settings {
        parts: Vec::new(),
        rounds: 3,
        seconds: 3,
        cap: 8000,
        mib_per_s: 200,
        extents: 1_000_000,
        devices: Vec::new(),
        depth: 128,
        lanes: 4,
        span: 512,
        count: None,
        only: None,
    };
    let mut rest = std::env::args().skip(1);
    while let Some(argument) = rest.next() {
        let mut number = || {
            let parsed = rest.next().and_then(|text| text.parse::<u64>().ok()).filter(|&number| number > 0);
            parsed.ok_or_else(|| format!("{argument} takes a number above 0"))
        };
        match argument.as_str() {
            part if PARTS.contains(&part) || starts::STAGES.contains(&part) => {
                settings.parts.push(part.to_owned())
            }
            "--rounds" => settings.rounds = number()? as usize,
            "--seconds" => settings.seconds = number()?,
            "--cap" => settings.cap = number()?,
            "--mib-per-s" => settings.mib_per_s = number()?,
            "--extents" => settings.extents = number()?,
            "--depth" => settings.depth = number()? as usize,
            "--lanes" => settings.lanes = number()? as u32,
            "--span" => settings.span = number()?,
            "--count" => settings.count = Some(number()?),
            "--only" => settings.only = Some(number()? as usize - 1),
            "--device" => settings.devices.push(rest.next().ok_or("--device takes a path")?.into()),
            // Cargo passes this to every bench.
            "--bench" => {}
            other => return Err(format!("{other}? See the first lines of tests/benches/engine/main.rs")),
        }
    }
    if settings.parts.is_empty() {
        settings.parts.push(PARTS[0].to_owned());
    }
    Ok(settings)
}

/// Runs it on a data core. What it leaves behind ends as if the process had been killed.
pub(crate) fn on_core<T, F, Fut>(function: F) -> Result<T, String>
where
    T: Send + 'static,
    F: FnOnce() -> Fut + Send + 'static,
    Fut: Future<Output = Result<T, String>> + 'static,
{
    let config = CoresConfig {
        cpus: vec![Some(0)],
        buffers: BufferCounts { blocks: 16384, capsules: 64, slices: 256 },
        spin: Duration::from_micros(50),
    };
    let (answer, answered) = mpsc::channel();
    let ended = Cores::run_here(&config, Duration::ZERO, || async move {
        // Somebody waits for it below.
        let _ = answer.send(function().await);
    });
    match ended {
        Ok(()) | Err(Error::Leaked { .. }) => answered.recv().map_err(|_| "the core gave no answer")?,
        Err(error) => Err(format!("run a core: {error}")),
    }
}

fn run() -> Result<(), String> {
    let settings = settings()?;
    for part in settings.parts.clone() {
        let settings = settings.clone();
        if let Some(stage) = starts::STAGES.iter().position(|stage| *stage == part) {
            on_core(move || starts::stage(settings, stage))?;
            continue;
        }
        println!("## {part}: medians of {} rounds of {} s\n", settings.rounds, settings.seconds);
        match part.as_str() {
            "writes" => on_core(|| writes::capped(settings))?,
            "even" => on_core(|| writes::even(settings))?,
            "reads" => on_core(|| reads::run(settings))?,
            "processor" => on_core(|| costs::processor(settings))?,
            "latency" => on_core(|| costs::latency(settings))?,
            "starts" => starts::run(&settings)?,
            "returns" => on_core(|| returns::run(settings))?,
            _ => on_core(|| alone::run(settings))?,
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
