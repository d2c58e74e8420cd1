//! A mirror of two files, compared with version 0.2 and with the limit of the file system and disk.
//!
//! The limit is a *bare loop*: only the device I/O that the durability rules require, without an engine. At depth 1,
//! the round trips of the host cannot overlap with it, so their time on a `null` namespace is added.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_io::{BLOCK_BYTES, Disk as _, World as _};
use ashlar_reactor::world::{FileDevice, FileDisk, ReactorWorld};
use ashlar_reactor::{CoreId, Cores, CoresConfig, FrozenBuf, now, spawn_join};
use ashlar_tests::testbed::{pools, static_namespace};
use futures_util::future::try_join_all;

use crate::Settings;
use crate::cpu_cost::{VOLUME_MIB, filled_mirror};
use crate::measure::interleave;
use crate::report::{Goal, iops_ratio};

const FILE_BYTES: usize = (VOLUME_MIB << 20) as usize;
const DEPTH: usize = 128;

#[derive(Debug, Clone, Copy)]
enum Workload {
    /// Random writes, flushed once per second (PROTOCOL S1). The bare loop writes no journal.
    Writes,
    /// A data block and a journal block on each file, followed by a flush of both (PROTOCOL S6).
    Commits,
}

#[derive(Clone)]
struct BareLoop {
    disks: [FileDisk; 2],
    data: FrozenBuf,
}

impl BareLoop {
    /// Writes `N / 2` random blocks to each file.
    async fn write<const N: usize>(&self) {
        let block = || ReactorWorld.random() % (FILE_BYTES / BLOCK_BYTES) as u64;
        // A write is submitted when it is created, so all of them run concurrently.
        let writes: [_; N] =
            std::array::from_fn(|index| self.disks[index % 2].write(block(), self.data.clone()));
        for write in writes {
            write.await.expect("write file");
        }
    }

    async fn flush(&self) {
        try_join_all(self.disks.iter().map(FileDisk::flush)).await.expect("flush files");
    }

    /// Performs one operation at a time for a second, and returns their number.
    async fn repeat(self, workload: Workload) -> u32 {
        let (end, mut count) = (now() + Duration::from_secs(1), 0);
        while now() < end {
            match workload {
                Workload::Writes => self.write::<2>().await,
                Workload::Commits => {
                    self.write::<4>().await;
                    self.flush().await;
                }
            }
            count += 1;
        }
        count
    }

    async fn iops(devices: [FileDevice; 2], workload: Workload, depth: usize) -> f64 {
        let mut data = ReactorWorld.spare_buffer(1);
        data.fill_with(|| ReactorWorld.random() as u8);
        let bare =
            Self { disks: devices.map(|device| device.open().expect("open file")), data: data.freeze() };
        bare.flush().await;
        let (start, mut count) = (now(), 0);
        for task in Vec::from_iter((0..depth).map(|_| spawn_join(bare.clone().repeat(workload)))) {
            count += task.await.expect("join task");
        }
        bare.flush().await;
        f64::from(count) / (now() - start).as_secs_f64()
    }
}

fn filled_file(path: PathBuf) -> FileDevice {
    fs::write(&path, vec![1; FILE_BYTES]).expect("fill file");
    // Cached pages would force direct I/O onto a slow path.
    let file = fs::File::open(&path).expect("open file");
    file.sync_all().expect("flush file");
    rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).expect("drop cached pages");
    FileDevice::claim(&path).expect("lock file")
}

pub(crate) fn run(settings: &Settings) {
    let mirrors = settings.builds().map(|build| {
        let (directory, files) = build.create_files(2, "--create 1g");
        (filled_mirror(&build, &(pools(2, &files) + &static_namespace("null"))), directory)
    });
    let volumes = mirrors.each_ref().map(|((_, volume), _)| volume);
    let files = mirrors.each_ref().map(|(_, directory)| filled_file(directory.path().join("bare")));
    let [_, ((server, _), _)] = &mirrors;
    let round_trips =
        || 1.0 / server.static_namespace().perf("--rw commit -d 1 --cpus 1 --warmup 0s -t 100ms").iops();
    let core = Cores::start(&CoresConfig::unpinned(1)).expect("start core");
    for (name, workload, rw, depth, goal) in [
        ("writes", Workload::Writes, "write", DEPTH, 1.6),
        ("write + flush, depth 1", Workload::Commits, "commit", 1, 1.4),
    ] {
        // Disks vary more than CPUs.
        let [old, new, bare] = interleave(2 * settings.rounds - 1, |index| match volumes.get(index) {
            Some(volume) => settings.perf(volume, &format!("--rw {rw} --depth {depth}")).iops(),
            None => {
                let files = files.clone();
                let iops = core.handle().run_on(CoreId(0), move || BareLoop::iops(files, workload, depth));
                let iops = iops.wait().expect("run the bare loop");
                if depth == 1 { 1.0 / (1.0 / iops + round_trips()) } else { iops }
            }
        });
        iops_ratio(&format!("file mirror ÷ 0.2: {name}"), &new, &old, Goal::AtLeast(goal));
        iops_ratio(&format!("limit: bare io_uring loop ÷ 0.2: {name}"), &bare, &old, Goal::None);
    }
    core.stop(Duration::ZERO).expect("stop core");
}
