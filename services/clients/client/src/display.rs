//! How times, intervals, fractions, hosts and volume states appear in the CLI and the console.

use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_proto::names::{ATTACHMENT_NQN_PREFIX, parse_csi_host_nqn};
use ashlar_proto::v1::{PopulationType, Volume, VolumeHealth};
use prost_types::Timestamp;

use crate::units::{InvalidValue, parse_span};

/// Returns the name in the NQN of an attachment, or else the NQN. `ashlar volume revoke` accepts both.
pub fn host_name(nqn: &str) -> &str {
    match nqn.strip_prefix(ATTACHMENT_NQN_PREFIX).and_then(|rest| rest.split_once('.')) {
        Some((name, _)) => name,
        None => nqn,
    }
}

/// Like [`host_name`], but a Kubernetes worker has the name of its node, which commands do not accept.
pub fn machine_name(nqn: &str) -> &str {
    parse_csi_host_nqn(nqn).map_or_else(|| host_name(nqn), |parts| parts.node_id)
}

/// Lists the hosts that have access to a volume, or says `any` or `none`.
pub fn allowed_hosts(volume: &Volume) -> String {
    if volume.allow_any_host {
        "any".to_owned()
    } else if volume.host_nqns.is_empty() {
        "none".to_owned()
    } else {
        Vec::from_iter(volume.host_nqns.iter().map(|nqn| host_name(nqn))).join(", ")
    }
}

/// Formats a time in whole seconds.
pub fn format_time(time: Option<Timestamp>) -> String {
    time.map(|time| Timestamp { nanos: 0, ..time }.to_string()).unwrap_or_default()
}

/// Formats the time since an event, such as `3 min ago`.
pub fn age(time: Option<prost_types::Timestamp>) -> String {
    let Some(time) = time else { return "never".to_owned() };
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    format!("{} ago", format_age(now_s.saturating_sub(u64::try_from(time.seconds).unwrap_or(0))))
}

/// Formats an age in the largest whole unit.
pub fn format_age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3600 => format!("{} min", seconds / 60),
        3600..86_400 => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Formats a count with a noun whose plural ends in `s`.
pub fn counted(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

pub fn percent(done: u64, total: u64) -> String {
    format!("{:.1} %", done as f64 * 100.0 / total.max(1) as f64)
}

pub fn health_name(health: VolumeHealth) -> &'static str {
    match health {
        VolumeHealth::Unspecified | VolumeHealth::Unknown => "unknown",
        VolumeHealth::Healthy => "healthy",
        VolumeHealth::Resyncing => "resyncing",
        VolumeHealth::Degraded => "degraded",
        VolumeHealth::Unavailable => "unavailable",
    }
}

pub fn parse_interval(text: &str) -> Result<u32, InvalidValue> {
    u32::try_from(parse_span(text)?.as_secs())
        .map_err(|_| InvalidValue::new("interval", text, "less than 136 years"))
}

/// Formats an interval in the units that options take, such as `1d 12h`.
pub fn format_interval(seconds: u32) -> String {
    if seconds == 0 {
        return "0s".to_owned();
    }
    let parts =
        [(seconds / 86_400, 'd'), (seconds / 3600 % 24, 'h'), (seconds / 60 % 60, 'm'), (seconds % 60, 's')];
    let used = parts.into_iter().filter(|(count, _)| *count > 0);
    Vec::from_iter(used.map(|(count, unit)| format!("{count}{unit}"))).join(" ")
}

/// Returns a line about the import or restore of a volume.
pub fn describe_population(volume: &Volume) -> Option<String> {
    let restore = volume.population.as_ref()?;
    let mut parts = Vec::new();
    if restore.r#type() == PopulationType::Import {
        parts.push("incomplete import; if it is no longer running, delete the volume".to_owned());
    }
    if !restore.applied_backup.is_empty() {
        parts.push(format!(
            "standby at backup {}, taken {}",
            restore.applied_backup,
            age(restore.applied_time)
        ));
    }
    if !restore.backup.is_empty() {
        let done = percent(restore.done_bytes, restore.total_bytes);
        parts.push(format!("restoring backup {} from target {}: {done}", restore.backup, restore.target));
    }
    if !restore.previous_snapshot.is_empty() {
        parts.push(format!("a revert to snapshot {} cancels that", restore.previous_snapshot));
    }
    Some(format!("{}: {}\n", volume.display_name, parts.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attachments_of_hosts_are_shown_by_name() {
        let attached =
            "nqn.2026-01.io.ashlar:host.web1.0123456789abcdef.8329ea62-dee9-8004-916a-b36cca7c3201";
        let granted = "nqn.2026-01.com.example:host.web2.a";
        let volume = Volume { host_nqns: vec![attached.to_owned(), granted.to_owned()], ..Volume::default() };
        assert_eq!(allowed_hosts(&volume), format!("web1, {granted}"));
    }

    #[test]
    fn intervals_are_shown_as_they_were_given() {
        for text in ["0s", "1m 30s", "1d 12h", "30d", "400d"] {
            assert_eq!(format_interval(parse_interval(text).expect("interval is valid")), text);
        }
    }
}
