//! A hung device does not delay the volume of another device, although one thread runs the cores of both.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::loop_device::LoopDevice;
use ashlar_tests::testbed::{Build, Endpoint, Server};
use tempfile::TempDir;

const CORES: &str = "count = 4\nthreads = 1\npin = false";
const DEVICE_OPTIONS: &str = "--create 1g --sparse";
const VOLUME_MIB: u64 = 16;

/// Together far more commands than a thread has receive buffers, or a device has requests.
const QUEUES: u32 = 8;
const DEPTH: u32 = 127;

/// A file system whose writes can be made to hang in the kernel.
struct FileSystem {
    directory: TempDir,
    _device: LoopDevice,
}

impl FileSystem {
    fn mount() -> Self {
        let device = LoopDevice::sparse(2048).expect("create loop device");
        let directory = tempfile::tempdir().expect("create mount point");
        succeed(Command::new("mkfs.ext4").args(["-q", "-E", "lazy_journal_init"]).arg(&device));
        succeed(Command::new("mount").arg(&device).arg(directory.path()));
        Self { directory, _device: device }
    }

    fn freeze(&self) -> Frozen {
        succeed(Command::new("fsfreeze").arg("--freeze").arg(self.directory.path()));
        Frozen(self.directory.path().to_owned())
    }

    fn create_device_file(&self) -> PathBuf {
        Build::current().format(&self.directory.path().join("device"), DEVICE_OPTIONS)
    }
}

impl Drop for FileSystem {
    fn drop(&mut self) {
        // A loop device on one of its files may still be detaching.
        let _ = Command::new("umount").arg("--lazy").arg(self.directory.path()).status();
    }
}

/// Thaws a file system when dropped. Until then, a process that writes to it cannot even be killed.
struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).status();
    }
}

/// A host that writes until it is dropped.
struct Writer(Child);

impl Drop for Writer {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns the configuration of a pool with one device, and a class of its own.
fn pool(name: &str, device: &Path) -> String {
    format!("[[pool]]\nname = {name:?}\nclass = {name:?}\n[[device]]\npath = {device:?}\npool = {name:?}\n")
}

fn create_volume(server: &Server, class: &str) -> Endpoint {
    let volume = server.create_volume(class, &format!("--size {VOLUME_MIB}m --replicas 1 --class {class}"));
    volume.fill(VOLUME_MIB);
    volume
}

fn commands_in_flight(server: &Server) -> f64 {
    server.series("ashlar_core_commands", "").iter().sum()
}

/// Hangs `device` by freezing `file_system` under a deep queue, and then uses a volume on another device.
fn assert_other_volume_works(file_system: &FileSystem, device: &Path) {
    let build = Build::current();
    let (_directory, files) = build.create_files(1, DEVICE_OPTIONS);
    let tables = NO_GRAY_FAILURE_DETECTION.to_owned() + &pool("hung", device) + &pool("other", &files[0]);
    let server = Server::start_cluster(&build, CORES, &tables);
    let hung = create_volume(&server, "hung");
    let other = create_volume(&server, "other");

    let mut writes = hung.perf_command(&format!("--rw mixed --queues {QUEUES} --depth {DEPTH} --time 10m"));
    let _writer = Writer(writes.stdout(Stdio::null()).spawn().expect("start ashlar perf"));
    wait_until("the host is writing", || commands_in_flight(&server) > f64::from(DEPTH));
    let _frozen = file_system.freeze();
    let all_commands = f64::from(QUEUES * DEPTH);
    wait_until("all its commands are waiting", || commands_in_flight(&server) == all_commands);

    let flushes = server.device_operations("flush");
    for workload in ["write", "commit", "read"] {
        // A queue on each core. The run ends only once all its commands have completed.
        let options = format!("--rw {workload} --queues {QUEUES} --depth 32 --warmup 0s --time 300ms");
        wait_until("the other volume completes commands", || other.perf(&options).operations() > 0.0);
    }
    assert!(server.device_operations("flush") > flushes);
    // Otherwise the other volume may have waited until the hung one gave up.
    assert!(commands_in_flight(&server) >= all_commands, "{}", server.node.log());
}

#[test]
#[ignore = "make test-long: needs root for loop devices and mounts"]
fn hung_block_device_does_not_delay_another_volume() {
    let file_system = FileSystem::mount();
    let device = LoopDevice::on_file(&file_system.create_device_file()).expect("create loop device");
    device.with_short_queue().expect("shorten the queue");
    assert_other_volume_works(&file_system, device.path());
}

#[test]
#[ignore = "make test-long: needs root for loop devices and mounts"]
fn hung_file_does_not_delay_another_volume() {
    let file_system = FileSystem::mount();
    assert_other_volume_works(&file_system, &file_system.create_device_file());
}
