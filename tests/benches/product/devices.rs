//! Compares a mirrored volume with fio on the user's devices, for an increasing number of cores.
//!
//! fio overwrites Ashlar's data, so the two alternate per core count and the devices are formatted each time.

use std::error::Error;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;

use ashlar_reactor::world::{FileDevice, is_blank};
use ashlar_tests::testbed::{Build, Server, pools};
use rustix::fs::{FallocateFlags, fallocate};
use rustix::thread::{CpuSet, sched_getaffinity};

use crate::plot::Plot;
use crate::{Settings, fio};

/// Upper limit on the part of each device that is used.
const SPAN_MIB_MAX: u64 = 8 << 10;
const QUEUES_MAX: usize = 64;
const DIRECTIONS: [&str; 2] = ["read", "write"];

/// Devices that were found blank. They are erased on drop, so that the benchmark can run again.
struct BlankDevices(Vec<PathBuf>);

impl BlankDevices {
    fn check(paths: &[PathBuf]) -> Result<Self, String> {
        let mut devices = Vec::new();
        for path in paths {
            let device =
                path.canonicalize().map_err(|error| format!("failed to open {}: {error}", path.display()))?;
            if devices.contains(&device) {
                return Err(format!("{} is listed twice", path.display()));
            }
            check_usable(&device)
                .map_err(|cause| format!("refusing to overwrite {}: {cause}", path.display()))?;
            devices.push(device);
        }
        Ok(Self(devices))
    }
}

impl Drop for BlankDevices {
    fn drop(&mut self) {
        for device in &self.0 {
            if let Err(error) = erase(device) {
                eprintln!("failed to erase {}: {error}; run `blkdiscard --zeroout` on it", device.display());
            }
        }
    }
}

/// Fails unless the device is unused, large enough and blank.
fn check_usable(device: &Path) -> Result<(), Box<dyn Error>> {
    let _exclusive = FileDevice::claim(device)?;
    if size(device)? < 1 << 30 {
        return Err("it is smaller than 1 GiB".into());
    }
    if !is_blank(device)? {
        return Err("it holds data; use a blank device".into());
    }
    Ok(())
}

fn size(device: &Path) -> io::Result<u64> {
    File::open(device)?.seek(SeekFrom::End(0))
}

fn erase(device: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(device)?;
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, size(device)?)?)
}

/// The resources of one data point.
struct Point<'a> {
    devices: &'a [PathBuf],
    /// The part of each device that the volume gets.
    share_mib: u64,
    /// Used part of each device.
    span_mib: u64,
    /// CPUs of the data cores, or of fio.
    cpus: &'a [String],
    /// CPUs of `ashlar perf`.
    load_cpus: &'a [String],
}

impl Point<'_> {
    /// Returns the number of queues of depth 128: the same for every device, and at least one per core.
    fn queues(&self) -> usize {
        self.cpus.len().next_multiple_of(self.devices.len()).min(QUEUES_MAX)
    }

    /// Returns the read and write IOPS that a mirror without any overhead would reach.
    fn raw(&self, settings: &Settings) -> [f64; 2] {
        let common = format!("--size={}m --cpus_allowed={}", self.span_mib, self.cpus.join(","));
        fio::iops(self.devices, &format!("{common} --rw=write --bs=128k --iodepth=8"));
        let jobs = self.queues().div_ceil(self.devices.len());
        let timed =
            format!("{common} --iodepth=128 --numjobs={jobs} --time_based --runtime={}", settings.seconds);
        let [reads, writes] = settings
            .interleave(|index| fio::iops(self.devices, &format!("{timed} --rw=rand{}", DIRECTIONS[index])));
        [reads.median(), writes.median() / 2.0]
    }

    /// Returns the read and write IOPS of a mirrored volume.
    fn mirror(&self, settings: &Settings) -> [f64; 2] {
        let build = Build::current();
        for device in self.devices {
            build.format(device, "--force --non-atomic-writes");
        }
        let cores = format!("cpus = [{}]", self.cpus.join(","));
        let mut server = Server::start_cluster(&build, &cores, &pools(2, self.devices));
        let pairs = self.devices.len() as u64 / 2;
        let volume = server.create_mirror("db", &format!("{}m", self.share_mib * pairs));
        let mib = self.span_mib * pairs;
        volume.fill(mib);
        let load_cpus = self.load_cpus[..self.queues().min(self.load_cpus.len())].join(",");
        let load = format!(
            "--queues {} --cpus {load_cpus} --length {mib}m --time {}s",
            self.queues(),
            settings.seconds
        );
        let iops =
            settings.interleave(|index| volume.perf(&format!("{load} --rw {}", DIRECTIONS[index])).iops());
        // After a kill, the kernel would keep the devices locked while it tears down the rings.
        server.node.stop().expect("stop ashlard");
        iops.map(|samples| samples.median())
    }
}

pub(crate) fn run(settings: &Settings) -> Result<(), String> {
    if !settings.devices.len().is_multiple_of(2) {
        return Err("a mirror needs an even number of devices".to_owned());
    }
    Command::new("fio").arg("--version").output().map_err(|error| format!("failed to run fio: {error}"))?;
    let allowed = sched_getaffinity(None).map_err(|error| format!("failed to list CPUs: {error}"))?;
    let cpus: Vec<_> =
        (0..CpuSet::MAX_CPU).filter(|&cpu| allowed.is_set(cpu)).map(|cpu| cpu.to_string()).collect();
    let cores_max = settings.cores.map_or((cpus.len() * 2 / 3).clamp(1, 128), usize::from).min(cpus.len());
    let load_cpus = &cpus[cores_max.min(cpus.len() - 1)..];
    let devices = BlankDevices::check(&settings.devices)?;
    let smallest = devices.0.iter().map(|device| size(device).unwrap_or(0)).min().unwrap_or(0);
    let share_mib = (smallest >> 20) / 2;
    let span_mib = (share_mib / 2).min(SPAN_MIB_MAX);

    println!("Random 4 KiB I/O. fio's writes are halved, because a mirror writes every block twice.\n");
    println!("| cores | I/O | fio IOPS | mirror over NVMe/TCP | ratio |\n|---|---|---|---|---|");
    let mut plot = Plot::new("Mirror over NVMe/TCP and fio, random 4 KiB", "cores", "thousand IOPS");
    for cores in
        (1..=cores_max).filter(|&cores| cores.is_power_of_two() || cores % 8 == 0 || cores == cores_max)
    {
        let point = Point { devices: &devices.0, share_mib, span_mib, cpus: &cpus[..cores], load_cpus };
        for ((rw, raw), mirror) in DIRECTIONS.iter().zip(point.raw(settings)).zip(point.mirror(settings)) {
            println!("| {cores} | {rw} | {raw:.0} | {mirror:.0} | {:.2} |", mirror / raw);
            plot.add(format!("{rw}s, fio"), cores, raw / 1e3);
            plot.add(format!("{rw}s, Ashlar"), cores, mirror / 1e3);
        }
    }
    println!("\nPlot: {}", plot.save("devices").display());
    Ok(())
}
