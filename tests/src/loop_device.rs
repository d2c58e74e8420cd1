//! Memory-backed loop devices, optionally throttled. Throttled devices emulate independent drives even on a machine
//! with few cores.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// Directory for the backing files.
const TMPFS: &str = "/dev/shm";
/// Root of the blkio cgroup hierarchy.
const BLKIO: &str = "/sys/fs/cgroup/blkio";
const MIB: usize = 1 << 20;

/// A loop device backed by a tmpfs file. Both are removed on drop.
#[derive(Debug)]
pub struct LoopDevice {
    path: PathBuf,
    file: PathBuf,
}

impl LoopDevice {
    /// Creates a fully allocated device, so that page allocation does not distort measurements.
    ///
    /// # Errors
    /// If memory is exhausted or the process may not create loop devices.
    pub fn filled(mib: u64) -> io::Result<Self> {
        Self::new(|file| {
            let chunk = vec![1; MIB];
            (0..mib).try_for_each(|_| file.write_all(&chunk))
        })
    }

    /// Creates a sparse device.
    ///
    /// # Errors
    /// See [`LoopDevice::filled`].
    pub fn sparse(mib: u64) -> io::Result<Self> {
        Self::new(|file| file.set_len(mib * MIB as u64))
    }

    /// Creates a device on an existing file, which is removed with it.
    ///
    /// # Errors
    /// If the process may not create loop devices.
    pub fn on_file(file: &Path) -> io::Result<Self> {
        Ok(Self { path: set_up(file, false)?, file: file.to_owned() })
    }

    fn new(fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let file = Path::new(TMPFS).join(format!("ashlar-bench-{}-{number}", std::process::id()));
        // Constructed early so that `Drop` cleans up after an error.
        let mut device = Self { path: PathBuf::new(), file };
        fill(&mut File::create(&device.file)?)?;
        device.path = set_up(&device.file, true).or_else(|_| set_up(&device.file, false))?;
        Ok(device)
    }

    /// Returns the block device's path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Makes the device report no volatile write cache, like a data center drive.
    ///
    /// # Errors
    /// If the sysfs write fails.
    pub fn without_cache(&self) -> io::Result<()> {
        fs::write(self.attribute("queue/write_cache"), "write through")
    }

    /// Undoes [`LoopDevice::without_cache`], which the kernel would keep for the next user of the device number.
    ///
    /// # Errors
    /// If the sysfs write fails.
    pub fn with_cache(&self) -> io::Result<()> {
        fs::write(self.attribute("queue/write_cache"), "write back")
    }

    /// Gives the device a request queue of 64, like a SATA drive.
    ///
    /// # Errors
    /// If sysfs cannot be written.
    pub fn with_short_queue(&self) -> io::Result<()> {
        fs::write(self.attribute("queue/scheduler"), "mq-deadline")?;
        fs::write(self.attribute("queue/nr_requests"), "64")
    }

    /// Raises the device's request queue depth to 2048.
    ///
    /// # Errors
    /// If a sysfs write fails.
    pub fn with_deep_queue(&self) -> io::Result<()> {
        fs::write(self.attribute("queue/scheduler"), "mq-deadline")?;
        fs::write(self.attribute("queue/nr_requests"), "2048")
    }

    /// Returns the bytes that have been read and written.
    ///
    /// # Panics
    /// If the device's statistics cannot be read.
    #[must_use]
    pub fn transferred_bytes(&self) -> [f64; 2] {
        const SECTOR_BYTES: f64 = 512.0;
        let statistics = self.statistics();
        // Fields 2 and 6 count the sectors that were read and written.
        [2, 6].map(|field| SECTOR_BYTES * statistics[field])
    }

    /// Returns the number of reads and of writes that have been submitted and have completed.
    ///
    /// # Panics
    /// If the device's statistics cannot be read.
    #[must_use]
    pub fn requests(&self) -> [f64; 2] {
        let statistics = self.statistics();
        // Each count is followed by that of the requests that the kernel merged into others.
        [0, 4].map(|field| statistics[field] + statistics[field + 1])
    }

    fn statistics(&self) -> Vec<f64> {
        let text = fs::read_to_string(self.attribute("stat")).expect("read device statistics");
        text.split_whitespace().map(|field| field.parse().expect("parse device statistics")).collect()
    }

    fn attribute(&self, name: &str) -> PathBuf {
        Path::new("/sys/block").join(self.path.file_name().unwrap_or_default()).join(name)
    }
}

impl AsRef<OsStr> for LoopDevice {
    fn as_ref(&self) -> &OsStr {
        self.path.as_os_str()
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        // Cleanup is best effort.
        if self.path != Path::new("") {
            // The kernel keeps these settings for the next user of the device.
            let _ = self.with_cache();
            let _ = fs::write(self.attribute("queue/scheduler"), "none");
            let _ = Command::new("losetup").arg("--detach").arg(&self.path).status();
        }
        let _ = fs::remove_file(&self.file);
    }
}

fn set_up(file: &Path, direct: bool) -> io::Result<PathBuf> {
    let mut command = Command::new("losetup");
    // In memory, 4 KiB sectors make block writes atomic.
    command.args(["--find", "--show", "--sector-size=4096"]);
    if direct {
        command.arg("--direct-io=on");
    }
    let output = command.arg(file).output()?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(io::Error::other(format!("losetup: {stderr}")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().into())
}

/// A rate limit, applied separately to reads and writes.
#[derive(Debug, Clone, Copy)]
pub enum RateLimit {
    /// I/Os per second.
    Iops(u64),
    /// Bytes per second.
    Bytes(u64),
}

/// Throttles loop devices for this process and its children through a cgroup v1 blkio group, until dropped.
#[derive(Debug)]
pub struct Throttle {
    group: PathBuf,
}

impl Throttle {
    /// Moves this process into a new cgroup.
    ///
    /// # Errors
    /// If the blkio controller is unavailable or not writable.
    pub fn new() -> io::Result<Self> {
        let throttle = Self { group: Path::new(BLKIO).join(format!("ashlar-bench-{}", std::process::id())) };
        fs::create_dir(&throttle.group)?;
        move_to(&throttle.group)?;
        Ok(throttle)
    }

    /// Applies the limit to each device separately.
    ///
    /// # Errors
    /// If a cgroup write fails.
    pub fn set(&self, devices: &[LoopDevice], limit: RateLimit) -> io::Result<()> {
        let (unit, per_s) = match limit {
            RateLimit::Iops(per_s) => ("iops", per_s),
            RateLimit::Bytes(per_s) => ("bps", per_s),
        };
        for device in devices {
            let number = fs::read_to_string(device.attribute("dev"))?;
            for direction in ["read", "write"] {
                let file = self.group.join(format!("blkio.throttle.{direction}_{unit}_device"));
                fs::write(file, format!("{} {per_s}", number.trim()))?;
            }
        }
        Ok(())
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // Best effort: a leftover empty cgroup is harmless.
        let _ = move_to(Path::new(BLKIO));
        let _ = fs::remove_dir(&self.group);
    }
}

fn move_to(group: &Path) -> io::Result<()> {
    fs::write(group.join("cgroup.procs"), std::process::id().to_string())
}
