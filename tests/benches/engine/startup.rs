//! Time and memory needed to reopen a volume on a large device, after a clean stop and after a crash.
//!
//! Each stage runs in its own process so that memory measurements are independent.

use std::path::Path;
use std::process::Command;
use std::rc::Rc;

use ashlar_io::PrimaryEpoch;
use ashlar_reactor::now;
use ashlar_store::format::Layout;
use ashlar_store::lane::{Lane, LaneConfig};
use procfs_core::FromRead;
use procfs_core::process::StatM;

use crate::Settings;
use crate::fixture::{self, Fixture, FixtureConfig, Span, Workload, error_context};
use crate::load::{self, Until};

const LANES: u32 = 4;
/// Writes between checks of the journal fill level.
const WRITES: u64 = 20_000;
/// Journal fill level at the crash, just below the checkpoint threshold of 50%.
const JOURNAL_PERCENT: u64 = 45;
/// Limit on that level in blocks, just below the length at which a small working set is checkpointed (PROTOCOL S4).
const JOURNAL_BLOCKS_MAX: u64 = 24_000;

/// Extents written while filling the journals; few enough that dirty pages do not trigger a checkpoint.
const HOT_EXTENTS: u64 = 64;
/// Random writes per extent before the second crash, which is then late in a checkpoint interval.
const SPREAD_WRITES_PER_EXTENT: u64 = 5;

/// Internal subcommands, run in order as child processes.
pub(crate) const STAGES: [&str; 4] = ["startup-fill", "startup-stopped", "startup-killed", "startup-spread"];

fn gib(settings: &Settings) -> u64 {
    settings.extents.div_ceil(256)
}

/// Runs the benchmark and prints its table.
pub(crate) fn run(settings: &Settings) -> Result<(), String> {
    // 4 MiB per extent, plus 2% for metadata.
    let devices = fixture::loop_devices(1, settings.extents * 4 * 102 / 100)?;
    println!("A volume of {} GiB on one device, {} extents, one core:\n", gib(settings), settings.extents);
    println!("| opened | time | I/Os for tables and pages | memory per TiB, excluding the cache |");
    println!("|---|---|---|---|");
    for stage in STAGES {
        let program = std::env::current_exe().map_err(error_context("find this program"))?;
        let mut command = Command::new(program);
        command.arg(stage).arg("--device").arg(devices[0].path());
        let status = command.args(["--extents", &settings.extents.to_string()]).status();
        if !status.map_err(error_context("run a stage"))?.success() {
            return Err(format!("{stage} failed"));
        }
    }
    println!();
    Ok(())
}

/// Runs one of [`STAGES`].
pub(crate) async fn stage(settings: Settings, stage: usize) -> Result<(), String> {
    let path = settings.devices.first().ok_or("a device is needed")?;
    let shape = shape(&settings, path)?;
    let spread_writes = SPREAD_WRITES_PER_EXTENT * settings.extents;
    match stage {
        0 => {
            let fixture: Fixture = Fixture::open(&shape, PrimaryEpoch(1)).await?;
            fixture.fill().await?;
            fixture.close().await
        }
        1 => {
            let layout = Layout::plan_for(shape.devices[0].geometry(), LANES)
                .map_err(error_context("compute the layout"))?;
            let few = Span { blocks: HOT_EXTENTS, ..shape.span };
            let fixture =
                open(&FixtureConfig { span: few, ..shape }, PrimaryEpoch(2), "after a stop").await?;
            fill_journals(&fixture, JOURNAL_BLOCKS_MAX.min(layout.journal(0).blocks * JOURNAL_PERCENT / 100))
                .await
        }
        2 => {
            let fixture = open(&shape, PrimaryEpoch(3), "after a kill, small working set").await?;
            load::run(&fixture, Workload::MirroredWrites, 128, Until::Count(spread_writes)).await.map(drop)
        }
        _ => {
            let after = format!("after a kill, {spread_writes} random writes across the device");
            open(&shape, PrimaryEpoch(4), &after).await?.close().await
        }
    }
}

fn shape(settings: &Settings, path: &Path) -> Result<FixtureConfig, String> {
    Ok(FixtureConfig {
        devices: vec![fixture::file(path)?],
        replicas: 1,
        lanes: LANES,
        gib: gib(settings),
        span: Span { blocks: settings.extents, stride: 1024 },
        config: LaneConfig::default(),
    })
}

/// Returns the process's resident set size in bytes.
fn resident() -> Result<f64, String> {
    let pages = StatM::from_file("/proc/self/statm").map_err(error_context("read /proc/self/statm"))?;
    Ok(pages.resident as f64 * 4096.0)
}

async fn open(shape: &FixtureConfig, epoch: PrimaryEpoch, after: &str) -> Result<Rc<Fixture>, String> {
    let start_time = now();
    let before = resident()?;
    let fixture: Fixture = Fixture::open(shape, epoch).await?;
    let seconds = (now() - start_time).as_secs_f64();
    let cached: u64 = fixture.lanes.iter().map(|lane| lane.counters().cached_pages).sum();
    let mib = (resident()? - before - cached as f64 * 4096.0) / f64::from(1 << 20);
    let metadata = fixture.metadata_writes().tables;
    println!("| {after} | {seconds:.2} s | {metadata} | {:.1} MiB |", mib / (shape.gib as f64 / 1024.0));
    Ok(Rc::new(fixture))
}

/// Writes at low queue depth, which defeats group commit, until some lane has written `blocks` journal blocks.
async fn fill_journals(fixture: &Rc<Fixture>, blocks: u64) -> Result<(), String> {
    let written = || fixture.lanes.iter().map(Lane::counters).map(|lane| lane.journal_writes).max();
    while written().is_some_and(|written| written < blocks) {
        load::run(fixture, Workload::MirroredWrites, LANES as usize, Until::Count(WRITES)).await?;
    }
    Ok(())
}
