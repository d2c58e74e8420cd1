//! Fairness between queues: six readers at depth 4 compete with one at depth 1023.

use crate::Settings;
use crate::daemon::{Daemon, SUBSYSTEM};
use crate::error::BenchError;
use crate::load::{median, number, thousands};
use crate::mirror;

const NAMESPACES: &str =
    "[[subsystem.namespace]]\nnsid = 1\nbackend = { kind = \"null\", size = \"1 GiB\" }\n";

/// Measures and prints how evenly the readers are served.
pub(crate) fn run(settings: &Settings) -> Result<(), BenchError> {
    println!("Six readers of depth 4 beside one of depth 1023 (4 KiB, one target core):\n");
    println!("| backend | slowest / fastest reader | mean reader | deep queue |");
    println!("|---|---|---|---|");
    let null = Daemon::start(settings, NAMESPACES)?;
    row(settings, "the null backend", &null, SUBSYSTEM)?;
    drop(null);
    let (mirror, volume) = mirror::start(settings)?;
    row(settings, "a mirrored volume", &mirror, &volume)?;
    println!();
    Ok(())
}

fn row(settings: &Settings, name: &str, daemon: &Daemon, subsystem: &str) -> Result<(), BenchError> {
    let (mut fairness, mut readers, mut hog) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..settings.rounds {
        let load = format!(
            "--nsid 1 --rw read --sq-flow-control off --time {}s --group readers:queues=6,depth=4 \
             --group hog:queues=1,depth=1023",
            settings.seconds
        );
        let report = daemon.perf_on(subsystem, settings, &load)?;
        fairness.push(number("ashlar perf", &report, "/groups/0/fairness")?);
        readers.push(number("ashlar perf", &report, "/groups/0/total/all/iops")? / 6.0);
        hog.push(number("ashlar perf", &report, "/groups/1/total/all/iops")?);
    }
    let (readers, hog) = (thousands(median(readers)), thousands(median(hog)));
    println!("| {name} | {:.3} | {readers} | {hog} |", median(fairness));
    Ok(())
}
