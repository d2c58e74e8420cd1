//! Configuration of the storage engine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// Settings that are fixed for the life of the engine.
#[derive(Debug, Clone, Default)]
pub struct EngineSettings {
    /// Configured pools by name. More pools and devices can be added at runtime.
    pub pools: BTreeMap<String, PoolSettings>,
    pub scrub: ScrubSettings,
    /// Delay before a missing device is rebuilt, or `None` to wait indefinitely.
    pub rebuild_after: Option<Duration>,
    /// How long replicas that may have lost their write cache wait for absent ones, or `None` to wait indefinitely
    /// (PROTOCOL R31).
    pub replica_wait: Option<Duration>,
    /// Memory for the snapshot indexes of all lanes in bytes, or `None` for half as much as the checksum caches have
    /// (SNAPSHOTS L15).
    pub index_bytes: Option<u64>,
    /// Applies only if the node state must be restored from the devices.
    pub restore: RestoreSettings,
}

/// Options for restoring the node state from the devices.
#[derive(Debug, Clone, Default)]
pub struct RestoreSettings {
    /// Absolute paths of devices to read in addition to the configured ones.
    pub devices: Vec<PathBuf>,
    /// Policy for devices that the backup lists but that are not found.
    pub missing_devices: MissingDevices,
}

/// A configured pool.
#[derive(Debug, Clone, Default)]
pub struct PoolSettings {
    pub class: Option<String>,
    /// Paths at which to look for the pool's devices.
    pub devices: Vec<PathBuf>,
}

/// Scrub rate and frequency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubSettings {
    /// Maximum read rate in bytes per second, across all of the node's volumes.
    pub bytes_per_s: u64,
    /// Time between the starts of consecutive passes over a volume. Zero scrubs continuously. With `None`, volumes are
    /// scrubbed only on request.
    pub interval: Option<Duration>,
}

impl Default for ScrubSettings {
    /// No periodic passes, and a small fraction of device bandwidth that still covers 36 TiB per week.
    fn default() -> Self {
        Self { bytes_per_s: 64 << 20, interval: None }
    }
}

/// Policy for restoring the node state when devices are missing, or their backups are marked as outdated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MissingDevices {
    /// Fail startup, because the missing devices may have newer data.
    #[default]
    Reject,
    /// Continue, because the operator has declared the devices lost.
    Accept,
}
