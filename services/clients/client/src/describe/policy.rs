//! What a policy selects, does and keeps.

use ashlar_proto::v1::{Policy, PolicyGap, Retention, Volume};

use crate::display::format_interval;

/// Returns the name by which any caller can select a policy.
pub fn full_name(policy: &Policy) -> String {
    if !policy.owner_volume.is_empty() {
        return format!("{}@{}", policy.owner_volume, policy.display_name);
    }
    if policy.project.is_empty() {
        return policy.display_name.clone();
    }
    format!("{}/{}", policy.project, policy.display_name)
}

pub fn scope(policy: &Policy) -> String {
    if !policy.owner_volume.is_empty() {
        return policy.owner_volume.clone();
    }
    if policy.yields {
        return "default, without another policy".to_owned();
    }
    if policy.cluster_default {
        return "default".to_owned();
    }
    let mut labels = Vec::from_iter(policy.labels.iter().map(|(key, value)| format!("{key}={value}")));
    labels.sort();
    [policy.volumes.clone(), labels].concat().join(", ")
}

/// Says what a volume lacks, in a cluster that has policies.
pub fn gap(volume: &Volume) -> Option<&'static str> {
    match volume.policy_gap() {
        PolicyGap::Unspecified => None,
        PolicyGap::NoPolicy => Some("not covered by any policy"),
        PolicyGap::NoBackups => Some("not backed up by any policy"),
    }
}

pub fn action(policy: &Policy) -> String {
    match policy.target.strip_prefix("backupTargets/") {
        Some(target) => format!("backups to {target}"),
        None => "snapshots".to_owned(),
    }
}

pub fn timing(policy: &Policy) -> String {
    if policy.cron.is_empty() {
        return format!("every {}", format_interval(policy.interval_seconds));
    }
    let daily = policy.cron.strip_suffix(" * * *").and_then(|time| time.split_once(' '));
    match daily.map(|(minute, hour)| (hour.parse::<u8>(), minute.parse::<u8>())) {
        Some((Ok(hour), Ok(minute))) => format!("daily at {hour:02}:{minute:02} ({})", policy.time_zone),
        _ => format!("cron {} ({})", policy.cron, policy.time_zone),
    }
}

pub fn retention(policy: &Policy) -> String {
    let Retention { last, daily, weekly, monthly } = policy.keep.unwrap_or_default();
    let rules = [(last, "newest"), (daily, "daily"), (weekly, "weekly"), (monthly, "monthly")];
    let used = rules.into_iter().filter(|(count, _)| *count > 0);
    let text = Vec::from_iter(used.map(|(count, rule)| format!("{count} {rule}"))).join(", ");
    let has_periods = [daily, weekly, monthly] != [0; 3];
    // The timing of an interval does not show the zone.
    if has_periods && policy.cron.is_empty() { format!("{text} ({})", policy.time_zone) } else { text }
}
