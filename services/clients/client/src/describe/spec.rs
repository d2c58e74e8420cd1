//! The settings of a volume.
//!
//! An entry in [`settings`] is shown by `ashlar volume show` and `set`, and in the plan of `ashlar backup recover`.

use std::collections::{BTreeMap, HashMap};

use ashlar_proto::v1::{IoLimits, Locality, RequiredSecurity, VolumeSpec};

use crate::units::format_bytes;

/// Stands for an empty `class`, which matches any pool.
pub const ANY_CLASS: &str = "any";

/// One setting of a volume, in words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The name of its field in `VolumeSpec`.
    pub field: &'static str,
    /// A phrase that needs no heading, such as `thick snapshots`.
    pub text: String,
    /// Whether the value is worth mentioning unasked, mostly because it is not the default.
    pub is_notable: bool,
}

impl Setting {
    fn new(field: &'static str, is_notable: bool, text: impl Into<String>) -> Self {
        Self { field, text: text.into(), is_notable }
    }

    /// Describes a setting that is notable if it has a `text`.
    fn optional(field: &'static str, text: Option<String>, otherwise: &str) -> Self {
        Self::new(field, text.is_some(), text.unwrap_or_else(|| otherwise.to_owned()))
    }

    fn flag(field: &'static str, is_set: bool, if_set: &str, otherwise: &str) -> Self {
        Self::new(field, is_set, if is_set { if_set } else { otherwise })
    }
}

/// Describes every setting.
pub fn settings(spec: &VolumeSpec) -> Vec<Setting> {
    // Without `..`, so that a new field cannot be forgotten.
    let VolumeSpec {
        replica_count,
        failure_domain,
        class,
        pinned_node,
        preferred_topology,
        locality: _,
        block_size,
        write_through: _,
        thin: _,
        thick_snapshots,
        io_limits: limits,
        resync_limit,
        required_security: security,
        delete_protection,
        labels,
    } = spec;
    let replicas = if *replica_count == 1 { "replica" } else { "replicas" };
    let class_name = if class.is_empty() { ANY_CLASS } else { class };
    let pin = (!pinned_node.is_empty()).then(|| format!("pinned to node {pinned_node}"));
    let ignores_host = spec.locality() == Locality::Off;
    let limits = io_limits(*limits).map(|limits| format!("I/O limit {limits}"));
    let resync = (*resync_limit > 0).then(|| format!("resync limit {}/s", format_bytes(*resync_limit)));
    let security = required_security(*security).map(|mechanisms| format!("requires {mechanisms}"));
    vec![
        Setting::new("replica_count", true, format!("{replica_count} {replicas}")),
        Setting::new(
            "failure_domain",
            !failure_domain.is_empty(),
            format!("failure domain {failure_domain}"),
        ),
        Setting::new("class", !class.is_empty(), format!("class {class_name}")),
        Setting::optional("pinned_node", pin, "not pinned"),
        Setting::new(
            "preferred_topology",
            !preferred_topology.is_empty(),
            format!("prefers {}", pairs(preferred_topology)),
        ),
        Setting::flag("locality", ignores_host, "does not follow its host", "follows its host"),
        Setting::new("block_size", *block_size == 512, format!("{block_size}-byte blocks")),
        Setting::new("write_through", spec.write_through(), write_cache(spec)),
        Setting::flag("thin", spec.thin(), "thin", "reserved"),
        Setting::flag("thick_snapshots", *thick_snapshots, "thick snapshots", "thin snapshots"),
        Setting::optional("io_limits", limits, "no I/O limit"),
        Setting::optional("resync_limit", resync, "no resync limit"),
        Setting::optional("required_security", security, "requires neither authentication nor TLS"),
        Setting::flag("delete_protection", *delete_protection, "protected from deletion", "not protected"),
        Setting::new("labels", !labels.is_empty(), format!("labels [{}]", pairs(labels))),
    ]
}

fn pairs(map: &HashMap<String, String>) -> String {
    let sorted = BTreeMap::from_iter(map);
    Vec::from_iter(sorted.iter().map(|(key, value)| format!("{key}={value}"))).join(", ")
}

pub fn write_cache(spec: &VolumeSpec) -> &'static str {
    if spec.write_through() { "write-through" } else { "write-back" }
}

/// Describes the limits and bursts that are set, if any.
pub fn io_limits(limits: Option<IoLimits>) -> Option<String> {
    let IoLimits { iops, burst_ios, bytes_per_second, burst_bytes } = limits?;
    let describe = |rate, burst, name, unit, format: fn(u64) -> String| match (rate, burst) {
        (0, 0) => None,
        (0, _) => Some(format!("none on {name} (burst {} has no effect)", format(burst))),
        (_, 0) => Some(format!("{}{unit}", format(rate))),
        _ => Some(format!("{}{unit} (burst {})", format(rate), format(burst))),
    };
    let iops = describe(iops, burst_ios, "IOPS", " IOPS", |count| count.to_string());
    let bandwidth = describe(bytes_per_second, burst_bytes, "bandwidth", "/s", format_bytes);
    match (iops, bandwidth) {
        (Some(iops), Some(bandwidth)) => Some(format!("{iops} and {bandwidth}")),
        (iops, bandwidth) => iops.or(bandwidth),
    }
}

/// Names the required mechanisms, if there are any.
pub fn required_security(required: Option<RequiredSecurity>) -> Option<&'static str> {
    match required? {
        RequiredSecurity { authentication: true, tls: true } => Some("authentication and TLS"),
        RequiredSecurity { authentication: true, tls: false } => Some("authentication"),
        RequiredSecurity { authentication: false, tls: true } => Some("TLS"),
        RequiredSecurity { authentication: false, tls: false } => None,
    }
}

/// Describes the locality setting, as the predicate of a sentence about the volume.
pub fn locality(spec: &VolumeSpec) -> String {
    if !spec.pinned_node.is_empty() {
        return format!("is pinned to node {}", spec.pinned_node);
    }
    match spec.locality() {
        Locality::Unspecified | Locality::Follow => "follows its host".to_owned(),
        Locality::Off => "does not follow its host".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_without_a_limit_is_shown_as_ineffective() {
        assert_eq!(io_limits(Some(IoLimits::default())), None);
        let limits = IoLimits { burst_ios: 500, bytes_per_second: 1 << 20, ..IoLimits::default() };
        assert_eq!(
            io_limits(Some(limits)).as_deref(),
            Some("none on IOPS (burst 500 has no effect) and 1 MiB/s")
        );
    }
}
