//! Validates the settings of a volume in a request, and applies the defaults.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;

use ashlar_control::apply::REPLICAS_MAX;
use ashlar_control::operator::{NewVolume, VolumeUpdate};
use ashlar_control::scheduler::FailureDomain;
use ashlar_control::state::{
    self, ANY_HOST, BlockSize, Mechanism, Provisioning, QualifiedName, WriteCache, is_project_name,
};
use ashlar_nvme::ids::Nqn;
use ashlar_proto::names::{LABEL_VALUE_BYTES_MAX, Name, check_label, check_topology};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{CreateVolumeRequest, IoLimits, Locality, RequiredSecurity, Volume};
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};
use tonic::Status;

use crate::scope::Scope;

/// Lowest bandwidth limit in bytes per second. The largest command then takes 4 s, well within a host's timeout.
const BANDWIDTH_LIMIT_MIN: u64 = 256 << 10;

/// Limits on a volume's labels, which every node stores.
const LABELS_MAX: usize = 16;

pub(crate) const LABEL_KEY_BYTES_MAX: usize = 63;

/// Replica count used when the request specifies none.
const DEFAULT_REPLICA_COUNT: u32 = 2;

/// Validates a create request and applies defaults. The name is `NAME` or `PROJECT/NAME`.
pub fn validate_create(scope: &Scope, request: CreateVolumeRequest) -> Result<NewVolume, Status> {
    let qualified = scope.qualify(&request.display_name)?;
    let QualifiedName { project, name } = QualifiedName::parse(&qualified);
    let name = parse_name(project, name)?;
    if request.replica_count > REPLICAS_MAX {
        return Err(invalid(format!(
            "invalid replica_count {}: expected 1 to {REPLICAS_MAX}",
            request.replica_count
        )));
    }
    Ok(NewVolume {
        name,
        labels: parse_labels(request.labels)?,
        is_protected: request.delete_protection,
        bytes: round_size(request.size_bytes),
        segment_bytes: SEGMENT_BYTES,
        shards: SHARDS_PER_SEGMENT,
        replica_count: if request.replica_count == 0 { DEFAULT_REPLICA_COUNT } else { request.replica_count },
        domain: parse_failure_domain(&request.failure_domain),
        class: parse_optional_name("class", &request.class)?,
        node: parse_optional_name("pinned_node", &request.pinned_node)?,
        block_size: parse_block_size(request.block_size)?,
        preferred_topology: parse_topology(request.preferred_topology)?,
        locality: parse_locality(request.locality)?,
        io_limits: parse_io_limits(request.io_limits)?,
        hosts: parse_hosts(&request.host_nqns, request.allow_any_host)?,
        required_security: parse_security(request.required_security.unwrap_or_default()),
        has_thick_snapshots: request.thick_snapshots,
        is_encrypted: request.encrypted,
        write_cache: request.write_through.map(write_cache),
        population: None,
    })
}

/// Returns the changes that give the fields in `mask` the values of `desired`.
pub fn validate_update(before: &Volume, desired: &Volume, mask: &[String]) -> Result<VolumeUpdate, Status> {
    let mut nqns = &before.host_nqns;
    let mut any = before.allow_any_host;
    let mut labels = before.labels.clone();
    let mut changes = VolumeUpdate::default();
    let limits = || parse_io_limits(desired.io_limits);
    let required = desired.required_security.unwrap_or_default();
    for path in mask {
        match path.as_str() {
            "display_name" | "project" => changes.name = Some(parse_new_name(before, desired, mask)?),
            "size_bytes" if round_size(desired.size_bytes) == before.size_bytes => {}
            "size_bytes" => changes.bytes = Some(round_size(desired.size_bytes)),
            "replica_count" => changes.replica_count = Some(desired.replica_count),
            "failure_domain" => {
                let missing = || invalid("failure_domain: must not be empty".to_owned());
                changes.domain = Some(parse_failure_domain(&desired.failure_domain).ok_or_else(missing)?);
            }
            "class" => changes.class = Some(parse_optional_name("class", &desired.class)?),
            "pinned_node" => changes.node = Some(parse_optional_name("pinned_node", &desired.pinned_node)?),
            "resync_limit" => changes.resync_limit = Some(NonZeroU64::new(desired.resync_limit)),
            "locality" => changes.locality = Some(parse_locality(desired.locality)?),
            "io_limits" => changes.io_limits = limits()?.into(),
            "io_limits.iops" => changes.io_limits.iops = Some(limits()?.iops),
            "io_limits.burst_ios" => changes.io_limits.burst_ios = Some(limits()?.burst_ios),
            "io_limits.bytes_per_second" => changes.io_limits.bytes_per_s = Some(limits()?.bytes_per_s),
            "io_limits.burst_bytes" => changes.io_limits.burst_bytes = Some(limits()?.burst_bytes),
            "required_security.authentication" => {
                changes.security.insert(Mechanism::Authentication, required.authentication);
            }
            "required_security.tls" => {
                changes.security.insert(Mechanism::Tls, required.tls);
            }
            "thick_snapshots" if desired.thick_snapshots => changes.provisioning = Some(Provisioning::Thick),
            "thick_snapshots" => changes.provisioning = Some(Provisioning::Thin),
            "write_through" => changes.write_cache = Some(write_cache(desired.write_through)),
            "delete_protection" => changes.is_protected = Some(desired.delete_protection),
            "host_nqns" => nqns = &desired.host_nqns,
            "allow_any_host" => any = desired.allow_any_host,
            "labels" => labels.clone_from(&desired.labels),
            other => {
                let Some(key) = other.strip_prefix("labels.") else {
                    return Err(invalid(format!("update_mask: {other} cannot be changed")));
                };
                match desired.labels.get(key) {
                    Some(value) => labels.insert(key.to_owned(), value.clone()),
                    None => labels.remove(key),
                };
            }
        }
    }
    if labels != before.labels {
        changes.labels = Some(parse_labels(labels)?);
    }
    if *nqns != before.host_nqns || any != before.allow_any_host {
        changes.hosts = Some(parse_hosts(nqns, any)?);
    }
    Ok(changes)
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

fn parse_locality(value: i32) -> Result<state::Locality, Status> {
    match Locality::try_from(value) {
        Ok(Locality::Unspecified | Locality::Follow) => Ok(state::Locality::Follow),
        Ok(Locality::Off) => Ok(state::Locality::Off),
        Err(_) => Err(invalid(format!("invalid locality {value}"))),
    }
}

/// Converts a volume's setting for the API.
pub fn describe_locality(locality: state::Locality) -> Locality {
    match locality {
        state::Locality::Follow => Locality::Follow,
        state::Locality::Off => Locality::Off,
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
fn round_size(bytes: u64) -> u64 {
    bytes.checked_next_multiple_of(ashlar_io::BLOCK_BYTES as u64).unwrap_or(bytes)
}

/// Parses the name of a pool class or a node. An empty string means any.
fn parse_optional_name(field: &str, text: &str) -> Result<Option<String>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    let name = Name::parse(text).map_err(|error| invalid(format!("{field}: {error}")))?;
    Ok(Some(name.to_string()))
}

fn parse_io_limits(limits: Option<IoLimits>) -> Result<state::IoLimits, Status> {
    let IoLimits { iops, burst_ios, bytes_per_second, burst_bytes } = limits.unwrap_or_default();
    if (1..BANDWIDTH_LIMIT_MIN).contains(&bytes_per_second) {
        return Err(invalid(format!(
            "invalid io_limits.bytes_per_second {bytes_per_second}: expected 0 or at least {BANDWIDTH_LIMIT_MIN}"
        )));
    }
    Ok(state::IoLimits { iops, burst_ios, bytes_per_s: bytes_per_second, burst_bytes })
}

fn parse_security(required: RequiredSecurity) -> BTreeSet<Mechanism> {
    let RequiredSecurity { authentication, tls } = required;
    let mut mechanisms = BTreeSet::new();
    if authentication {
        mechanisms.insert(Mechanism::Authentication);
    }
    if tls {
        mechanisms.insert(Mechanism::Tls);
    }
    mechanisms
}

fn parse_block_size(bytes: u32) -> Result<BlockSize, Status> {
    let size = if bytes == 0 { Some(BlockSize::default()) } else { BlockSize::from_bytes(bytes) };
    size.ok_or_else(|| invalid(format!("invalid block_size {bytes}: expected 4096 or 512")))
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
        check_label(key, LABEL_KEY_BYTES_MAX)
            .and_then(|()| check_label(value, LABEL_VALUE_BYTES_MAX))
            .map_err(|reason| invalid(format!("labels: {reason}")))?;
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
fn parse_failure_domain(text: &str) -> Option<FailureDomain> {
    match text {
        "" => None,
        "node" => Some(FailureDomain::Node),
        "device" => Some(FailureDomain::Device),
        key => Some(FailureDomain::Topology(key.to_owned())),
    }
}
