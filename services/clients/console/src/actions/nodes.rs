//! Starts and ends the maintenance of nodes, and drains them.

use std::time::{Duration, SystemTime};

use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{
    DrainNodeRequest, EndMaintenanceRequest, Node, StartMaintenanceRequest, UncordonNodeRequest,
};
use maud::{Html, html};

use super::action::{Action, Done, Source};
use super::command::Command;
use super::form::{Confirmation, Field, Form, Link};
use super::problem::Problem;
use super::values::Values;
use crate::cluster::{Reading, query};
use crate::context::Context;
use crate::view::{self, Section, url};

/// How often one submission asks whether a node can be stopped. Switchovers usually finish within this time.
const MAINTENANCE_ATTEMPTS: u32 = 20;

const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);

async fn load_node(source: &mut Source<'_>, values: &Values) -> Result<Node, Problem> {
    let uid = values.identifier("node")?;
    let nodes = source.require(query::Nodes).await?;
    let node = nodes.iter().find(|node| node.uid == uid).cloned();
    node.ok_or_else(|| Problem::NotFound(format!("There is no node with the ID {uid}")))
}

fn link(node: &Node) -> Link {
    Link::new(&node.display_name, &url::node(&node.uid))
}

pub(super) struct StartMaintenance {
    node: Node,
    blockers: Reading<Vec<String>>,
}

impl StartMaintenance {
    /// An empty list does not mean that the node can be stopped: only StartMaintenance reserves that right.
    fn status(&self) -> Html {
        let name = &self.node.display_name;
        html! {
            @if !self.node.maintenance_reason.is_empty() {
                p { "Node " (name) " is in maintenance. Check whether it is ready before you stop it." }
            }
            (view::reading(&self.blockers, "blockers", |blockers, _| html! {
                @if !blockers.is_empty() { (view::stop_blockers(blockers)) }
            }))
        }
    }
}

impl Action for StartMaintenance {
    const SECTION: Section = Section::Nodes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        let node = load_node(source, values).await?;
        let blockers = source.optional(query::StopBlockers { node: node.uid.clone() }).await;
        Ok(Self { node, blockers })
    }

    fn fields(&self, _now: SystemTime) -> Vec<Field> {
        let default = match self.node.maintenance_reason.as_str() {
            "" => "started in the console",
            reason => reason,
        };
        vec![
            Field::required("reason", "Reason")
                .with_default(default)
                .with_help("Other administrators see it."),
        ]
    }

    fn form(&self, _cx: &Context, values: &Values) -> Form {
        let name = &self.node.display_name;
        Form {
            title: format!("Start the maintenance of node {name}"),
            parent: link(&self.node),
            summary: "The node's primaries switch over to other nodes, and its replicas stay in place. Do not stop \
                      the node until the console confirms that you can."
                .to_owned(),
            status: Some(self.status()),
            confirmation: None,
            button: if self.node.maintenance_reason.is_empty() { "Start maintenance" } else { "Check again" },
            command: Command::new("node start-maintenance")
                .argument(name)
                .option("--reason", values.get_or("reason", "REASON")),
        }
    }

    async fn run(&self, cx: &Context, values: &Values) -> Result<Done, Problem> {
        let mut blockers = Vec::new();
        for _ in 0..MAINTENANCE_ATTEMPTS {
            let request = StartMaintenanceRequest {
                name: self.node.name.clone(),
                reason: values.get("reason").to_owned(),
            };
            let step = cx
                .call(|channel| async { NodeServiceClient::new(channel).start_maintenance(request).await })
                .await?;
            blockers = step.blockers;
            if blockers.is_empty() {
                // The node's page says whether it can be stopped, because that can change at any time.
                let message = format!("The maintenance of node {} has started.", self.node.display_name);
                return Ok(Done::new(url::node(&self.node.uid), message));
            }
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
        Err(Problem::Blocked(blockers))
    }
}

pub(super) struct EndMaintenance {
    node: Node,
}

impl Action for EndMaintenance {
    const SECTION: Section = Section::Nodes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        Ok(Self { node: load_node(source, values).await? })
    }

    fn form(&self, _cx: &Context, _values: &Values) -> Form {
        let name = &self.node.display_name;
        let status = match self.node.maintenance_reason.as_str() {
            "" => html! { p { "Node " (name) " is not in maintenance." } },
            reason => html! { p { "Reason for the maintenance: " (reason) } },
        };
        Form {
            title: format!("End the maintenance of node {name}"),
            parent: link(&self.node),
            summary: "The node returns to service, and must not be stopped afterward.".to_owned(),
            status: Some(status),
            confirmation: None,
            button: "End maintenance",
            command: Command::new("node end-maintenance").argument(name),
        }
    }

    async fn run(&self, cx: &Context, _values: &Values) -> Result<Done, Problem> {
        let request = EndMaintenanceRequest { name: self.node.name.clone() };
        cx.call(|channel| async { NodeServiceClient::new(channel).end_maintenance(request).await }).await?;
        let message = format!("The maintenance of node {} has ended.", self.node.display_name);
        Ok(Done::new(url::node(&self.node.uid), message))
    }
}

pub(super) struct Drain {
    node: Node,
}

impl Action for Drain {
    const SECTION: Section = Section::Nodes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        Ok(Self { node: load_node(source, values).await? })
    }

    fn form(&self, _cx: &Context, _values: &Values) -> Form {
        let name = &self.node.display_name;
        let consequences = vec![
            format!("All primaries and replicas move off node `{name}`, and it gets no new ones."),
            "Each replica is deleted from the node once its replacement is in sync. Volumes stay available, but the \
             copying competes with their I/O."
                .to_owned(),
            "Uncordoning the node cancels the drain, but does not undo the moves.".to_owned(),
        ];
        Form {
            title: format!("Drain node {name}"),
            parent: link(&self.node),
            summary:
                "Drain a node before you remove it from the cluster. For a reboot, start its maintenance \
                      instead, which moves no data."
                    .to_owned(),
            status: None,
            confirmation: Some(Confirmation {
                consequences,
                subject: "the name of the node",
                expected: name.clone(),
            }),
            button: "Drain node",
            command: Command::new("node drain").argument(name).flag("--no-wait"),
        }
    }

    async fn run(&self, cx: &Context, _values: &Values) -> Result<Done, Problem> {
        let request = DrainNodeRequest { name: self.node.name.clone(), force: false };
        cx.call(|channel| async { NodeServiceClient::new(channel).drain_node(request).await }).await?;
        let message = format!("The drain of node {} has started.", self.node.display_name);
        Ok(Done::new(url::node(&self.node.uid), message))
    }
}

pub(super) struct Uncordon {
    node: Node,
}

impl Action for Uncordon {
    const SECTION: Section = Section::Nodes;

    async fn load(source: &mut Source<'_>, values: &Values) -> Result<Self, Problem> {
        Ok(Self { node: load_node(source, values).await? })
    }

    fn form(&self, _cx: &Context, _values: &Values) -> Form {
        let name = &self.node.display_name;
        Form {
            title: format!("Uncordon node {name}"),
            parent: link(&self.node),
            summary: "The node can get new replicas and primaries again. This cancels any drain.".to_owned(),
            status: None,
            confirmation: None,
            button: "Uncordon node",
            command: Command::new("node uncordon").argument(name),
        }
    }

    async fn run(&self, cx: &Context, _values: &Values) -> Result<Done, Problem> {
        let request = UncordonNodeRequest { name: self.node.name.clone() };
        cx.call(|channel| async { NodeServiceClient::new(channel).uncordon_node(request).await }).await?;
        let message = format!("Node {} was uncordoned.", self.node.display_name);
        Ok(Done::new(url::node(&self.node.uid), message))
    }
}
