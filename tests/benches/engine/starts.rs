//! How soon a volume is open again on a large device, after a stop and after a kill, and how much memory that takes.
//!
//! Each stage is a process of its own: what one leaves in its memory does not count for the next.

use std::path::Path;
use std::process::Command;
use std::rc::Rc;

use ashlar_reactor::now;
use ashlar_store::format::Layout;
use ashlar_store::lane::{Lane, LaneConfig};
use procfs_core::FromRead;
use procfs_core::process::StatM;

use crate::Settings;
use crate::load::{self, Until};
use crate::rig::{self, Rig, Shape, Span, Work, text};

const LANES: u32 = 4;
/// Writes between looks at the journals.
const WRITES: u64 = 20_000;
/// What the journals hold, in percent, before they are left: a checkpoint begins at 50.
const JOURNAL_PERCENT: u64 = 45;

/// Extents that are written meanwhile: few, so that nothing but the journals themselves asks for a checkpoint.
const FEW: u64 = 64;
/// Writes all over the device before it is left once more.
const SPREAD_WRITES: u64 = 400_000;

/// What is done one after the other, as parts of this program.
pub(crate) const STAGES: [&str; 4] = ["starts-fill", "starts-stopped", "starts-killed", "starts-spread"];

fn gib(settings: &Settings) -> u64 {
    settings.extents.div_ceil(256)
}

/// Measures and prints.
pub(crate) fn run(settings: &Settings) -> Result<(), String> {
    // 4 MiB for each extent, and something for all that is not extents.
    let devices = rig::loops(1, settings.extents * 4 * 102 / 100)?;
    println!("A volume of {} GiB on one device, {} extents, one core:\n", gib(settings), settings.extents);
    println!("| opened | takes | I/Os for tables and pages | memory beside the cache, per TiB |");
    println!("|---|---|---|---|");
    for stage in STAGES {
        let program = std::env::current_exe().map_err(text("find this program"))?;
        let mut command = Command::new(program);
        command.arg(stage).arg("--device").arg(devices[0].path());
        let status = command.args(["--extents", &settings.extents.to_string()]).status();
        if !status.map_err(text("run a stage"))?.success() {
            return Err(format!("{stage} failed"));
        }
    }
    println!();
    Ok(())
}

/// One of [`STAGES`].
pub(crate) async fn stage(settings: Settings, stage: usize) -> Result<(), String> {
    let path = settings.devices.first().ok_or("a device is needed")?;
    let shape = shape(&settings, path)?;
    match stage {
        0 => {
            let rig: Rig = Rig::open(&shape, 1).await?;
            rig.fill().await?;
            rig.close().await
        }
        1 => {
            let layout = Layout::plan(shape.devices[0].geometry().blocks, LANES).map_err(text("a layout"))?;
            let few = Span { blocks: FEW, ..shape.span };
            let rig = open(&Shape { span: few, ..shape }, 2, "after a stop").await?;
            fill_journals(&rig, layout.journal(0).blocks * JOURNAL_PERCENT / 100).await
        }
        2 => {
            let after = format!("after a kill, journals filled to {JOURNAL_PERCENT}%");
            let rig = open(&shape, 3, &after).await?;
            load::run(&rig, Work::MirroredWrites, 128, Until::Count(SPREAD_WRITES)).await.map(drop)
        }
        _ => {
            let after = format!("after a kill, {SPREAD_WRITES} writes all over the device");
            open(&shape, 4, &after).await?.close().await
        }
    }
}

fn shape(settings: &Settings, path: &Path) -> Result<Shape, String> {
    Ok(Shape {
        devices: vec![rig::file(path)?],
        replicas: 1,
        lanes: LANES,
        gib: gib(settings),
        span: Span { blocks: settings.extents, stride: 1024 },
        config: LaneConfig::default(),
    })
}

/// Memory that this process has, in bytes.
fn resident() -> Result<f64, String> {
    let pages = StatM::from_file("/proc/self/statm").map_err(text("read the use of memory"))?;
    Ok(pages.resident as f64 * 4096.0)
}

async fn open(shape: &Shape, epoch: u32, after: &str) -> Result<Rc<Rig>, String> {
    let (began, before) = (now(), resident()?);
    let rig: Rig = Rig::open(shape, epoch).await?;
    let seconds = (now() - began).as_secs_f64();
    let cached: u64 = rig.lanes.iter().map(|lane| lane.counters().cached_pages).sum();
    let mib = (resident()? - before - cached as f64 * 4096.0) / f64::from(1 << 20);
    let (_, metadata) = rig.metadata_writes();
    println!("| {after} | {seconds:.2} s | {metadata} | {:.1} MiB |", mib / (shape.gib as f64 / 1024.0));
    Ok(Rc::new(rig))
}

/// A few writes at a time, so that they fill many journal blocks, until one lane has written so many.
async fn fill_journals(rig: &Rc<Rig>, blocks: u64) -> Result<(), String> {
    let written = || rig.lanes.iter().map(Lane::counters).map(|lane| lane.journal_writes).max();
    while written().is_some_and(|written| written < blocks) {
        load::run(rig, Work::MirroredWrites, LANES as usize, Until::Count(WRITES)).await?;
    }
    Ok(())
}
