//! The badges of the states that appear on several pages.

use ashlar_client::describe;
use ashlar_proto::v1::{Backup, BackupState, DeviceHealth};
use maud::Html;

use super::status::{Tone, badge};
use crate::cluster::Freshness;

pub(crate) fn backup_badge(backup: &Backup, freshness: Freshness) -> Html {
    let tone = match backup.state() {
        BackupState::Unspecified => Tone::Unknown,
        BackupState::Pending if backup.error.is_empty() => Tone::Info,
        BackupState::Pending => Tone::Warning,
        BackupState::Complete => Tone::Good,
        BackupState::Failed | BackupState::Damaged => Tone::Critical,
    };
    badge(tone, &describe::backup::state(backup), freshness)
}

pub(crate) fn device_badge(health: DeviceHealth, freshness: Freshness) -> Html {
    let tone = match health {
        DeviceHealth::Unspecified => Tone::Unknown,
        DeviceHealth::Healthy => Tone::Good,
        DeviceHealth::AtRisk => Tone::Warning,
        DeviceHealth::Damaged | DeviceHealth::Missing => Tone::Critical,
    };
    badge(tone, describe::device::health(health), freshness)
}
