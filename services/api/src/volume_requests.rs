//! Handles `VolumeService` requests through the control plane.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::num::NonZeroU64;
use std::time::Duration;

use ashlar_control::apply::REPLICAS_MAX;
use ashlar_control::health::{Condition, adoption_condition};
use ashlar_control::ids::{PoolId, VolumeId};
use ashlar_control::operator::{NewVolume, Request, VolumeUpdate};
use ashlar_control::scheduler::{FailureDomain, pending_segments};
use ashlar_control::state::{self, ANY_HOST, Access, BlockSize, Mechanism, State, subsystem};
use ashlar_nvme::ids::Nqn;
use ashlar_proto::names::{LABEL_VALUE_BYTES_MAX, Name, check_label, check_topology};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{CreateVolumeRequest, IoLimits, Replica, RequiredSecurity, Volume, VolumeHealth};
use ashlar_replication::layout::{SEGMENT_BYTES, SHARDS_PER_SEGMENT};
use tonic::Status;

use crate::context::Api;
use crate::{integrity, snapshot_catalog};

/// Lowest bandwidth limit in bytes per second. The largest command then takes 4 s, well within a host's timeout.
const BANDWIDTH_LIMIT_MIN: u64 = 256 << 10;

/// How long a read with `allow_stale` waits for a quorum before using local state.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

/// Limits on a volume's labels, which every node stores.
const LABELS_MAX: usize = 16;
const LABEL_KEY_BYTES_MAX: usize = 63;

/// Replica count used when the request specifies none.
const DEFAULT_REPLICA_COUNT: u32 = 2;

/// Returns the result of `read`. If that finds no quorum in time, calls `stale` with the error instead.
pub(crate) async fn read_or_stale<T, F: Future<Output = Result<T, Status>>>(
    read: impl Future<Output = Result<T, Status>>,
    stale: impl FnOnce(Status) -> F,
) -> Result<T, Status> {
    let timed_out = |_| Err(Reason::NoLeader.status("timed out waiting for control plane quorum"));
    match tokio::time::timeout(QUORUM_TIMEOUT, read).await.unwrap_or_else(timed_out) {
        Err(error) if Reason::from_status(&error) == Some(Reason::NoLeader) => stale(error).await,
        result => result,
    }
}

impl Api {
    /// Lists the selected records from local, possibly stale state. Fails outside a cluster, where they are unknown.
    pub(crate) async fn select_volumes(
        &self,
        is_selected: fn(&state::Volume) -> bool,
    ) -> Result<Vec<Volume>, Status> {
        let state = self.plane.read_local(State::clone).await?;
        let selected = state.known_records().filter(|(_, volume)| is_selected(volume));
        Ok(selected.map(|(id, volume)| to_proto(&state, id, volume)).collect())
    }

    /// Like [`resolve_in`], but also accepts the display name of a hidden record, so that operators can maintain it.
    pub(crate) async fn resolve(&self, name_or_id: &str) -> Result<VolumeId, Status> {
        if self.plane.is_unjoined() {
            return Err(volume_not_found(name_or_id));
        }
        let state = self.plane.read(State::clone).await?;
        resolve_in(&state, name_or_id).or_else(|error| state.find_hidden(name_or_id).ok_or(error))
    }

    /// Resolves a volume name or ID, failing if the volume is pending control plane recovery.
    pub(crate) async fn resolve_mutable(&self, name_or_id: &str) -> Result<VolumeId, Status> {
        let id = self.resolve(name_or_id).await?;
        self.plane.read_local(move |state| check_adopted(state, id).map(|_| id)).await?
    }

    pub(crate) async fn get(&self, id: VolumeId) -> Result<Volume, Status> {
        let volume = self.plane.read(move |state| find(state, id)).await?;
        Ok(self.with_live_status(volume.ok_or_else(|| volume_not_found(&id.to_string()))?).await)
    }

    /// Returns `volume` with the status reported by its primary.
    async fn with_live_status(&self, mut volume: Volume) -> Volume {
        self.add_live_status(std::slice::from_mut(&mut volume)).await;
        volume
    }

    /// Returns a volume. With `allow_stale`, falls back to local state when there is no quorum, so that hosts
    /// can still locate the volume. Local state is never used to report that a volume does not exist.
    pub(crate) async fn get_by_name(&self, name_or_id: &str, allow_stale: bool) -> Result<Volume, Status> {
        let request = async { self.get(self.resolve(name_or_id).await?).await };
        if !allow_stale {
            return request.await;
        }
        let stale = |error: Status| async move {
            let key = name_or_id.to_owned();
            let cached = self.plane.read_local(move |state| find(state, state.find_volume(&key)?)).await?;
            Ok(self.with_live_status(cached.ok_or(error)?).await)
        };
        read_or_stale(request, stale).await
    }

    pub(crate) async fn update(
        &self,
        name_or_id: &str,
        desired: &Volume,
        mask: &[String],
    ) -> Result<Volume, Status> {
        let id = self.resolve_mutable(name_or_id).await?;
        let before = self.get(id).await?;
        let (mut nqns, mut any, mut changes) =
            (&before.host_nqns, before.allow_any_host, VolumeUpdate::default());
        let limits = || parse_io_limits(desired.io_limits);
        let required = desired.required_security.unwrap_or_default();
        for path in mask {
            match path.as_str() {
                "size_bytes" if round_size(desired.size_bytes) == before.size_bytes => {}
                "size_bytes" => changes.bytes = Some(round_size(desired.size_bytes)),
                "replica_count" => changes.replica_count = Some(desired.replica_count),
                "failure_domain" => {
                    let missing = || invalid("failure_domain: must not be empty".to_owned());
                    changes.domain = Some(parse_failure_domain(&desired.failure_domain).ok_or_else(missing)?);
                }
                "class" => changes.class = Some(parse_class(&desired.class)?),
                "resync_limit" => changes.resync_limit = Some(NonZeroU64::new(desired.resync_limit)),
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
                "host_nqns" => nqns = &desired.host_nqns,
                "allow_any_host" => any = desired.allow_any_host,
                other => return Err(invalid(format!("update_mask: {other} cannot be changed"))),
            }
        }
        if (nqns, any) != (&before.host_nqns, before.allow_any_host) {
            changes.hosts = Some(parse_hosts(nqns, any)?);
        }
        self.plane.execute(Request::UpdateVolume { volume: id, update: changes }).await?;
        if mask.iter().any(|path| ["host_nqns", "allow_any_host"].contains(&path.as_str())) && !any {
            self.wait_for_all_revocations(id, before.allow_any_host).await?;
        }
        self.get(id).await
    }
}

/// Returns the current record of the volume with this name or UID.
pub(crate) fn resolve_in(state: &State, name_or_id: &str) -> Result<VolumeId, Status> {
    if let Some(id) = state.find_volume(name_or_id) {
        return Ok(id);
    }
    check_all_reported(state, &format!("volume {name_or_id}"))?;
    Err(volume_not_found(name_or_id))
}

/// Fails while control plane recovery could still find `object`. Callers treat "not found" as proof that it is deleted,
/// and that no host can write to it.
pub(crate) fn check_all_reported(state: &State, object: &str) -> Result<(), Status> {
    let pending_nodes = state.unreported_nodes();
    if pending_nodes.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(pending_nodes).join(", ");
    Err(Reason::NotReady.status(format!(
        "cannot look up {object} yet: control plane recovery is waiting for nodes {names}. \
         Run `ashlar node mark-lost` for any that are permanently lost"
    )))
}

/// Returns a record, unless it is pending control plane recovery.
pub(crate) fn check_adopted(state: &State, id: VolumeId) -> Result<&state::Volume, Status> {
    if let Some(Condition { cause, remedy, .. }) = adoption_condition(state, id) {
        let name = state.volume_name(id);
        return Err(
            Reason::NotReady.status(format!("volume {name} cannot be changed yet: {cause}; {remedy}"))
        );
    }
    state.volumes.get(&id).ok_or_else(|| volume_not_found(&id.to_string()))
}

pub(crate) fn volume_not_found(name_or_id: &str) -> Status {
    Reason::NoSuchResource.status(format!("volume {name_or_id} not found"))
}

/// Validates a create request and applies defaults.
pub(crate) fn validate_create(request: CreateVolumeRequest) -> Result<NewVolume, Status> {
    let name =
        Name::parse(&request.display_name).map_err(|error| invalid(format!("display_name: {error}")))?;
    if request.replica_count > REPLICAS_MAX {
        return Err(invalid(format!(
            "invalid replica_count {}: expected 1 to {REPLICAS_MAX}",
            request.replica_count
        )));
    }
    Ok(NewVolume {
        name: name.to_string(),
        labels: parse_labels(request.labels)?,
        bytes: round_size(request.size_bytes),
        segment_bytes: SEGMENT_BYTES,
        shards: SHARDS_PER_SEGMENT,
        replica_count: if request.replica_count == 0 { DEFAULT_REPLICA_COUNT } else { request.replica_count },
        domain: parse_failure_domain(&request.failure_domain),
        class: parse_class(&request.class)?,
        block_size: parse_block_size(request.block_size)?,
        preferred_topology: parse_topology(request.preferred_topology)?,
        io_limits: parse_io_limits(request.io_limits)?,
        hosts: parse_hosts(&request.host_nqns, request.allow_any_host)?,
        required_security: parse_security(request.required_security.unwrap_or_default()),
    })
}

/// Rounds a volume size up to whole blocks. A size that would overflow is rejected later, as too large.
fn round_size(bytes: u64) -> u64 {
    bytes.checked_next_multiple_of(ashlar_io::BLOCK_BYTES as u64).unwrap_or(bytes)
}

/// Parses a pool class. An empty string means any class.
fn parse_class(text: &str) -> Result<Option<String>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    let name = Name::parse(text).map_err(|error| invalid(format!("class: {error}")))?;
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

fn describe_io_limits(limits: state::IoLimits) -> Option<IoLimits> {
    let state::IoLimits { iops, burst_ios, bytes_per_s, burst_bytes } = limits;
    (!limits.is_default()).then_some(IoLimits { iops, burst_ios, bytes_per_second: bytes_per_s, burst_bytes })
}

fn parse_security(required: RequiredSecurity) -> BTreeSet<Mechanism> {
    let RequiredSecurity { authentication, tls } = required;
    [authentication.then_some(Mechanism::Authentication), tls.then_some(Mechanism::Tls)]
        .into_iter()
        .flatten()
        .collect()
}

fn describe_security(required: &BTreeSet<Mechanism>) -> Option<RequiredSecurity> {
    (!required.is_empty()).then(|| RequiredSecurity {
        authentication: required.contains(&Mechanism::Authentication),
        tls: required.contains(&Mechanism::Tls),
    })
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

fn parse_labels(labels: HashMap<String, String>) -> Result<BTreeMap<String, String>, Status> {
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
    Ok(nqns.iter().cloned().chain(any.then(|| ANY_HOST.to_owned())).collect())
}

pub(crate) fn find(state: &State, id: VolumeId) -> Option<Volume> {
    state.known_record(id).map(|volume| to_proto(state, id, volume))
}

/// Returns the resource name that resolves to the record `id`.
pub(crate) fn resource_name(id: VolumeId, volume: &state::Volume) -> String {
    let key = if volume.is_hidden() { volume.display_name(id) } else { volume.identity(id).to_string() };
    format!("volumes/{key}")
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

/// Converts a control plane volume to its API form. Health is unknown until live status is added.
fn to_proto(state: &State, id: VolumeId, volume: &state::Volume) -> Volume {
    let mut replicas = BTreeMap::<PoolId, Replica>::new();
    for replica in volume.segments.iter().flat_map(|segment| segment.replicas.values()) {
        let summary = replicas.entry(replica.pool).or_default();
        match replica.in_sync {
            Some(_) => summary.segments_in_sync += 1,
            None => summary.segments_offline += 1,
        }
    }
    for (id, replica) in &mut replicas {
        replica.pool = state.pool_name(*id);
    }
    let primary = volume.primary.and_then(|primary| state.nodes.get(&primary.node));
    let exporters = state.advertised_nodes(id, volume).into_iter().filter_map(|node| state.nodes.get(&node));
    let addresses: BTreeSet<String> =
        exporters.filter(|_| !volume.is_hidden()).flat_map(|node| node.addresses.clone()).collect();
    Volume {
        name: resource_name(id, volume),
        uid: volume.identity(id).to_string(),
        display_name: volume.display_name(id),
        size_bytes: volume.bytes,
        health: VolumeHealth::Unknown.into(),
        primary_epoch: volume.primary_epoch,
        replicas: replicas.into_values().collect(),
        subsystem_nqn: if volume.is_hidden() { String::new() } else { subsystem(volume.identity(id)) },
        primary_node: primary.map(|node| node.name.clone()).unwrap_or_default(),
        addresses: addresses.into_iter().collect(),
        host_nqns: volume.hosts.iter().filter(|host| *host != ANY_HOST).cloned().collect(),
        labels: volume.labels.clone().into_iter().collect(),
        read_only_host_nqns: volume.read_only_hosts.iter().cloned().collect(),
        revoking_host_nqns: volume.revoking_hosts.iter().cloned().collect(),
        keyed_host_nqns: volume.keyed_hosts.keys().cloned().collect(),
        required_security: describe_security(&volume.required_security),
        allow_any_host: volume.hosts.contains(ANY_HOST),
        replica_count: volume.replica_count,
        class: volume.class.clone().unwrap_or_default(),
        reservation: crate::reservations::to_proto(&volume.reservations.state),
        block_size: volume.block_size.bytes(),
        preferred_topology: volume.preferred_topology.clone().into_iter().collect(),
        resync_limit: volume.resync_limit.map_or(0, NonZeroU64::get),
        io_limits: describe_io_limits(volume.io_limits),
        failure_domain: volume.domain.to_string(),
        pending_segments: pending_segments(state, volume),
        filesystem: volume.format.as_ref().map(|format| format.filesystem.clone()).unwrap_or_default(),
        formatting: volume.format.as_ref().is_some_and(|format| !format.is_done),
        read_only: volume.history.access == Access::ReadOnly,
        origin: snapshot_catalog::origin(state, volume),
        snapshot_schedules: snapshot_catalog::schedules(volume),
        lost_ranges: integrity::lost_ranges(state, id, volume),
        accepting_lost_blocks: volume.integrity.acceptance.is_some(),
        requested_scrub: volume.integrity.scrub.map(integrity::requested_scrub),
        ..Volume::default()
    }
}
