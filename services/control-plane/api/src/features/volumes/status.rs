//! Fetches the live status of volumes from their primaries.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_agent::VolumeSelection;
use ashlar_control::health::Observation;
use ashlar_control::ids::{NodeId, PoolId, VolumeId};
use ashlar_control::policies::{PolicyGap, PolicyUse};
use ashlar_control::rebalance::Localities;
use ashlar_control::state::State;
use ashlar_control::volumes::{Primary, in_sync_replica_count};
use ashlar_proto::control::v1::DescribeRequest;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{self, Volume, VolumeHealth};
use futures_util::future::join_all;
use tonic::Status;
use uuid::Uuid;

use super::report::with_hosts;
use super::requests::{find, hide_sources, hide_unlisted_hosts, resource_name};
use crate::context::Api;
use crate::context::node_timeouts::NodeTimeouts;
use crate::convert::to_status;
use crate::features::health::set_conditions;
use crate::features::rebalance::locality;

/// Timeout for querying a primary. After it, the health of the primary's volumes is unknown, unless its node is down.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(1);

fn id_of(uid: &str) -> VolumeId {
    VolumeId(Uuid::parse_str(uid).unwrap_or_default())
}

/// Returns whether `state` has the volume under the same resource name.
fn is_in(state: &State, volume: &Volume) -> bool {
    let id = id_of(&volume.uid);
    state.known_volume(id).is_some_and(|known| resource_name(id, known) == volume.name)
}

/// Merges the primary's details into a volume whose health is set.
fn merge(volume: &mut Volume, reported: Volume) {
    volume.blocks = reported.blocks;
    volume.scrub = reported.scrub;
    volume.connected_host_nqns = reported.connected_host_nqns;
    // The primary's copy of the state may lag, and must not contradict the health.
    if volume.health() != VolumeHealth::Healthy
        || volume.replicas.iter().any(|replica| replica.segments_offline > 0)
    {
        volume.replicas = reported.replicas;
    }
}

/// Gives the replicas that are in sync a reason if, and only if, they are in one of the `unavailable` pools.
fn explain_in_sync_replicas(state: &State, volume: &mut Volume, unavailable: &BTreeMap<PoolId, &str>) {
    for replica in &mut volume.replicas {
        if replica.segments_offline + replica.segments_resyncing == 0 {
            let found = unavailable.iter().find(|(pool, _)| state.pool_name(**pool) == replica.pool);
            replica.reason = found.map(|(_, cause)| (*cause).to_owned()).unwrap_or_default();
        }
    }
}

/// Adds health, replica status and connected hosts to volumes, and removes what the caller may not see.
pub(crate) async fn add_live_status(api: &Api, volumes: &mut [Volume]) {
    let observation = api.plane.observe().await.ok();
    if let Some(Observation { state, .. }) = &observation {
        // All fields must describe the same revision.
        for volume in volumes.iter_mut().filter(|volume| is_in(state, volume)) {
            *volume = find(state, id_of(&volume.uid)).expect("the state has the volume");
        }
    }
    add_observed_status(api, observation, volumes).await;
}

/// Like [`add_live_status`], for volumes that were taken from the state of `observation`, if there is one.
pub(crate) async fn add_observed_status(api: &Api, observation: Option<Observation>, volumes: &mut [Volume]) {
    if let Some(observation) = observation {
        observe_volumes(api, observation, volumes).await;
    }
    for volume in volumes {
        hide_sources(&api.scope, volume);
        hide_unlisted_hosts(&api.scope, volume);
    }
}

async fn observe_volumes(api: &Api, mut observation: Observation, volumes: &mut [Volume]) {
    let state = &observation.state.clone();
    let mut by_primary = BTreeMap::<Primary, Vec<_>>::new();
    for id in volumes.iter().map(|volume| id_of(&volume.uid)) {
        if let Some(primary) = state.volumes.get(&id).and_then(|volume| volume.primary) {
            by_primary.entry(primary).or_default().push(id.to_string());
        }
    }
    let timeouts = NodeTimeouts { live_nodes: observation.live_nodes.clone(), timeout: PRIMARY_TIMEOUT };
    let queries = by_primary
        .iter()
        .map(|(primary, uids)| query_primary(api, state, *primary, uids.clone(), timeouts.of(primary.node)));
    let responses = join_all(Vec::from_iter(queries)).await;
    let mut details = BTreeMap::new();
    // The responses are newer than the observation.
    for ((primary, uids), response) in by_primary.iter().zip(responses) {
        match response {
            Ok(reported) => details.extend(reported.into_iter().map(|volume| (volume.uid.clone(), volume))),
            Err(error) => error.record(&mut observation, primary.node),
        }
        for uid in uids.iter().filter(|uid| !details.contains_key(*uid)) {
            observation.reports.forget_volume(primary.node, id_of(uid));
        }
    }
    let conditions = observation.volume_checker();
    let localities = Localities::new(observation.view());
    let policies = PolicyUse::of(state);
    for volume in volumes.iter_mut().filter(|volume| is_in(state, volume)) {
        let id = id_of(&volume.uid);
        let conditions = conditions(id);
        set_conditions(state, volume, &conditions);
        // Without a leader, no node can record that a host has come or gone.
        if observation.has_leader() {
            volume.locality_status = locality::describe(state, &localities, id);
        }
        if let Some(reported) = details.remove(&volume.uid) {
            merge(volume, reported);
        }
        let unavailable = observation.unavailable_pools(&conditions);
        explain_in_sync_replicas(state, volume, &unavailable);
        if let Some(record) = state.volumes.get(&id) {
            volume.set_policy_gap(match policies.gap_of(record) {
                None => v1::PolicyGap::Unspecified,
                Some(PolicyGap::Everything) => v1::PolicyGap::NoPolicy,
                Some(PolicyGap::Backups) => v1::PolicyGap::NoBackups,
            });
            volume.in_sync_replica_count =
                in_sync_replica_count(observation.view(), record, |pool| unavailable.contains_key(&pool));
        }
        for host in observation.stranded_host_nqns(id) {
            if !volume.connected_host_nqns.contains(&host) {
                volume.connected_host_nqns.push(host);
            }
        }
    }
}

/// Fails if a host is or may be connected to a volume's primary. A host can still connect right after the check.
pub(super) async fn check_no_connected_hosts(api: &Api, id: VolumeId) -> Result<(), Status> {
    let state = api.plane.read_local(State::clone).await?;
    let Some(volume) = state.volumes.get(&id) else { return Ok(()) };
    let Some(primary) = volume.primary else { return Ok(()) };
    if volume.grants.is_empty() || state.is_down(primary.node) {
        return Ok(());
    }
    // The message omits the NQNs, which are enough to gain access.
    let cause = match query_primary(api, &state, primary, vec![id.to_string()], PRIMARY_TIMEOUT).await {
        Ok(report) if report.iter().all(|volume| volume.connected_host_nqns.is_empty()) => {
            return Ok(());
        }
        Ok(_) => format!(
            "hosts are connected; run `ashlar volume detach {}` or `nvme disconnect` on those that \
             `ashlar host list` shows",
            state.volume_name(id)
        ),
        Err(_) => "the primary did not respond, so hosts may be connected; try again".to_owned(),
    };
    Err(Reason::VolumeInUse.status(format!("{cause}, or pass `--force`")))
}

/// Why a primary has not described its volumes.
#[derive(Debug, Clone, Copy)]
enum QueryError {
    /// The node refused the connection or the call.
    Failed,
    /// The node may be down, or only busy.
    TimedOut,
}

impl QueryError {
    /// Adds what the error shows about `node` to an observation from before the query.
    fn record(self, observation: &mut Observation, node: NodeId) {
        match self {
            // The leader's failure detector tells which, and has not declared the node down.
            Self::TimedOut if observation.has_leader() => observation.reports.forget_node(node),
            Self::TimedOut | Self::Failed => {
                observation.live_nodes.remove(&node);
            }
        }
    }
}

/// Returns a primary's report on `volumes`.
async fn query_primary(
    api: &Api,
    state: &State,
    primary: Primary,
    volumes: Vec<String>,
    timeout: Duration,
) -> Result<Vec<Volume>, QueryError> {
    if primary == api.agent.local() {
        return report_volumes(api, volumes).await.map_err(|_| QueryError::Failed);
    }
    let channel = state.address(primary.node).and_then(|address| api.plane.channel(&address));
    let mut client = ReplicaServiceClient::new(channel.ok_or(QueryError::Failed)?);
    let call = client.describe(api.plane.peer_request(DescribeRequest { volumes }));
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(response.into_inner().volumes),
        Ok(Err(_)) => Err(QueryError::Failed),
        Err(_) => Err(QueryError::TimedOut),
    }
}

/// Reports on those of the volumes `ids` that this node is the primary of.
pub(crate) async fn report_volumes(api: &Api, ids: Vec<String>) -> Result<Vec<Volume>, Status> {
    let ids = ids.iter().filter_map(|id| id.parse().map(VolumeId).ok()).collect();
    let volumes = api.agent.volume_statuses(VolumeSelection::Only(ids)).await;
    let volumes = volumes.map_err(|error| to_status(&error))?;
    Ok(with_hosts(volumes, &*api.target).await)
}
