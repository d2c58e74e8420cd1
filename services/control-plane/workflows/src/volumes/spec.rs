//! Converts the settings of a volume between the API and the control plane, and validates the requests that have them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;

use ashlar_control::hosts::{ANY_HOST, Mechanism};
use ashlar_control::projects::{QualifiedName, is_project_name};
use ashlar_control::rebalance;
use ashlar_control::volumes::{
    self, BlockSize, FailureDomain, IoLimitsUpdate, NewVolume, REPLICAS_MAX, Source, SpecPatch, VolumePatch,
    WriteCache,
};
use ashlar_nvme::ids::Nqn;
use ashlar_proto::names::{LABEL_VALUE_BYTES_MAX, Name, check_label, check_topology};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{CreateVolumeRequest, IoLimits, Locality, RequiredSecurity, Volume, VolumeSpec};
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};
use tonic::Status;

use crate::scope::Scope;

/// Lowest bandwidth limit in bytes per second. The largest command then takes 4 s, well within a host's timeout.
const BANDWIDTH_LIMIT_MIN: u64 = 256 << 10;

/// Limits on a volume's labels, which every node stores.
const LABELS_MAX: usize = 16;

pub(crate) const LABEL_KEY_BYTES_MAX: usize = 63;

/// Converts settings for the API.
pub fn describe_spec(spec: volumes::VolumeSpec) -> VolumeSpec {
    VolumeSpec {
        replica_count: spec.replica_count,
        failure_domain: spec.domain.to_string(),
        class: spec.class.unwrap_or_default(),
        pinned_node: spec.node.unwrap_or_default(),
        preferred_topology: spec.preferred_topology.into_iter().collect(),
        locality: describe_locality(spec.locality).into(),
        block_size: spec.block_size.bytes(),
        write_through: Some(spec.write_cache == WriteCache::WriteThrough),
        thin: Some(spec.is_thin),
        thick_snapshots: spec.has_thick_snapshots,
        io_limits: describe_io_limits(spec.io_limits),
        resync_limit: spec.resync_limit.map_or(0, NonZeroU64::get),
        required_security: describe_security(&spec.required_security),
        delete_protection: spec.is_protected,
        labels: spec.labels.into_iter().collect(),
    }
}

/// Validates the settings in a request. Those with the zero value of their type are not given.
fn parse_spec(spec: VolumeSpec) -> Result<SpecPatch, Status> {
    Ok(SpecPatch {
        replica_count: parse_replica_count(spec.replica_count)?,
        domain: parse_failure_domain(&spec.failure_domain)?,
        class: parse_optional_name("class", &spec.class)?.map(Some),
        node: parse_optional_name("pinned_node", &spec.pinned_node)?.map(Some),
        preferred_topology: Some(parse_topology(spec.preferred_topology)?)
            .filter(|labels| !labels.is_empty()),
        locality: parse_locality(spec.locality)?,
        block_size: parse_block_size(spec.block_size)?,
        write_cache: spec.write_through.map(write_cache),
        is_thin: spec.thin,
        has_thick_snapshots: spec.thick_snapshots.then_some(true),
        io_limits: spec.io_limits.map(parse_io_limits).transpose()?.unwrap_or_default(),
        resync_limit: NonZeroU64::new(spec.resync_limit).map(Some),
        required_security: spec.required_security.map(parse_security).unwrap_or_default(),
        is_protected: spec.delete_protection.then_some(true),
        labels: Some(parse_labels(spec.labels)?).filter(|labels| !labels.is_empty()),
    })
}

/// Copies the setting at `path` from `given` to `patch`. An update mask selects zero values too, which clear a setting.
fn select_setting(path: &str, given: &SpecPatch, patch: &mut SpecPatch) -> Result<(), Status> {
    let given = given.clone();
    let limits = given.io_limits.applied_to(volumes::IoLimits::default());
    match path {
        "replica_count" => patch.replica_count = Some(given.replica_count.unwrap_or(0)),
        "failure_domain" if given.domain.is_none() => {
            return Err(invalid("failure_domain: must not be empty".to_owned()));
        }
        "failure_domain" => patch.domain = given.domain,
        "class" => patch.class = Some(given.class.flatten()),
        "pinned_node" => patch.node = Some(given.node.flatten()),
        "locality" => patch.locality = Some(given.locality.unwrap_or_default()),
        "write_through" => patch.write_cache = Some(given.write_cache.unwrap_or(WriteCache::WriteBack)),
        "thin" => patch.is_thin = Some(given.is_thin.unwrap_or(false)),
        "thick_snapshots" => patch.has_thick_snapshots = Some(given.has_thick_snapshots.unwrap_or(false)),
        "io_limits" => patch.io_limits = limits.into(),
        "io_limits.iops" => patch.io_limits.iops = Some(limits.iops),
        "io_limits.burst_ios" => patch.io_limits.burst_ios = Some(limits.burst_ios),
        "io_limits.bytes_per_second" => patch.io_limits.bytes_per_s = Some(limits.bytes_per_s),
        "io_limits.burst_bytes" => patch.io_limits.burst_bytes = Some(limits.burst_bytes),
        "resync_limit" => patch.resync_limit = Some(given.resync_limit.flatten()),
        "required_security.authentication" => select_mechanism(Mechanism::Authentication, &given, patch),
        "required_security.tls" => select_mechanism(Mechanism::Tls, &given, patch),
        "delete_protection" => patch.is_protected = Some(given.is_protected.unwrap_or(false)),
        _ => return Err(invalid(format!("update_mask: {path} cannot be changed"))),
    }
    Ok(())
}

fn select_mechanism(mechanism: Mechanism, given: &SpecPatch, patch: &mut SpecPatch) {
    let is_required = given.required_security.get(&mechanism) == Some(&true);
    patch.required_security.insert(mechanism, is_required);
}

/// Returns a path of an update mask without the prefix of the settings, which is optional.
pub fn mask_field(path: &str) -> &str {
    path.strip_prefix("spec.").unwrap_or(path)
}

/// Validates a request for an empty volume. The name is `NAME` or `PROJECT/NAME`.
pub fn validate_create(scope: &Scope, request: CreateVolumeRequest) -> Result<NewVolume, Status> {
    if request.allow_any_host {
        check_may_open(scope)?;
    }
    let qualified = scope.qualify(&request.display_name)?;
    let QualifiedName { project, name } = QualifiedName::parse(&qualified);
    Ok(NewVolume {
        name: parse_name(project, name)?,
        // Protobuf sends an omitted size as 0.
        bytes: (request.size_bytes > 0).then(|| round_size(request.size_bytes)),
        padding_bytes: total_padding(request.size_bytes, request.padding_bytes)?,
        spec: parse_spec(request.spec.unwrap_or_default())?,
        hosts: parse_hosts(&request.host_nqns, request.allow_any_host)?,
        source: Source::Empty,
        segment_bytes: SEGMENT_BYTES,
        shards: SHARDS_PER_SEGMENT,
        is_encrypted: request.encrypted,
    })
}

/// Returns the changes that give the fields in `mask` the values of `desired`.
pub fn validate_update(
    scope: &Scope,
    before: &Volume,
    desired: &Volume,
    mask: &[String],
) -> Result<VolumePatch, Status> {
    // Labels are validated once they are merged with those that stay.
    let given = parse_spec(VolumeSpec { labels: HashMap::new(), ..desired.spec().clone() })?;
    let mut labels = before.spec().labels.clone();
    let mut nqns = &before.host_nqns;
    let mut allows_any_host = before.allow_any_host;
    let mut patch = VolumePatch::default();
    for path in mask {
        let field = mask_field(path);
        match path.as_str() {
            "display_name" | "project" => patch.name = Some(parse_new_name(before, desired, mask)?),
            "size_bytes" => {
                let bytes = round_size(desired.size_bytes);
                let padding_bytes = total_padding(desired.size_bytes, desired.padding_bytes)?;
                patch.bytes = (bytes != before.size_bytes).then_some(bytes);
                patch.padding_bytes = Some(padding_bytes);
            }
            "host_nqns" => nqns = &desired.host_nqns,
            "allow_any_host" => allows_any_host = desired.allow_any_host,
            _ if field == "labels" => labels.clone_from(&desired.spec().labels),
            _ => match field.strip_prefix("labels.") {
                Some(key) => select_label(key, &desired.spec().labels, &mut labels),
                None => select_setting(field, &given, &mut patch.spec)?,
            },
        }
    }
    if labels != before.spec().labels {
        patch.spec.labels = Some(parse_labels(labels)?);
    }
    if allows_any_host && !before.allow_any_host {
        check_may_open(scope)?;
    }
    if *nqns != before.host_nqns || allows_any_host != before.allow_any_host {
        patch.hosts = Some(parse_hosts(nqns, allows_any_host)?);
    }
    Ok(patch)
}

/// A volume that allows any host is in the discovery logs of all projects' hosts, which may connect to it by themselves
/// (CONTROL C65).
fn check_may_open(scope: &Scope) -> Result<(), Status> {
    scope.check_unlimited("allow any host instead of listing hosts by NQN")
}

/// Sets one label as `desired` has it, or removes it.
fn select_label(key: &str, desired: &HashMap<String, String>, labels: &mut HashMap<String, String>) {
    match desired.get(key) {
        Some(value) => labels.insert(key.to_owned(), value.clone()),
        None => labels.remove(key),
    };
}

/// Returns the stored name after a rename, a move to another project, or both.
fn parse_new_name(before: &Volume, desired: &Volume, mask: &[String]) -> Result<String, Status> {
    let source_of = |field: &str| if mask.iter().any(|path| path == field) { desired } else { before };
    let project = &source_of("project").project;
    if !is_project_name(project) {
        return Err(invalid(format!("project: {project:?} is not a valid project name")));
    }
    parse_name(project, &source_of("display_name").display_name)
}

fn parse_replica_count(count: u32) -> Result<Option<u32>, Status> {
    if count > REPLICAS_MAX {
        return Err(invalid(format!("invalid replica_count {count}: expected 1 to {REPLICAS_MAX}")));
    }
    Ok((count > 0).then_some(count))
}

fn parse_locality(value: i32) -> Result<Option<rebalance::Locality>, Status> {
    match Locality::try_from(value) {
        Ok(Locality::Unspecified) => Ok(None),
        Ok(Locality::Follow) => Ok(Some(rebalance::Locality::Follow)),
        Ok(Locality::Off) => Ok(Some(rebalance::Locality::Off)),
        Err(_) => Err(invalid(format!("invalid locality {value}"))),
    }
}

fn describe_locality(locality: rebalance::Locality) -> Locality {
    match locality {
        rebalance::Locality::Follow => Locality::Follow,
        rebalance::Locality::Off => Locality::Off,
    }
}

fn write_cache(is_write_through: bool) -> WriteCache {
    if is_write_through { WriteCache::WriteThrough } else { WriteCache::WriteBack }
}

/// Validates the name of a volume, and returns the form in which it is stored.
pub(crate) fn parse_name(project: &str, text: &str) -> Result<String, Status> {
    Name::parse(text).map_err(|error| invalid(format!("display_name: {error}")))?;
    Ok(QualifiedName::new(project, text).to_string())
}

/// Rounds a volume size up to whole blocks. A size that would overflow is rejected later, as too large.
pub(crate) fn round_size(bytes: u64) -> u64 {
    bytes.checked_next_multiple_of(ashlar_io::BLOCK_BYTES as u64).unwrap_or(bytes)
}

/// Adds the padding of [`round_size`] to that which the client has included in `size_bytes`.
fn total_padding(size_bytes: u64, padding_bytes: u64) -> Result<u64, Status> {
    if padding_bytes > 0 && padding_bytes >= size_bytes {
        return Err(invalid(format!("invalid padding_bytes {padding_bytes}: expected less than size_bytes")));
    }
    Ok(round_size(size_bytes) - size_bytes + padding_bytes)
}

/// Parses the name of a pool class or a node. An empty string means any.
fn parse_optional_name(field: &str, text: &str) -> Result<Option<String>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    let name = Name::parse(text).map_err(|error| invalid(format!("{field}: {error}")))?;
    Ok(Some(name.to_string()))
}

fn parse_io_limits(limits: IoLimits) -> Result<IoLimitsUpdate, Status> {
    let IoLimits { iops, burst_ios, bytes_per_second, burst_bytes } = limits;
    if (1..BANDWIDTH_LIMIT_MIN).contains(&bytes_per_second) {
        return Err(invalid(format!(
            "invalid io_limits.bytes_per_second {bytes_per_second}: expected 0 or at least {BANDWIDTH_LIMIT_MIN}"
        )));
    }
    Ok(volumes::IoLimits { iops, burst_ios, bytes_per_s: bytes_per_second, burst_bytes }.into())
}

fn parse_security(RequiredSecurity { authentication, tls }: RequiredSecurity) -> BTreeMap<Mechanism, bool> {
    BTreeMap::from([(Mechanism::Authentication, authentication), (Mechanism::Tls, tls)])
}

fn describe_io_limits(limits: volumes::IoLimits) -> Option<IoLimits> {
    let volumes::IoLimits { iops, burst_ios, bytes_per_s, burst_bytes } = limits;
    (!limits.is_default()).then_some(IoLimits { iops, burst_ios, bytes_per_second: bytes_per_s, burst_bytes })
}

fn describe_security(required: &BTreeSet<Mechanism>) -> Option<RequiredSecurity> {
    (!required.is_empty()).then(|| RequiredSecurity {
        authentication: required.contains(&Mechanism::Authentication),
        tls: required.contains(&Mechanism::Tls),
    })
}

pub(crate) fn parse_block_size(bytes: u32) -> Result<Option<BlockSize>, Status> {
    match BlockSize::from_bytes(bytes) {
        None if bytes != 0 => Err(invalid(format!("invalid block_size {bytes}: expected 4096 or 512"))),
        size => Ok(size),
    }
}

/// Validates preferred topology labels by the same rules as `cluster.topology`.
fn parse_topology(labels: HashMap<String, String>) -> Result<BTreeMap<String, String>, Status> {
    for (key, value) in &labels {
        check_topology(labels.len(), [key, value])
            .map_err(|reason| invalid(format!("preferred_topology: {reason}")))?;
    }
    Ok(labels.into_iter().collect())
}

pub(crate) fn parse_labels(labels: HashMap<String, String>) -> Result<BTreeMap<String, String>, Status> {
    if labels.len() > LABELS_MAX {
        return Err(invalid(format!("labels: {} labels exceed the limit of {LABELS_MAX}", labels.len())));
    }
    for (key, value) in &labels {
        check_label(key, LABEL_KEY_BYTES_MAX).map_err(|reason| invalid(format!("labels: key: {reason}")))?;
        check_label(value, LABEL_VALUE_BYTES_MAX)
            .map_err(|reason| invalid(format!("labels: value of {key}: {reason}")))?;
    }
    Ok(labels.into_iter().collect())
}

fn invalid(text: String) -> Status {
    Reason::InvalidField.status(text)
}

/// Validates host NQNs and builds the volume's allow list.
fn parse_hosts(nqns: &[String], any: bool) -> Result<BTreeSet<String>, Status> {
    for nqn in nqns {
        Nqn::parse(nqn).map_err(|error| invalid(format!("host_nqns: {nqn:?}: {error}")))?;
    }
    let mut hosts = BTreeSet::from_iter(nqns.iter().cloned());
    if any {
        hosts.insert(ANY_HOST.to_owned());
    }
    Ok(hosts)
}

/// Parses a failure domain. An empty one selects the default.
fn parse_failure_domain(text: &str) -> Result<Option<FailureDomain>, Status> {
    match text {
        "" => Ok(None),
        "node" => Ok(Some(FailureDomain::Node)),
        "device" => Ok(Some(FailureDomain::Device)),
        key if key.contains(char::is_control) => {
            Err(invalid(format!("failure_domain: {key:?} has control characters")))
        }
        key => Ok(Some(FailureDomain::Topology(key.to_owned()))),
    }
}
