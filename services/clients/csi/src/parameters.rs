//! StorageClass and VolumeAttributesClass parameters.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use ashlar_proto::names::LABEL_VALUE_BYTES_MAX;
use ashlar_proto::size::parse_size;
use ashlar_proto::v1::{IoLimits, Locality, RequiredSecurity, Volume, VolumeSpec};
use ashlar_proto::{PVC_NAME_LABEL, PVC_NAMESPACE_LABEL, SPREAD_GROUP_LABEL};
use tonic::Status;

/// Prefix of the informational parameters that the CSI sidecars add.
const RESERVED_PREFIX: &str = "csi.storage.k8s.io/";

/// The parameters that a VolumeAttributesClass may set.
const MUTABLE_PARAMETERS: [&str; 5] =
    ["replicas", "iopsLimit", "iopsBurst", "bandwidthLimit", "bandwidthBurst"];

/// The parameter with the labels of a class's volumes, by which policies select them.
const LABELS: &str = "labels";

/// Parses a list of the form `KEY=VALUE,KEY=VALUE`. The cluster checks the characters.
fn parse_labels(text: &str) -> Option<HashMap<String, String>> {
    let pairs = text.split(',').map(|pair| pair.split_once('='));
    pairs.map(|pair| pair.map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned()))).collect()
}

/// Returns the volume labels of the class, and those for the claim that the provisioner names with
/// `--extra-create-metadata`. [`VolumeParameters::parse`] has validated the parameters.
pub(crate) fn labels(parameters: &HashMap<String, String>) -> HashMap<String, String> {
    let mut labels = parameters.get(LABELS).and_then(|text| parse_labels(text)).unwrap_or_default();
    for (key, label) in [("pvc/name", PVC_NAME_LABEL), ("pvc/namespace", PVC_NAMESPACE_LABEL)] {
        if let Some(value) = parameters.get(&format!("{RESERVED_PREFIX}{key}")) {
            labels.insert(label.to_owned(), value.clone());
        }
    }
    if let Some(group) = spread_group(&labels) {
        labels.entry(SPREAD_GROUP_LABEL.to_owned()).or_insert(group);
    }
    labels
}

/// Returns the spread group of a claim whose name ends in an ordinal, as those of a StatefulSet do: `shop/data-db` for
/// `data-db-0` in the namespace `shop` (CONTROL C74).
fn spread_group(labels: &HashMap<String, String>) -> Option<String> {
    let (workload, ordinal) = labels.get(PVC_NAME_LABEL)?.rsplit_once('-')?;
    ordinal.parse::<u32>().ok()?;
    let group = format!("{}/{workload}", labels.get(PVC_NAMESPACE_LABEL)?);
    Some(group.chars().take(LABEL_VALUE_BYTES_MAX).collect())
}

/// Validates the parameters of a snapshot class, and returns the target if it makes backups.
pub(crate) fn backup_target(parameters: &HashMap<String, String>) -> Result<Option<&str>, Status> {
    const BACKUP_TARGET: &str = "backupTarget";
    match parameters.keys().find(|key| !key.starts_with(RESERVED_PREFIX) && *key != BACKUP_TARGET) {
        Some(key) => Err(Status::invalid_argument(format!(
            "parameters: {key} is unknown; only {BACKUP_TARGET} is allowed"
        ))),
        None => Ok(parameters.get(BACKUP_TARGET).map(String::as_str)),
    }
}

/// Host-side connection settings. They reach the node plugin through the volume context and are not stored in the
/// cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ConnectionParameters {
    /// `nr-io-queues`: 1 to 64. The kernel caps this at the number of CPUs.
    pub(crate) io_queues: u32,
    /// `read_ahead_kb`. `None` keeps the kernel's default.
    pub(crate) read_ahead_kib: Option<u32>,
}

const IO_QUEUES: &str = "nr-io-queues";
const READ_AHEAD: &str = "read_ahead_kb";

/// All supported parameter names.
const PARAMETERS: [&str; 18] = [
    "replicas",
    "failureDomain",
    "class",
    "blockSize",
    "writeCache",
    "locality",
    "encrypted",
    "authentication",
    "tls",
    "provisioning",
    "snapshotProvisioning",
    LABELS,
    "iopsLimit",
    "iopsBurst",
    "bandwidthLimit",
    "bandwidthBurst",
    IO_QUEUES,
    READ_AHEAD,
];

impl Default for ConnectionParameters {
    fn default() -> Self {
        Self { io_queues: 4, read_ahead_kib: None }
    }
}

impl ConnectionParameters {
    /// Applies a parameter. Returns false if `key` is not a connection parameter.
    fn apply(&mut self, key: &str, value: &str) -> Result<bool, Status> {
        let number = |range: RangeInclusive<u32>| match value.parse::<u32>() {
            Ok(number) if range.contains(&number) => Ok(number),
            _ => Err(Status::invalid_argument(format!(
                "parameters: invalid {key} {value:?}; allowed values are {} to {}",
                range.start(),
                range.end()
            ))),
        };
        match key {
            IO_QUEUES => self.io_queues = number(1..=64)?,
            READ_AHEAD => self.read_ahead_kib = Some(number(0..=1 << 20)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Parses a volume context created by [`ConnectionParameters::context`], ignoring keys added by other components.
    pub(crate) fn from_context(context: &HashMap<String, String>) -> Result<Self, Status> {
        let mut connection = Self::default();
        for (key, value) in context {
            connection.apply(key, value)?;
        }
        Ok(connection)
    }

    pub(crate) fn context(&self) -> HashMap<String, String> {
        let mut context = HashMap::from([(IO_QUEUES.to_owned(), self.io_queues.to_string())]);
        if let Some(kib) = self.read_ahead_kib {
            context.insert(READ_AHEAD.to_owned(), kib.to_string());
        }
        context
    }
}

/// Parsed StorageClass parameters.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct VolumeParameters {
    /// The settings, except for those that depend on the claim: its labels, its node and its topology.
    pub(crate) spec: VolumeSpec,
    /// `locality: strict`: the volume is pinned to the node of its first pod, and later pods follow it.
    pub(crate) is_strictly_local: bool,
    /// `encrypted`: `true` or `false`. `None` means the cluster's default, or the setting of the source.
    pub(crate) encrypted: Option<bool>,
    pub(crate) connection: ConnectionParameters,
}

/// The default logical block size in bytes.
const DEFAULT_BLOCK_SIZE: u32 = 4096;

impl Default for VolumeParameters {
    fn default() -> Self {
        let spec = VolumeSpec {
            replica_count: 2,
            block_size: DEFAULT_BLOCK_SIZE,
            io_limits: Some(IoLimits::default()),
            required_security: Some(RequiredSecurity::default()),
            ..VolumeSpec::default()
        };
        Self { spec, is_strictly_local: false, encrypted: None, connection: ConnectionParameters::default() }
    }
}

impl VolumeParameters {
    /// Parses and validates the parameters of a StorageClass.
    pub(crate) fn parse(parameters: &HashMap<String, String>) -> Result<Self, Status> {
        let mut settings = Self::default().with(parameters)?;
        if settings.is_strictly_local && !parameters.contains_key("replicas") {
            settings.spec.replica_count = 1;
        }
        Ok(settings)
    }

    /// Returns the parameters of an existing volume, with the default connection settings.
    pub(crate) fn of(volume: &Volume) -> Self {
        Self {
            spec: volume.spec().clone(),
            is_strictly_local: !volume.spec().pinned_node.is_empty(),
            encrypted: Some(volume.encrypted),
            connection: ConnectionParameters::default(),
        }
    }

    /// Applies the parameters of a VolumeAttributesClass. Those that it omits keep their values.
    pub(crate) fn modified(self, parameters: &HashMap<String, String>) -> Result<Self, Status> {
        let is_allowed = |key: &str| key.starts_with(RESERVED_PREFIX) || MUTABLE_PARAMETERS.contains(&key);
        if let Some(key) = parameters.keys().find(|key| !is_allowed(key)) {
            return Err(Status::invalid_argument(format!(
                "mutable_parameters: {key} is unknown or cannot be modified; allowed parameters are {}",
                MUTABLE_PARAMETERS.join(", ")
            )));
        }
        self.with(parameters)
    }

    fn with(self, parameters: &HashMap<String, String>) -> Result<Self, Status> {
        let mut settings = self;
        let spec = &mut settings.spec;
        for (key, value) in parameters.iter().filter(|(key, _)| !key.starts_with(RESERVED_PREFIX)) {
            let invalid = |allowed| {
                Status::invalid_argument(format!(
                    "parameters: invalid {key} {value:?}; allowed are {allowed}"
                ))
            };
            let count = || value.parse::<u64>().map_err(|_| invalid("whole numbers"));
            let size = || parse_size(value).map_err(|_| invalid("sizes such as 200Mi"));
            let is_required = || match value.as_str() {
                "required" => Ok(true),
                "none" => Ok(false),
                _ => Err(invalid("required and none")),
            };
            match key.as_str() {
                "replicas" => {
                    let Ok(replicas @ 1..=3) = value.parse::<u32>() else {
                        return Err(Status::invalid_argument(format!(
                            "parameters: invalid replicas {value:?}; allowed values are 1, 2 and 3"
                        )));
                    };
                    spec.replica_count = replicas;
                }
                "failureDomain" if !value.is_empty() => spec.failure_domain.clone_from(value),
                "class" if !value.is_empty() => spec.class.clone_from(value),
                "blockSize" => {
                    let Ok(bytes @ (4096 | 512)) = value.parse::<u32>() else {
                        return Err(Status::invalid_argument(format!(
                            "parameters: invalid blockSize {value:?}; allowed values are 4096 and 512"
                        )));
                    };
                    spec.block_size = bytes;
                }
                "writeCache" => {
                    spec.write_through = match value.as_str() {
                        "write-back" => Some(false),
                        "write-through" => Some(true),
                        _ => return Err(invalid("write-back and write-through")),
                    }
                }
                "locality" => {
                    spec.set_locality(match value.as_str() {
                        "follow" | "strict" => Locality::Follow,
                        "off" => Locality::Off,
                        _ => return Err(invalid("follow, off and strict")),
                    });
                    settings.is_strictly_local = value == "strict";
                }
                "encrypted" => {
                    settings.encrypted = Some(value.parse().map_err(|_| invalid("true and false"))?)
                }
                "authentication" => {
                    spec.required_security.get_or_insert_default().authentication = is_required()?
                }
                "tls" => spec.required_security.get_or_insert_default().tls = is_required()?,
                "provisioning" => {
                    spec.thin = match value.as_str() {
                        "reserved" => Some(false),
                        "thin" => Some(true),
                        _ => return Err(invalid("reserved and thin")),
                    }
                }
                "snapshotProvisioning" => {
                    spec.thick_snapshots = match value.as_str() {
                        "thin" => false,
                        "thick" => true,
                        _ => return Err(invalid("thin and thick")),
                    }
                }
                LABELS => {
                    parse_labels(value).ok_or_else(|| invalid("lists such as tier=gold,team=shop"))?;
                }
                "iopsLimit" => spec.io_limits.get_or_insert_default().iops = count()?,
                "iopsBurst" => spec.io_limits.get_or_insert_default().burst_ios = count()?,
                "bandwidthLimit" => spec.io_limits.get_or_insert_default().bytes_per_second = size()?,
                "bandwidthBurst" => spec.io_limits.get_or_insert_default().burst_bytes = size()?,
                _ => {
                    let is_connection_parameter = settings.connection.apply(key, value)?;
                    if !is_connection_parameter {
                        return Err(Status::invalid_argument(format!(
                            "parameters: {key} is unknown or empty; allowed parameters are {}",
                            PARAMETERS.join(", ")
                        )));
                    }
                }
            }
        }
        Ok(settings)
    }

    /// Returns whether a volume has these parameters. Connection settings are not stored, so they are not compared.
    pub(crate) fn matches(&self, volume: &Volume) -> bool {
        let wanted = &self.spec;
        let actual = volume.spec();
        // The default depends on the size of the cluster when the volume was created.
        let is_default =
            wanted.failure_domain.is_empty() && ["node", "device"].contains(&&*actual.failure_domain);
        (is_default || wanted.failure_domain == actual.failure_domain)
            && wanted.write_through.is_none_or(|write_through| write_through == actual.write_through())
            && self.matches_locality(actual)
            && self.encrypted.is_none_or(|encrypted| encrypted == volume.encrypted)
            && wanted.required_security.unwrap_or_default() == actual.required_security.unwrap_or_default()
            // An operator may have made the snapshots thick since.
            && (actual.thick_snapshots || !wanted.thick_snapshots)
            && wanted.io_limits.unwrap_or_default() == actual.io_limits.unwrap_or_default()
            && wanted.replica_count == actual.replica_count
            && wanted.class == actual.class
            && wanted.block_size == actual.block_size
    }

    fn matches_locality(&self, actual: &VolumeSpec) -> bool {
        let is_pinned = !actual.pinned_node.is_empty();
        match self.spec.locality() {
            _ if self.is_strictly_local => is_pinned,
            Locality::Unspecified => true,
            Locality::Follow => !is_pinned && actual.locality() != Locality::Off,
            Locality::Off => !is_pinned && actual.locality() == Locality::Off,
        }
    }

    /// Like [`Self::matches`], but a clone inherits the placement parameters that are not set, and the required
    /// security of its source (CONTROL C70).
    pub(crate) fn matches_clone(&self, clone: &Volume) -> bool {
        let mut settings = self.clone();
        let wanted = &mut settings.spec;
        let actual = clone.spec();
        if wanted.failure_domain.is_empty() {
            wanted.failure_domain.clone_from(&actual.failure_domain);
        }
        if wanted.class.is_empty() {
            wanted.class.clone_from(&actual.class);
        }
        let inherited = actual.required_security.unwrap_or_default();
        let security = wanted.required_security.get_or_insert_default();
        security.authentication |= inherited.authentication;
        security.tls |= inherited.tls;
        settings.matches(clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(parameters: &[(&str, &str)]) -> Result<VolumeParameters, String> {
        let parameters = parameters.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        VolumeParameters::parse(&parameters.collect()).map_err(|status| status.message().to_owned())
    }

    #[test]
    fn volume_matches_only_if_all_parameters_match() {
        let spec = VolumeSpec {
            replica_count: 2,
            failure_domain: "node".to_owned(),
            class: "ssd".to_owned(),
            block_size: DEFAULT_BLOCK_SIZE,
            ..VolumeSpec::default()
        };
        let mut volume = Volume { spec: Some(spec), ..Volume::default() };
        let settings = parse(&[("class", "ssd")]).expect("parse parameters");
        assert!(settings.matches(&volume));
        for (domain, is_default) in [("device", true), ("zone", false)] {
            let mut other = volume.clone();
            other.spec_mut().failure_domain = domain.to_owned();
            assert_eq!(settings.matches(&other), is_default);
        }
        assert!(
            !parse(&[("class", "ssd"), ("blockSize", "512")]).expect("parse parameters").matches(&volume)
        );
        volume.spec_mut().class = "disks".to_owned();
        assert!(!settings.matches(&volume) && !VolumeParameters::default().matches(&volume));
        assert!(!settings.matches_clone(&volume) && VolumeParameters::default().matches_clone(&volume));
    }

    #[test]
    fn write_cache_mode_is_compared_only_if_it_is_set() {
        let write_back = parse(&[("writeCache", "write-back")]).expect("parse parameters");
        let write_through = parse(&[("writeCache", "write-through")]).expect("parse parameters");
        for is_write_through in [false, true] {
            let spec = VolumeSpec {
                replica_count: 2,
                block_size: DEFAULT_BLOCK_SIZE,
                write_through: Some(is_write_through),
                ..VolumeSpec::default()
            };
            let volume = Volume { spec: Some(spec), ..Volume::default() };
            assert!(VolumeParameters::default().matches(&volume));
            assert_eq!(write_through.matches(&volume), is_write_through);
            assert_eq!(write_back.matches(&volume), !is_write_through);
        }
    }

    #[test]
    fn mutable_parameters_override_only_what_they_name() {
        let class = parse(&[("replicas", "3"), ("iopsLimit", "100")]).expect("parse parameters");
        let modified = |key: &str, value: &str| {
            class.clone().modified(&[(key.to_owned(), value.to_owned())].into()).ok()
        };
        let mut one_replica = class.clone();
        one_replica.spec.replica_count = 1;
        assert_eq!(modified("replicas", "1"), Some(one_replica));
        assert_eq!(modified("iopsLimit", "0"), parse(&[("replicas", "3")]).ok());
        assert_eq!(modified("csi.storage.k8s.io/pv/name", "a"), Some(class.clone()));
        assert_eq!(modified("blockSize", "512"), None);
        assert_eq!(modified("replicas", "4"), None);
    }

    #[test]
    fn class_labels_its_volumes_but_cannot_rename_their_claim() {
        let class = [("labels", "tier=gold, pvc-name=other"), ("csi.storage.k8s.io/pvc/name", "db")];
        let to_owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
        assert_eq!(parse(&class), Ok(VolumeParameters::default()));
        let expected = [("tier", "gold"), (PVC_NAME_LABEL, "db")];
        assert_eq!(labels(&class.map(to_owned).into()), expected.map(to_owned).into());
        assert!(parse(&[("labels", "gold")]).is_err());
    }

    #[test]
    fn parameters_are_validated() {
        assert_eq!(parse(&[]), Ok(VolumeParameters::default()));
        assert_eq!(parse(&[("csi.storage.k8s.io/pvc/name", "db")]), Ok(VolumeParameters::default()));
        let mut zones = VolumeParameters::default();
        zones.spec.replica_count = 3;
        zones.spec.failure_domain = "zone".to_owned();
        assert_eq!(parse(&[("replicas", "3"), ("failureDomain", "zone")]), Ok(zones));
        let limits =
            [("iopsLimit", "1"), ("iopsBurst", "2"), ("bandwidthLimit", "3Mi"), ("bandwidthBurst", "4Gi")];
        let expected = IoLimits { iops: 1, burst_ios: 2, bytes_per_second: 3 << 20, burst_bytes: 4 << 30 };
        assert_eq!(parse(&limits).map(|parsed| parsed.spec.io_limits), Ok(Some(expected)));
        let connection = ConnectionParameters { io_queues: 8, read_ahead_kib: Some(4096) };
        let parsed = parse(&[(IO_QUEUES, "8"), (READ_AHEAD, "4096")]).expect("parse parameters");
        assert_eq!(parsed.connection, connection);
        assert_eq!(
            ConnectionParameters::from_context(&connection.context()).ok(),
            Some(connection),
            "the volume context must round-trip"
        );
        for (key, value) in [
            ("replicas", "4"),
            ("replicas", "two"),
            ("Replicas", "2"),
            ("failureDomain", ""),
            ("blockSize", "1024"),
            ("writeCache", "none"),
            ("locality", "on"),
            ("iopsLimit", "-1"),
            ("bandwidthLimit", "fast"),
            (IO_QUEUES, "0"),
        ] {
            assert!(parse(&[(key, value)]).is_err_and(|reason| reason.contains("allowed")), "{key}={value}");
        }
    }

    #[test]
    fn all_parameters_are_in_chart_schema_and_documentation() {
        let schema = include_str!("../../../../ops/helm/ashlar/values.schema.json");
        let (_, schema) = schema.split_once("\"parameters\": {").expect("find parameters in schema");
        let (schema, _) = schema.split_once("\n            }\n").expect("find end of parameters");
        for key in PARAMETERS {
            assert!(schema.contains(&format!("\"{key}\": {{")), "{key} is missing from the chart schema");
            let document = include_str!("../../../../docs/reference/csi.md");
            assert!(document.contains(&format!("| `{key}` |")), "{key} is not documented");
        }
    }

    #[test]
    fn claims_with_an_ordinal_are_in_a_spread_group() {
        let group = |name: &str, class_labels: &str| {
            let parameters = [
                ("labels", class_labels),
                ("csi.storage.k8s.io/pvc/name", name),
                ("csi.storage.k8s.io/pvc/namespace", "shop"),
            ];
            let parameters = parameters.map(|(key, value)| (key.to_owned(), value.to_owned()));
            labels(&parameters.into()).remove(SPREAD_GROUP_LABEL)
        };
        assert_eq!(group("data-db-12", "a=b").as_deref(), Some("shop/data-db"));
        assert_eq!(group("data-db", "a=b"), None);
        assert_eq!(group("data-db-12", "spread-group=mine").as_deref(), Some("mine"));
    }
}
