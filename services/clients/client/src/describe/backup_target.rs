//! The settings of a backup target.

use ashlar_proto::v1::BackupTarget;

use crate::display::format_interval;
use crate::units::format_bytes;

pub fn access(target: &BackupTarget) -> &'static str {
    if target.secrets_lost {
        "secrets lost; add it again with --replace"
    } else if target.read_only {
        "read-only"
    } else {
        "read-write"
    }
}

pub fn bandwidth_limit(target: &BackupTarget) -> String {
    match target.bandwidth_limit_bytes_per_second {
        0 => "none".to_owned(),
        bytes => format!("{}/s", format_bytes(bytes)),
    }
}

/// Returns the time between two verifications, or `off`. A read-only target is never verified.
pub fn verify_interval(target: &BackupTarget) -> String {
    match target.verify_interval_seconds() {
        seconds if seconds == 0 || target.read_only => "off".to_owned(),
        seconds => format_interval(seconds),
    }
}
