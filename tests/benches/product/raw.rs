//! Compares the raw backend with fio: random 4 KiB I/O on the same memory-backed loop device.

use std::path::Path;

use ashlar_tests::loop_device::LoopDevice;

use crate::Settings;
use crate::daemon::Daemon;
use crate::error::{BenchError, io};
use crate::load::{self, median, number, split_args, thousands};

/// Size of the device.
const MIB: u64 = 1 << 10;

fn fio(settings: &Settings, device: &Path, rw: &str, depth: u32) -> Result<f64, BenchError> {
    let arguments = split_args(&format!(
        "--name=raw --filename={} --direct=1 --ioengine=io_uring --bs=4k --rw={rw} --iodepth={depth} --time_based \
         --runtime={} --ramp_time=1 --cpus_allowed={} --output-format=json",
        device.display(),
        settings.seconds,
        settings.target_cpu
    ));
    let report = load::json("fio", Path::new("fio"), &arguments)?;
    let side = if rw == "randread" { "read" } else { "write" };
    number("fio", &report, &format!("/jobs/0/{side}/iops"))
}

/// Runs the benchmark and prints its table.
pub(crate) fn run(settings: &Settings) -> Result<(), BenchError> {
    let device = LoopDevice::filled(MIB).map_err(io("setting a loop device up"))?;
    println!(
        "fio on a loop device over memory, and the `raw` backend on the same device through NVMe/TCP:\n"
    );
    println!("| load | depth | fio | raw backend | ratio | target core busy |");
    println!("|---|---|---|---|---|---|");
    for (rw, direction) in [("randread", "read"), ("randwrite", "write")] {
        for depth in [1, 32, 128] {
            let (mut fio_iops, mut ashlar_iops, mut busy) = (Vec::new(), Vec::new(), Vec::new());
            for _ in 0..settings.rounds {
                fio_iops.push(fio(settings, device.path(), rw, depth)?);
                let namespace = format!(
                    "[[subsystem.namespace]]\nnsid = 1\nbackend = {{ kind = \"raw\", path = \"{}\" }}\n",
                    device.path().display()
                );
                let daemon = Daemon::start(settings, &namespace)?;
                let before = daemon.core_time()?;
                let load = format!("--nsid 1 --rw {direction} --depth {depth} --sq-flow-control off");
                let report = daemon.perf(settings, &load)?;
                let get = |pointer: &str| number("ashlar perf", &report, pointer);
                ashlar_iops.push(get("/total/all/iops")?);
                let time = get("/seconds")? + get("/warmup_seconds")?;
                busy.push((daemon.core_time()?.busy_s - before.busy_s) / time);
            }
            let (fio_iops, ashlar_iops) = (median(fio_iops), median(ashlar_iops));
            println!(
                "| {rw} | {depth} | {} | {} | {:.2} | {:.0}% |",
                thousands(fio_iops),
                thousands(ashlar_iops),
                ashlar_iops / fio_iops,
                median(busy) * 100.0
            );
        }
    }
    println!();
    Ok(())
}
