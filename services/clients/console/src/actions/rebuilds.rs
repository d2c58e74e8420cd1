//! Rebuilds the replicas of a node that is down, without waiting for the rebuild delay.

use std::time::SystemTime;

use ashlar_client::display::counted;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{Node, RebuildNodeRequest, Volume};
use maud::{Html, html};

use super::action::{Action, Done, Source};
use super::command::Command;
use super::form::{Choice, Field, Form, Link};
use super::problem::Problem;
use super::projects::Projects;
use super::values::Values;
use crate::cluster::query;
use crate::context::Context;
use crate::view::{self, Section, Tone, url};

/// The number of volumes that are named for each node. The others are counted.
const VOLUMES_MAX: usize = 8;

const NOTHING_PENDING: &str = "No rebuild is waiting for a node that is down. If a device has failed, replace it on \
                               the page of its node.";

/// A node that is down, and the volumes that still have replicas on it.
struct Pending {
    node: Node,
    volumes: Vec<Volume>,
}

pub(super) struct Start {
    pending: Vec<Pending>,
    projects: Projects,
}

fn has_replica_on(volume: &Volume, node: &Node) -> bool {
    let mut pools = volume.replicas.iter().filter_map(|replica| replica.pool.split_once('/'));
    pools.any(|(name, _)| name == node.display_name)
}

impl Start {
    fn chosen_node(&self, values: &Values) -> Option<&Node> {
        self.pending.iter().map(|pending| &pending.node).find(|node| node.uid == values.get("node"))
    }

    fn status(&self) -> Html {
        html! {
            @if self.pending.is_empty() { (view::callout(Tone::Neutral, html! { (NOTHING_PENDING) })) }
            @for Pending { node, volumes } in &self.pending {
                h2 { "Node " (node.display_name) " has replicas of " (counted(volumes.len(), "volume")) }
                @if !node.maintenance_reason.is_empty() { p { "It is in maintenance: " (node.maintenance_reason) } }
                ul.action-disks {
                    @for volume in volumes.iter().take(VOLUMES_MAX) {
                        li {
                            a href=(url::volume(&volume.uid)) {
                                (self.projects.spell(&volume.project, &volume.display_name))
                            }
                            @if let Some(condition) = volume.conditions.first() {
                                span.muted { (view::prose(&condition.cause)) }
                            }
                        }
                    }
                    @if volumes.len() > VOLUMES_MAX { li.muted { "and " (volumes.len() - VOLUMES_MAX) " more" } }
                }
            }
        }
    }
}

impl Action for Start {
    const SECTION: Section = Section::Nodes;

    /// With a `volume`, only the nodes that have its replicas are offered.
    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let nodes = source.require(query::Nodes).await?;
        let all = source.require(query::Volumes).await?;
        let subject = match values.get("volume") {
            "" => None,
            uid => Some(source.require(query::Volume { uid: uid.to_owned() }).await?),
        };
        let mut pending = Vec::new();
        for node in nodes.iter().filter(|node| node.unreachable) {
            let volumes = Vec::from_iter(all.iter().filter(|volume| has_replica_on(volume, node)).cloned());
            let is_offered = match &subject {
                Some(volume) => has_replica_on(volume, node),
                None => !volumes.is_empty(),
            };
            if is_offered {
                pending.push(Pending { node: node.clone(), volumes });
            }
        }
        Ok(Self { pending, projects: Projects::load(source).await? })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        if self.pending.is_empty() {
            return Vec::new();
        }
        let choices =
            self.pending.iter().map(|Pending { node, .. }| Choice::new(&node.uid, &node.display_name));
        vec![Field::select("node", "Node", choices.collect())]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let node = self.chosen_node(values).map_or("NODE", |node| &node.display_name);
        Form {
            title: "Start a pending rebuild".to_owned(),
            parent: Link::new("Nodes", "/nodes"),
            summary: "This rebuilds all replicas of a node that is down on the other nodes now, even if that fills \
                      them. If the node will be back soon, waiting is faster: it then copies only what has changed."
                .to_owned(),
            status: Some(self.status()),
            confirmation: None,
            button: "Start rebuild",
            command: Command::new("node rebuild").argument(node),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let node = self.chosen_node(values).ok_or_else(|| Problem::Refused(NOTHING_PENDING.to_owned()))?;
        let request = RebuildNodeRequest { name: node.name.clone() };
        cx.call(|channel| async { NodeServiceClient::new(channel).rebuild_node(request).await }).await?;
        let message = format!("The replicas of node {} are being rebuilt where they fit.", node.display_name);
        Ok(Done::new("/activity".to_owned(), message))
    }
}
