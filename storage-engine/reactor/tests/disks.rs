//! Tests of the `Disk` implementations on files, loop devices and memory.

use std::fs;
use std::future::poll_fn;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::task::Poll;
use std::thread;
use std::time::{Duration, Instant};

use ashlar_io::{BLOCK_BYTES, Buffer, Data, Disk, DiskOperation, Tearing, World};
use ashlar_reactor::limits::DISK_TRANSFERS_MAX;
use ashlar_reactor::world::{AnyDevice, AnyDisk, ClaimError, FileDevice, MemoryDisk, ReactorWorld};
use ashlar_reactor::{BufferCounts, CoreId, Cores, CoresConfig, spawn_join};

const DRAIN: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Size of the test disks in blocks; spans several chunks of a memory disk.
const BLOCKS: u64 = 1024;

fn cores(count: usize) -> Cores {
    let mut config = CoresConfig::unpinned(count);
    config.buffers = BufferCounts { blocks: 64, capsules: 8, slices: 4 };
    Cores::start(&config).expect("start cores")
}

fn on_core<T: Send + 'static, Fut: Future<Output = T> + 'static>(
    f: impl FnOnce() -> Fut + Send + 'static,
) -> T {
    let cores = cores(1);
    let result = cores.handle().run_on(CoreId(0), f).wait().expect("run on core");
    cores.stop(DRAIN).expect("stop cores without leaks");
    result
}

fn scratch(blocks: u64) -> (tempfile::TempDir, PathBuf) {
    // Direct I/O needs a disk-backed file system, so use the build directory.
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory");
    let path = directory.path().join("disk");
    fs::File::create(&path).and_then(|file| file.set_len(blocks * BLOCK_BYTES as u64)).expect("create file");
    (directory, path)
}

/// Claims a device, retrying because the kernel releases a stopped core's files asynchronously.
fn claim(path: &Path) -> AnyDevice {
    let started = Instant::now();
    loop {
        match FileDevice::claim(path) {
            Err(ClaimError::InUse { .. }) if started.elapsed() < DRAIN => thread::sleep(POLL_INTERVAL),
            claimed => return AnyDevice::File(claimed.expect("claim device")),
        }
    }
}

async fn filled(blocks: usize, byte: u8) -> ashlar_reactor::IoBuf {
    let mut buffer = ReactorWorld.buffer(blocks).await;
    buffer.fill(byte);
    buffer
}

async fn read(disk: &AnyDisk, block: u64, blocks: usize) -> ashlar_reactor::IoBuf {
    let (result, buffer) = disk.read(block, ReactorWorld.buffer(blocks).await).await;
    result.expect("read");
    buffer
}

/// Checks the behavior that all disks share.
async fn exercise(disk: AnyDisk) {
    let last = disk.geometry().blocks - 1;
    // Write slices of one buffer concurrently, each to two locations.
    let mut buffer = ReactorWorld.buffer(32).await;
    for (number, block) in buffer.chunks_mut(BLOCK_BYTES).enumerate() {
        block.fill(number as u8 + 1);
    }
    let data = Buffer::freeze(buffer);
    let writers: Vec<_> = (0..32u64)
        .flat_map(|number| [(number, 2 * number), (number, 200 + 3 * number)])
        .map(|(number, to)| {
            let at = number as usize * BLOCK_BYTES;
            let disk = disk.clone();
            let slice = data.slice(at..at + BLOCK_BYTES);
            spawn_join(async move { disk.write(to, slice).await })
        })
        .collect();
    drop(data);
    for writer in writers {
        writer.await.expect("join task").expect("write");
    }
    disk.flush().await.expect("flush");
    for number in 0..32u64 {
        for at in [2 * number, 200 + 3 * number] {
            let buffer = read(&disk, at, 1).await;
            assert!(buffer.iter().all(|&byte| u64::from(byte) == number + 1), "block {at}");
        }
    }
    // Crosses a chunk boundary and is larger than any registered buffer.
    disk.write(496, Buffer::freeze(filled(64, 0xcd).await)).await.expect("write");
    assert!(read(&disk, 496, 64).await.iter().all(|&byte| byte == 0xcd));
    // The last block is accessible; anything past it is not.
    disk.write(last, Buffer::freeze(filled(1, 0xab).await)).await.expect("write");
    assert_eq!(read(&disk, last, 1).await[4095], 0xab);
    let error =
        disk.write(last, Buffer::freeze(filled(2, 1).await)).await.expect_err("I/O past the end must fail");
    assert_eq!(error.operation, DiskOperation::Write);
    assert_eq!(error.block, last);
    let (result, _) = disk.read(last + 1, filled(1, 0).await).await;
    assert_eq!(result.expect_err("I/O past the end must fail").operation, DiskOperation::Read);
    let (result, _) = disk.read(u64::MAX, filled(1, 0).await).await;
    result.expect_err("no such block");
    let range = 512..768;
    disk.discard(range).await.expect("discard");
    disk.discard(3..3).await.expect("discard empty range");
    assert_eq!(read(&disk, last, 1).await[0], 0xab, "discard must not affect other blocks");
    // Successful I/O: 64 single blocks, one large range and the last block, which was read twice.
    let flushes = u64::from(disk.geometry().volatile_cache);
    let counted: Vec<_> = disk
        .counts()
        .iter()
        .map(|counts| (counts.operation, counts.latency.buckets.iter().sum::<u64>(), counts.failed))
        .collect();
    let expected = [
        (DiskOperation::Read, 69, 2),
        (DiskOperation::Write, 67, 1),
        (DiskOperation::Flush, flushes, 0),
        (DiskOperation::Discard, 2, 0),
    ];
    assert_eq!(counted, expected);
}

fn allocated_bytes(path: &Path) -> u64 {
    fs::metadata(path).expect("stat file").blocks() * 512
}

#[test]
fn reserve_allocates_space_and_fully_allocated_file_ignores_discard() {
    let (_directory, path) = scratch(BLOCKS);
    let device = claim(&path);
    assert!(device.geometry().sparse && device.geometry().discard);
    let before = allocated_bytes(&path);
    let half = BLOCKS / 2 * BLOCK_BYTES as u64;
    on_core(move || async move {
        let disk = device.open().expect("open");
        disk.write(1, Buffer::freeze(filled(1, 7).await)).await.expect("write");
        disk.reserve(0..BLOCKS / 2).await.expect("reserve space");
        assert_eq!(read(&disk, 1, 1).await[0], 7, "reserve must preserve existing data");
    });
    assert!(allocated_bytes(&path) >= before + half);
    let device = claim(&path);
    on_core(move || async move {
        device.open().expect("open").reserve(0..BLOCKS).await.expect("reserve space");
    });
    let device = claim(&path);
    assert!(!device.geometry().discard, "a fully allocated file must not release space");
    let allocated = allocated_bytes(&path);
    on_core(move || async move { device.open().expect("open").discard(0..BLOCKS).await.expect("discard") });
    assert_eq!(allocated_bytes(&path), allocated);
}

#[test]
fn open_disk_reserves_and_writes_the_hole_that_was_added_to_its_file() {
    let (_directory, path) = scratch(0);
    let bytes = BLOCKS * BLOCK_BYTES as u64;
    fs::write(&path, vec![1; bytes as usize]).expect("fill file");
    let device = FileDevice::claim(&path).expect("claim device");
    on_core(move || async move {
        let disk = device.open().expect("open");
        let file = fs::OpenOptions::new().write(true).open(&path).expect("open file");
        file.set_len(2 * bytes).expect("enlarge file");
        let data = Buffer::freeze(filled(1, 7).await);
        disk.write(BLOCKS, data.clone()).await.expect_err("the new size is not known yet");
        assert_eq!(device.refresh().expect("refresh").blocks, 2 * BLOCKS);
        assert!(disk.geometry().sparse, "lanes reserve space only on sparse disks");
        disk.reserve(BLOCKS..2 * BLOCKS).await.expect("reserve space");
        assert!(allocated_bytes(&path) >= 2 * bytes);
        disk.write(2 * BLOCKS - 1, data).await.expect("write the last block");
    });
}

#[test]
fn file_disk_round_trips_data() {
    let (_directory, path) = scratch(BLOCKS);
    let device = claim(&path);
    let geometry = device.geometry();
    assert_eq!(geometry.blocks, BLOCKS);
    assert!(geometry.volatile_cache);
    assert_eq!(geometry.tearing, Tearing::Torn);
    on_core(move || async move { exercise(device.open().expect("open")).await });
    assert_eq!(fs::metadata(&path).expect("stat file").len(), BLOCKS * BLOCK_BYTES as u64);
}

#[test]
fn transfers_beyond_the_limit_wait_outside_the_kernel() {
    let (_directory, path) = scratch(BLOCKS);
    let device = claim(&path);
    let cores = cores(1);
    let handle = cores.handle();
    let write_all = move || async move {
        let disk = device.open().expect("open");
        let data = filled(1, 7).await.freeze();
        let thread = handle.counters(CoreId(0)).thread;
        let before = handle.thread_counters()[thread].submissions;
        let mut writes = Vec::from_iter((0..BLOCKS).map(|block| Box::pin(disk.write(block, data.clone()))));
        for write in &mut writes {
            assert!(poll_fn(|context| Poll::Ready(write.as_mut().poll(context).is_pending())).await);
        }
        assert_eq!(handle.thread_counters()[thread].submissions - before, u64::from(DISK_TRANSFERS_MAX));
        for write in writes {
            write.await.expect("write");
        }
        assert_eq!(read(&disk, BLOCKS - 1, 1).await[0], 7);
    };
    cores.handle().run_on(CoreId(0), write_all).wait().expect("run on core");
    cores.stop(DRAIN).expect("stop cores without leaks");
}

#[test]
fn memory_disk_round_trips_data_and_frees_discarded_chunks() {
    let memory = MemoryDisk::new(2 * BLOCKS);
    let device = AnyDevice::Memory(memory.clone());
    on_core(move || async move { exercise(device.open().expect("open")).await });
    // Three 2 MiB chunks were written: the first two and the last.
    assert_eq!(memory.memory_bytes(), 6 << 20);
    let disk = memory.clone();
    on_core(|| async move { disk.discard(0..2 * BLOCKS).await }).expect("discard");
    assert_eq!(memory.memory_bytes(), 0);
}

#[test]
fn preallocated_memory_disk_keeps_all_chunks() {
    let memory = MemoryDisk::preallocated(2 * BLOCKS);
    let device = AnyDevice::Memory(memory.clone());
    let disk = memory.clone();
    on_core(move || async move { exercise(device.open().expect("open")).await });
    on_core(|| async move { disk.discard(0..2 * BLOCKS).await }).expect("discard");
    assert_eq!(memory.memory_bytes(), 2 * BLOCKS * BLOCK_BYTES as u64);
}

/// A loop device that is detached on drop.
struct LoopDevice(String);

impl LoopDevice {
    /// Attaches a loop device to `path`. Returns `None` if loop devices are unavailable or access is denied.
    fn attach(path: &Path, sector_bytes: u32) -> Option<Self> {
        if !Path::new("/dev/loop-control").exists() || fs::File::open("/dev/loop-control").is_err() {
            eprintln!("skipped: this system has no loop devices, or this user may not use them");
            return None;
        }
        let output = Command::new("losetup")
            .args(["--find", "--show", "--direct-io=on", "--sector-size", &sector_bytes.to_string()])
            .arg(path)
            .output()
            .expect("run losetup (installed by ops/scripts/setup)");
        assert!(output.status.success(), "losetup: {}", String::from_utf8_lossy(&output.stderr));
        Some(Self(String::from_utf8(output.stdout).expect("device path is UTF-8").trim().to_owned()))
    }

    fn attribute(&self, name: &str) -> PathBuf {
        Path::new("/sys/block").join(self.0.trim_start_matches("/dev/")).join(name)
    }

    fn set_cache(&self, mode: &str) {
        fs::write(self.attribute("queue/write_cache"), mode).expect("set the cache mode");
    }

    /// Returns the number of flushes that the kernel has sent to the device.
    fn flushes(&self) -> u64 {
        let statistics = fs::read_to_string(self.attribute("stat")).expect("read statistics");
        statistics.split_whitespace().nth(15).and_then(|count| count.parse().ok()).expect("parse flush count")
    }

    fn blockdev(&self, option: &str) {
        assert!(Command::new("blockdev").args([option, &self.0]).status().expect("run blockdev").success());
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        // Failure is harmless, and losetup prints its own error.
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[test]
fn block_device_round_trips_data() {
    let (_directory, path) = scratch(BLOCKS);
    let Some(device) = LoopDevice::attach(&path, 4096) else { return };
    let claimed = claim(Path::new(&device.0));
    assert_eq!(claimed.geometry().blocks, BLOCKS);
    assert_eq!(claimed.geometry().tearing, Tearing::Torn, "the sectors of a loop device prove nothing");
    on_core(move || async move { exercise(claimed.open().expect("open")).await });
}

/// PROTOCOL S30
#[test]
fn writes_stay_durable_when_the_cache_is_turned_on() {
    let (_directory, path) = scratch(BLOCKS);
    let Some(device) = LoopDevice::attach(&path, 4096) else { return };
    device.set_cache("write through");
    let claimed = FileDevice::claim(Path::new(&device.0)).expect("claim device");
    assert!(!claimed.geometry().volatile_cache);
    on_core(move || async move {
        let disk = claimed.open().expect("open");
        let data = Buffer::freeze(filled(1, 7).await);
        let flushes = device.flushes();
        disk.write(0, data.clone()).await.expect("write");
        assert_eq!(device.flushes(), flushes, "a drive without a cache needs no flush");
        device.set_cache("write back");
        disk.write(1, data).await.expect("write");
        assert!(device.flushes() > flushes, "the write is durable before anything has noticed the cache");
        assert!(claimed.refresh().expect("refresh").volatile_cache);
    });
}

#[test]
fn refresh_follows_the_read_only_flag() {
    let (_directory, path) = scratch(BLOCKS);
    let Some(device) = LoopDevice::attach(&path, 4096) else { return };
    let claimed = FileDevice::claim(Path::new(&device.0)).expect("claim device");
    let states = ["--setro", "--setrw"].map(|option| {
        device.blockdev(option);
        claimed.refresh()
    });
    assert_eq!(states.map(|state| state.expect("refresh").is_read_only), [true, false]);
}

#[test]
fn small_sectors_without_guarantee_are_not_atomic() {
    let (_directory, path) = scratch(BLOCKS);
    let Some(device) = LoopDevice::attach(&path, 512) else { return };
    let claimed = FileDevice::claim(Path::new(&device.0)).expect("claim device");
    assert_eq!(claimed.logical_block_bytes(), 512);
    assert_eq!(claimed.geometry().tearing, Tearing::Torn);
}

#[test]
fn block_device_claim_is_exclusive() {
    let (_directory, path) = scratch(BLOCKS);
    let Some(device) = LoopDevice::attach(&path, 4096) else { return };
    let claimed = claim(Path::new(&device.0));
    let again = FileDevice::claim(Path::new(&device.0));
    assert!(matches!(again, Err(ClaimError::InUse { .. })), "{again:?}");
    drop(claimed);
    FileDevice::claim(Path::new(&device.0)).expect("claim released device");
}

#[test]
fn file_stays_claimed_while_a_core_has_it_open() {
    let (_directory, path) = scratch(BLOCKS);
    let device = claim(&path);
    let again = path.clone();
    on_core(move || async move {
        let disk = device.open().expect("open");
        drop(device);
        let second = FileDevice::claim(&again);
        assert!(matches!(second, Err(ClaimError::InUse { .. })), "{second:?}");
        assert_eq!(disk.geometry().blocks, BLOCKS);
    });
    drop(claim(&path));
}

#[test]
fn claim_rejects_invalid_paths() {
    let (directory, _path) = scratch(1);
    assert!(matches!(FileDevice::claim(directory.path()), Err(ClaimError::UnsupportedFileType { .. })));
    assert!(matches!(FileDevice::claim(Path::new("/dev/null")), Err(ClaimError::UnsupportedFileType { .. })));
    let missing = FileDevice::claim(&directory.path().join("missing")).expect_err("no such file");
    assert!(missing.to_string().contains("missing"), "{missing}");
}

#[test]
fn one_buffer_is_written_by_the_disks_of_two_cores() {
    let (_directory, first) = scratch(BLOCKS);
    let (_other_directory, second) = scratch(BLOCKS);
    let local_device = claim(&first);
    let remote_device = claim(&second);
    let cores = cores(2);
    let handle = cores.handle();
    let written = handle.run_on(CoreId(0), move || async move {
        let disk = local_device.open().expect("open");
        // Use more rounds than buffers, so that buffers must be returned from the other core.
        for round in 0..300u64 {
            let data = Buffer::freeze(filled(1, round as u8).await);
            let copy = data.clone();
            let device = remote_device.clone();
            let other = ashlar_reactor::call(CoreId(1), move || async move {
                device.open().expect("open").write(round, copy).await
            });
            disk.write(round, data).await.expect("write");
            other.await.expect("run on core").expect("write");
        }
    });
    written.wait().expect("run on core");
    cores.stop(DRAIN).expect("stop cores without leaks");
    let first = fs::read(first).expect("read");
    let second = fs::read(second).expect("read");
    assert!(first == second, "both hold the same bytes");
    assert!((0..300).all(|round| first[round * BLOCK_BYTES] == round as u8));
}
