//! Validates the `[scrub]` table.

use std::time::Duration;

use ashlar_proto::size::parse_size;
use ashlar_volume::ScrubSettings;

use crate::document::ScrubTable;
use crate::validator::Validator;

/// Minimum rate in bytes per second. Slower passes would take impractically long.
const RATE_MIN: u64 = 1 << 20;

/// Default time between the starts of consecutive passes, in hours (one week).
const DEFAULT_INTERVAL_H: u32 = 7 * 24;

/// Maximum interval in hours (one year).
const INTERVAL_H_MAX: u32 = 365 * 24;

pub(super) fn settings(validator: &mut Validator<'_>, table: &ScrubTable) -> ScrubSettings {
    let enabled = table.enabled.as_ref().is_none_or(|enabled| *enabled.get_ref());
    let mut bytes_per_s = ScrubSettings::default().bytes_per_s;
    if let Some(rate) = &table.rate
        && let Some(bytes) = validator.accept(rate.span(), parse_size(rate.get_ref()))
    {
        if bytes < RATE_MIN {
            let message = format!("{:?} is invalid; expected at least 1 MiB", rate.get_ref());
            validator.reject(rate.span(), message);
        }
        bytes_per_s = bytes;
    }
    let hours = validator.integer(table.interval_h.as_ref(), 0..=INTERVAL_H_MAX, DEFAULT_INTERVAL_H);
    let interval = Duration::from_secs(u64::from(hours) * 3600);
    ScrubSettings { bytes_per_s, interval: enabled.then_some(interval) }
}
