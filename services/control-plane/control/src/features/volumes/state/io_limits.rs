//! A volume's limits on host I/O, which its primary enforces (PROTOCOL Q1).

use serde::{Deserialize, Serialize};

/// Two token buckets that reads and writes share. A rate of 0 means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct IoLimits {
    /// Commands per second.
    pub iops: u64,
    /// Unused commands that can accumulate.
    pub burst_ios: u64,
    /// Bytes per second.
    pub bytes_per_s: u64,
    /// Unused bytes that can accumulate.
    pub burst_bytes: u64,
}

impl IoLimits {
    /// Returns whether no field is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A change of some fields of [`IoLimits`]. It cannot undo a concurrent change of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct IoLimitsUpdate {
    /// See [`IoLimits::iops`].
    pub iops: Option<u64>,
    /// See [`IoLimits::burst_ios`].
    pub burst_ios: Option<u64>,
    /// See [`IoLimits::bytes_per_s`].
    pub bytes_per_s: Option<u64>,
    /// See [`IoLimits::burst_bytes`].
    pub burst_bytes: Option<u64>,
}

impl IoLimitsUpdate {
    /// Returns `base` with the given fields.
    pub fn applied_to(&self, base: IoLimits) -> IoLimits {
        IoLimits {
            iops: self.iops.unwrap_or(base.iops),
            burst_ios: self.burst_ios.unwrap_or(base.burst_ios),
            bytes_per_s: self.bytes_per_s.unwrap_or(base.bytes_per_s),
            burst_bytes: self.burst_bytes.unwrap_or(base.burst_bytes),
        }
    }
}

impl From<IoLimits> for IoLimitsUpdate {
    fn from(IoLimits { iops, burst_ios, bytes_per_s, burst_bytes }: IoLimits) -> Self {
        Self {
            iops: Some(iops),
            burst_ios: Some(burst_ios),
            bytes_per_s: Some(bytes_per_s),
            burst_bytes: Some(burst_bytes),
        }
    }
}
