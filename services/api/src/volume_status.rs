//! Fetches the live status of volumes from their primaries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_control::state::{self, Primary, State};
use ashlar_proto::control::v1::DescribeRequest;
use ashlar_proto::control::v1::replica_service_client::ReplicaServiceClient;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{Volume, VolumeHealth};
use futures_util::future::join_all;
use tonic::Status;
use uuid::Uuid;

use crate::context::Api;
use crate::convert::to_status;
use crate::volume_report::with_usage;

/// Timeout for querying a primary. After it, the primary's volumes are reported as unavailable.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(1);

/// If all in-sync replicas of some segment are on nodes that are down, returns the name of one such node.
fn blocking_node(state: &State, volume: &state::Volume) -> Option<String> {
    volume.segments.iter().find_map(|segment| {
        let nodes = segment.replicas.values().filter(|replica| replica.in_sync.is_some());
        let mut nodes = nodes.filter_map(|replica| state.node_of(replica.pool)).peekable();
        let first = *nodes.peek()?;
        nodes.all(|node| state.is_down(node)).then(|| state.node_name(first))
    })
}

/// Merges the primary's report into a volume.
fn merge(state: &State, record: &state::Volume, volume: &mut Volume, reported: Volume) {
    let blocked = blocking_node(state, record);
    // The primary reports only existing replicas, so it cannot detect that there are too few.
    let has_too_few = record.segments.iter().any(|item| item.replicas.len() < record.replica_count as usize);
    volume.set_health(match reported.health() {
        VolumeHealth::Healthy if has_too_few || blocked.is_some() => VolumeHealth::Degraded,
        health => health,
    });
    (volume.blocks, volume.scrub, volume.load) = (reported.blocks, reported.scrub, reported.load);
    (volume.replicas, volume.connected_host_nqns) = (reported.replicas, reported.connected_host_nqns);
    volume.reason = match volume.health() {
        VolumeHealth::Unavailable => format!("node {} is opening the volume", volume.primary_node),
        _ => blocked.map_or_else(String::new, |node| {
            format!("the only in-sync replica of a segment is on node {node}, which is unreachable")
        }),
    };
}

impl Api {
    /// Adds health, replica status and load to volumes. Those that no primary reports stay unavailable.
    pub(crate) async fn add_live_status(&self, volumes: &mut [Volume]) {
        let Ok(state) = &self.plane.read_local(State::clone).await else { return };
        let mut by_primary = BTreeMap::<Primary, BTreeMap<_, _>>::new();
        for volume in volumes {
            let record = Uuid::parse_str(&volume.uid).ok().and_then(|id| state.volumes.get(&VolumeId(id)));
            if let Some(record @ state::Volume { primary: Some(primary), .. }) = record {
                by_primary.entry(*primary).or_default().insert(volume.uid.clone(), (record, volume));
            }
        }
        let queries = by_primary
            .iter()
            .map(|(primary, volumes)| self.query_primary(state, *primary, volumes.keys().cloned().collect()));
        let responses = join_all(Vec::from_iter(queries)).await;
        for (mut volumes, response) in by_primary.into_values().zip(responses) {
            if response.is_none() {
                for (_, Volume { reason, primary_node, .. }) in volumes.values_mut() {
                    *reason = format!("primary node {primary_node} is unreachable; {reason}");
                }
            }
            for reported in response.into_iter().flatten() {
                if let Some((record, volume)) = volumes.remove(&reported.uid) {
                    merge(state, record, volume, reported);
                }
            }
        }
    }

    /// Fails if a host is or may be connected to a volume's primary. A host can still connect right after the check.
    pub(crate) async fn check_no_connected_hosts(&self, id: VolumeId) -> Result<(), Status> {
        let state = self.plane.read_local(State::clone).await?;
        let has_hosts = |volume: &&state::Volume| volume.hosts.len() + volume.revoking_hosts.len() > 0;
        let primary = state.volumes.get(&id).filter(has_hosts).and_then(|volume| volume.primary);
        let Some(primary) = primary.filter(|primary| !state.is_down(primary.node)) else { return Ok(()) };
        // The message omits the NQNs, which are enough to gain access.
        let cause = match self.query_primary(&state, primary, vec![id.to_string()]).await {
            Some(report) if report.iter().all(|volume| volume.connected_host_nqns.is_empty()) => {
                return Ok(());
            }
            Some(_) => "hosts are connected; disconnect those that `ashlar host list` shows",
            None => "the primary did not respond, so hosts may be connected; try again",
        };
        Err(Reason::VolumeInUse.status(format!("{cause}, or pass `--force`")))
    }

    /// Returns a primary's report on `volumes`, or `None` if it does not respond.
    async fn query_primary(
        &self,
        state: &State,
        primary: Primary,
        volumes: Vec<String>,
    ) -> Option<Vec<Volume>> {
        if primary == self.agent.local() {
            return self.report(volumes).await.ok();
        }
        let mut client = ReplicaServiceClient::new(self.plane.channel(&state.address(primary.node)?)?);
        let call = client.describe(self.plane.peer_request(DescribeRequest { volumes }));
        Some(tokio::time::timeout(PRIMARY_TIMEOUT, call).await.ok()?.ok()?.into_inner().volumes)
    }

    /// Reports on those of the volumes `ids` that this node is the primary of.
    pub(crate) async fn report(&self, ids: Vec<String>) -> Result<Vec<Volume>, Status> {
        let mut volumes = self.agent.volume_statuses().await.map_err(|error| to_status(&error))?;
        let ids = BTreeSet::from_iter(ids);
        volumes.retain(|volume| ids.contains(&volume.id));
        Ok(with_usage(volumes, &*self.target).await)
    }
}
