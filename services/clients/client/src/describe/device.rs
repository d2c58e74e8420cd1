//! The health and usage of a device.

use ashlar_proto::v1::{Device, DeviceHealth};

pub fn health(health: DeviceHealth) -> &'static str {
    match health {
        DeviceHealth::Unspecified => "unknown",
        DeviceHealth::Healthy => "healthy",
        DeviceHealth::Damaged => "damaged",
        DeviceHealth::Missing => "missing",
        DeviceHealth::AtRisk => "at risk",
    }
}

/// Returns whether `used_bytes` and `free_bytes` were reported. Both are 0 otherwise.
pub fn has_usage(device: &Device) -> bool {
    let is_present = !matches!(device.health(), DeviceHealth::Unspecified | DeviceHealth::Missing);
    is_present || device.used_bytes > 0 || device.free_bytes > 0
}

/// Returns what is left on a device that is being removed.
pub fn bytes_to_move(device: &Device) -> Option<u64> {
    let removal = device.removal.as_ref()?;
    Some(if removal.replicas == 0 { device.used_bytes } else { removal.replica_bytes })
}
