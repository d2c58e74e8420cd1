//! `ashlar-csi fencing`: lets the pods of a dead node restart elsewhere (design decision 59).
//!
//! It annotates the node, revokes its access to all volumes, and only then applies the out-of-service taint. Every step
//! is a compare-and-swap on the node, so several instances can run, and each can be killed at any point.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::requests::all_volumes;
use ashlar_client::units::parse_duration;
use ashlar_proto::names::parse_csi_host_nqn;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{RevokeHostRequest, Volume, VolumeHealth};
use clap::Args;
use serde_json::{Value, json};

use super::client::{Client, EventKind, KubernetesArgs};
use super::control_loop::repeat;
use super::events::Events;
use super::node::{Node, Ready};

/// Interval between passes.
const INTERVAL: Duration = Duration::from_secs(10);

/// Marks a node from the decision to fence it until its return. It has to be tainted even if it returns in between,
/// because its pods have lost their volumes.
const ANNOTATION: &str = "ashlar.io/fenced";

/// The taint that makes Kubernetes delete a node's pods and detach its volumes, and the value that marks it as ours.
const TAINT_KEY: &str = "node.kubernetes.io/out-of-service";
const TAINT_VALUE: &str = "ashlar";

/// Prefix of Ashlar's volumes in [`Node::volumes`].
const VOLUME_PREFIX: &str = "kubernetes.io/csi/csi.ashlar.io^";

/// Options of `ashlar-csi fencing`.
#[derive(Debug, Clone, Args)]
pub(crate) struct FencingArgs {
    /// How long Kubernetes must have reported a node as unreachable
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    after: Duration,
    #[command(flatten)]
    kubernetes: KubernetesArgs,
    #[command(flatten)]
    api: ApiArgs,
}

/// The next step for one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Fence the node, unless there is an [`objection`].
    Begin,
    /// Complete an interrupted fencing.
    Resume,
    /// Remove the taint and the annotation.
    Release,
}

fn next_step(node: &Node, is_overdue: bool) -> Option<Step> {
    let is_tainted = node.taints.iter().any(|taint| taint["key"] == TAINT_KEY);
    let has_volumes = node.volumes.iter().any(|volume| volume.starts_with(VOLUME_PREFIX));
    let has_begun = node.annotations[ANNOTATION].is_string();
    if has_begun && node.ready == Ready::True && !has_volumes {
        Some(Step::Release)
    } else if is_tainted {
        None
    } else if has_begun {
        Some(Step::Resume)
    } else if is_overdue && has_volumes {
        Some(Step::Begin)
    } else {
        None
    }
}

fn is_unavailable(volume: &Volume) -> bool {
    volume.health() == VolumeHealth::Unavailable
}

/// Returns the volumes to which a node has or may still have access, with its host NQNs.
fn attachments<'a>(node: &Node, volumes: &'a [Volume]) -> Vec<(&'a Volume, &'a String)> {
    let mut attached = Vec::new();
    for volume in volumes {
        for host in volume.host_nqns.iter().chain(&volume.revoking_host_nqns) {
            if parse_csi_host_nqn(host).is_some_and(|parts| parts.node_id == node.name) {
                attached.push((volume, host));
            }
        }
    }
    attached
}

/// Returns why a node must not be fenced. Once that has begun, only the volumes of other drivers matter.
fn objection(node: &Node, all: &[Node], attached: &[(&Volume, &String)]) -> Option<String> {
    let unreachable = all.iter().filter(|node| node.ready == Ready::Unknown).count();
    let connected = attached.iter().find(|(volume, host)| volume.connected_host_nqns.contains(host));
    if let Some(other) = node.volumes.iter().find(|volume| !volume.starts_with(VOLUME_PREFIX)) {
        Some(format!("the taint would also detach {other}, which Ashlar cannot fence"))
    } else if node.annotations[ANNOTATION].is_string() {
        None
    } else if let Some((volume, _)) =
        attached.iter().find(|(volume, _)| volume.health() == VolumeHealth::Unknown)
    {
        Some(format!("the connections of volume {} are unknown", volume.display_name))
    } else if let Some((volume, _)) = connected {
        Some(format!("it is still connected to volume {}, so its pods may be working", volume.display_name))
    } else if !attached.is_empty() && attached.iter().all(|(volume, _)| is_unavailable(volume)) {
        Some("none of its volumes is available".to_owned())
    } else if unreachable * 2 > all.len() {
        Some("most nodes are unreachable, so the fault is probably in the control plane".to_owned())
    } else {
        None
    }
}

/// Removes the annotation and Ashlar's taint from a node that has returned.
fn release(kubernetes: &Client, node: &Node) -> Outcome {
    let is_ours = |taint: &Value| taint["key"] == TAINT_KEY && taint["value"] == TAINT_VALUE;
    let taints = Vec::from_iter(node.taints.iter().filter(|taint| !is_ours(taint)));
    let metadata = json!({ "annotations": { ANNOTATION: null } });
    kubernetes.patch_node(node, json!({ "metadata": metadata, "spec": { "taints": taints } }))?;
    Ok(())
}

/// Runs until SIGTERM.
pub(crate) fn run(args: &FencingArgs) -> Outcome {
    let mut unreachable_since = BTreeMap::new();
    let mut events = Events::default();
    let mut logged = None;
    repeat(&args.kubernetes, |kubernetes| {
        let failure = args.reconcile(kubernetes, &mut unreachable_since, &mut events).err();
        if failure != logged {
            match &failure {
                Some(failure) => tracing::warn!("{failure}"),
                None => tracing::info!("working again"),
            }
            logged = failure;
        }
        Ok(INTERVAL)
    })
}

impl FencingArgs {
    fn reconcile(
        &self,
        kubernetes: &Client,
        unreachable_since: &mut BTreeMap<String, Instant>,
        events: &mut Events,
    ) -> Outcome {
        // The time counts only while it is observed, which also makes it independent of other clocks.
        let before = std::mem::take(unreachable_since);
        let nodes = kubernetes.nodes(&[])?;
        let mut steps = Vec::new();
        for node in &nodes {
            let mut is_overdue = false;
            if node.ready == Ready::Unknown {
                let since = before.get(&node.uid).copied().unwrap_or_else(Instant::now);
                unreachable_since.insert(node.uid.clone(), since);
                is_overdue = since.elapsed() >= self.after;
            }
            if let Some(step) = next_step(node, is_overdue) {
                steps.push((node, step));
            }
        }
        if steps.is_empty() {
            return Ok(());
        }
        let volumes = self.api.call("listing volumes", all_volumes)?;
        let mut take_step = |node: &Node, step: Step| {
            let attached = attachments(node, &volumes);
            let (kind, message) = match (step, objection(node, &nodes, &attached)) {
                (Step::Release, _) => {
                    release(kubernetes, node)?;
                    (EventKind::Normal("AshlarNodeReturned"), "removed the out-of-service taint".to_owned())
                }
                (_, Some(reason)) => {
                    (EventKind::Warning("AshlarFencingRefused"), format!("not fencing the node: {reason}"))
                }
                (_, None) => {
                    self.fence(kubernetes, node, &attached)?;
                    let message = "revoked the node's access to its volumes, and marked it out of service";
                    (EventKind::Warning("AshlarNodeFenced"), message.to_owned())
                }
            };
            events.record(kubernetes, &node.name, kind, message)
        };
        // One failure does not prevent the other steps.
        let mut outcomes = Vec::new();
        for (node, step) in steps {
            outcomes.push(take_step(node, step));
        }
        outcomes.into_iter().collect()
    }

    fn fence(&self, kubernetes: &Client, node: &Node, attached: &[(&Volume, &String)]) -> Outcome {
        // This also proves that the node has not returned since, and so that `attached` has no new attachment.
        let node =
            kubernetes.patch_node(node, json!({ "metadata": { "annotations": { ANNOTATION: "true" } } }))?;
        for (volume, host) in attached {
            let request = RevokeHostRequest { name: volume.name.clone(), host_nqn: (*host).clone() };
            self.api.call(
                &format!("revoking access to volume {}", volume.display_name),
                async |channel| {
                    match VolumeServiceClient::new(channel).revoke_host(request).await {
                        // Only a primary can confirm the revocation, and no other node is attached before one has.
                        Err(status)
                            if Reason::from_status(&status) == Some(Reason::HostRemains)
                                && is_unavailable(volume) =>
                        {
                            Ok(())
                        }
                        revoked => revoked.map(drop),
                    }
                },
            )?;
        }
        let ours = json!({ "key": TAINT_KEY, "value": TAINT_VALUE, "effect": "NoExecute" });
        let taints = Vec::from_iter(node.taints.iter().chain([&ours]));
        kubernetes.patch_node(&node, json!({ "spec": { "taints": taints } })).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "nqn.2026-01.io.ashlar:csi.w.example.00000000-0000-0000-0000-000000000007";

    fn dead_node() -> Node {
        let name = "w.example".to_owned();
        let volumes = vec![format!("{VOLUME_PREFIX}1")];
        Node { name, volumes, ready: Ready::Unknown, ..Node::default() }
    }

    #[test]
    fn fencing_is_completed_even_if_the_node_returns_and_ends_once_its_volumes_are_detached() {
        let mut node = dead_node();
        assert_eq!(next_step(&node, false), None);
        assert_eq!(next_step(&node, true), Some(Step::Begin));
        node.annotations = json!({ ANNOTATION: "true" });
        node.ready = Ready::True;
        assert_eq!(next_step(&node, false), Some(Step::Resume));
        node.taints.push(json!({ "key": TAINT_KEY }));
        assert_eq!(next_step(&node, false), None);
        node.volumes.clear();
        assert_eq!(next_step(&node, false), Some(Step::Release));
        node.ready = Ready::Unknown;
        assert_eq!(next_step(&node, true), None);
    }

    #[test]
    fn nodes_without_volumes_or_with_the_taint_of_an_operator_are_left_alone() {
        assert_eq!(next_step(&Node { volumes: Vec::new(), ..dead_node() }, true), None);
        assert_eq!(next_step(&Node { taints: vec![json!({ "key": TAINT_KEY })], ..dead_node() }, true), None);
    }

    #[test]
    fn node_that_may_be_working_is_not_fenced() {
        let refusal = |change: fn(&mut [Node; 2], &mut Volume)| {
            let hosts = [HOST.to_owned(), HOST.replace("w.example", "w")];
            let mut nodes = [dead_node(), Node::default()];
            let mut volumes = [Volume::default()];
            volumes[0].set_health(VolumeHealth::Degraded);
            volumes[0].connected_host_nqns = hosts[1..].into();
            volumes[0].host_nqns = hosts.into();
            change(&mut nodes, &mut volumes[0]);
            objection(&nodes[0], &nodes, &attachments(&nodes[0], &volumes)).unwrap_or_default()
        };
        assert_eq!(refusal(|_, _| {}), "");
        assert!(refusal(|_, volume| volume.connected_host_nqns.push(HOST.to_owned())).contains("connected"));
        assert!(refusal(|_, volume| volume.set_health(VolumeHealth::Unknown)).contains("unknown"));
        assert!(refusal(|_, volume| volume.set_health(VolumeHealth::Unavailable)).contains("available"));
        assert!(refusal(|nodes, _| nodes[0].volumes.push("other^1".to_owned())).contains("other^1"));
        assert!(refusal(|nodes, _| nodes[1].ready = Ready::Unknown).contains("most nodes"));
    }
}
