//! Reduces the API's responses to the figures of `ashlar status`.

use std::collections::BTreeMap;

use ashlar_client::describe::capacity::Capacity;
use ashlar_client::describe::node::State as NodeState;
use ashlar_client::describe::policy;
use ashlar_client::display::health_name;
use ashlar_client::exit::Outcome;
use ashlar_client::naming::argument;
use ashlar_client::output;
use ashlar_proto::v1::{
    Cluster, GetIoStatisticsResponse, Health, MemberRole, Node, Operation, Project, TrashedVolume, Volume,
};
use serde::Serialize;
use serde_json::{Value, json};

use super::{Fetched, Responses};
use crate::top::Load;

/// The figures of a section, or why they are unknown.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Section<T> {
    Known(T),
    Unknown { unknown: String },
}

impl<T> Section<T> {
    fn new<R>(fetched: &Fetched<R>, summarize: impl FnOnce(&R) -> T) -> Self {
        match fetched {
            Ok(response) => Self::Known(summarize(response)),
            Err(status) => Self::Unknown { unknown: status.message().to_owned() },
        }
    }

    fn to_json(&self, convert: impl FnOnce(&T) -> Outcome<Value>) -> Outcome<Section<Value>> {
        Ok(match self {
            Self::Known(value) => Section::Known(convert(value)?),
            Self::Unknown { unknown } => Section::Unknown { unknown: unknown.clone() },
        })
    }
}

#[derive(Debug, Serialize)]
pub(super) struct ControlPlane {
    pub(super) uid: String,
    pub(super) has_quorum: bool,
    /// The leader's name. Empty without a quorum.
    pub(super) leader: String,
    pub(super) voters: usize,
    /// Number of further voters that can fail.
    pub(super) tolerated_failures: u32,
}

#[derive(Debug, Serialize)]
pub(super) struct Nodes {
    pub(super) total: usize,
    /// Names by the state in `ashlar node list`. Without a quorum, it is `reachable` or `unreachable`.
    pub(super) by_state: BTreeMap<&'static str, Vec<String>>,
}

#[derive(Debug, Serialize)]
pub(super) struct Volumes {
    pub(super) total: usize,
    pub(super) size_bytes: u64,
    /// Number of volumes to which a host is connected.
    pub(super) in_use: usize,
    pub(super) by_health: BTreeMap<&'static str, usize>,
    /// The volumes that no policy covers or backs up, by the description of that.
    pub(super) by_policy_gap: BTreeMap<&'static str, Vec<String>>,
}

#[derive(Debug, Serialize)]
pub(super) struct Trash {
    pub(super) volumes: usize,
    /// Included in [`Capacity::provisioned_bytes`].
    pub(super) provisioned_bytes: u64,
}

#[derive(Debug, Serialize)]
pub(super) struct Io {
    #[serde(flatten)]
    pub(super) load: Load,
    /// Names of the nodes whose I/O is missing from the load.
    pub(super) unreachable_nodes: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Summary {
    pub(super) health: Section<Health>,
    pub(super) control_plane: Section<ControlPlane>,
    pub(super) nodes: Section<Nodes>,
    pub(super) capacity: Section<Capacity>,
    pub(super) volumes: Section<Volumes>,
    pub(super) trash: Section<Trash>,
    pub(super) io: Section<Io>,
    pub(super) operations: Section<Vec<Operation>>,
    /// For a credential that is limited to it, this replaces the sections on the control plane, nodes and capacity.
    pub(super) own_project: Option<Project>,
}

impl Summary {
    pub(super) fn new(responses: Responses) -> Self {
        let Responses {
            health,
            cluster,
            nodes,
            available_bytes,
            volumes,
            statistics,
            operations,
            trash,
            own_project,
        } = responses;
        Self {
            health: Section::new(&health, Health::clone),
            control_plane: Section::new(&cluster, summarize_control_plane),
            nodes: match &nodes {
                Ok(nodes) => Section::Known(summarize_nodes(nodes)),
                Err(_) => Section::new(&cluster, summarize_members),
            },
            capacity: Section::new(&nodes, |nodes| Capacity {
                available_bytes: available_bytes.as_ref().ok().copied(),
                ..Capacity::of(nodes)
            }),
            volumes: Section::new(&volumes, |volumes| summarize_volumes(volumes)),
            trash: Section::new(&trash, |volumes| summarize_trash(volumes)),
            io: summarize_io(statistics),
            operations: Section::new(&operations, Vec::clone),
            own_project,
        }
    }

    /// Returns what a new cluster needs next.
    pub(super) fn next_step(&self) -> Option<&'static str> {
        if self.own_project.is_none() {
            let Section::Known(capacity) = &self.capacity else { return None };
            if capacity.pools == 0 {
                return Some(
                    "list the blank disks with `ashlar device scan`, and add them with `ashlar device add`",
                );
            }
        }
        let is_empty = matches!(self.volumes, Section::Known(Volumes { total: 0, .. }));
        is_empty.then_some("create a volume with `ashlar volume create NAME --size SIZE`")
    }

    pub(super) fn to_json(&self) -> Outcome<Value> {
        let operations = self.operations.to_json(|operations| {
            let running = operations.iter().map(output::message).collect::<Outcome<Vec<_>>>()?;
            Ok(json!({ "running": running }))
        })?;
        let health = self.health.to_json(output::message)?;
        let mut document = json!({
            "in_cluster": true,
            "health": health,
            "volumes": self.volumes,
            "trash": self.trash,
            "io": self.io,
            "operations": operations,
            "next_steps": Vec::from_iter(self.next_step()),
        });
        if let Some(project) = &self.own_project {
            document["project"] = output::message(project)?;
        } else {
            document["control_plane"] = json!(self.control_plane);
            document["nodes"] = json!(self.nodes);
            document["capacity"] = json!(self.capacity);
        }
        Ok(document)
    }
}

fn summarize_control_plane(cluster: &Cluster) -> ControlPlane {
    let leader = cluster.members.iter().find(|member| member.id == cluster.leader_id);
    ControlPlane {
        uid: cluster.uid.clone(),
        has_quorum: cluster.leader_id != 0,
        leader: leader.map(|member| member.node.clone()).unwrap_or_default(),
        voters: cluster.members.iter().filter(|member| member.role() == MemberRole::Voter).count(),
        tolerated_failures: cluster.tolerated_failures,
    }
}

fn summarize_nodes(nodes: &[Node]) -> Nodes {
    let mut by_state = BTreeMap::<_, Vec<_>>::new();
    for node in nodes {
        by_state.entry(NodeState::of(node).name()).or_default().push(node.display_name.clone());
    }
    Nodes { total: nodes.len(), by_state }
}

/// Every node runs a member of the control plane, whose reachability is known even without a leader.
fn summarize_members(cluster: &Cluster) -> Nodes {
    let mut by_state = BTreeMap::<_, Vec<_>>::new();
    for member in &cluster.members {
        let state = if member.unreachable { "unreachable" } else { "reachable" };
        let name = if member.node.is_empty() { &member.address } else { &member.node };
        by_state.entry(state).or_default().push(name.clone());
    }
    Nodes { total: cluster.members.len(), by_state }
}

fn summarize_io(statistics: Fetched<GetIoStatisticsResponse>) -> Section<Io> {
    match statistics {
        Ok(GetIoStatisticsResponse { current: Some(rates), unreachable_nodes, .. }) => {
            Section::Known(Io { load: rates.into(), unreachable_nodes })
        }
        Ok(_) => Section::Unknown { unknown: "not all nodes have reported it".to_owned() },
        Err(status) => Section::Unknown { unknown: status.message().to_owned() },
    }
}

fn summarize_trash(volumes: &[TrashedVolume]) -> Trash {
    let provisioned_bytes =
        volumes.iter().map(|volume| volume.provisioned_bytes).fold(0, u64::saturating_add);
    Trash { volumes: volumes.len(), provisioned_bytes }
}

fn summarize_volumes(volumes: &[Volume]) -> Volumes {
    let mut by_health = BTreeMap::<_, usize>::new();
    let mut by_policy_gap = BTreeMap::<_, Vec<_>>::new();
    for volume in volumes {
        *by_health.entry(health_name(volume.health())).or_default() += 1;
        if let Some(gap) = policy::gap(volume) {
            by_policy_gap.entry(gap).or_default().push(argument(volume));
        }
    }
    Volumes {
        total: volumes.len(),
        size_bytes: volumes.iter().map(|volume| volume.size_bytes).fold(0, u64::saturating_add),
        in_use: volumes.iter().filter(|volume| !volume.connected_host_nqns.is_empty()).count(),
        by_health,
        by_policy_gap,
    }
}
