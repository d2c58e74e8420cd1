//! Makes `kubectl drain` wait until a storage node can be stopped (design decision 58).
//!
//! A drain skips the storage pod, because it belongs to a DaemonSet. Each storage node therefore gets two idle pods.
//! The drain evicts the *canary* at once, which tells it apart from a mere cordon. It cannot evict the *guard* while
//! that has a PodDisruptionBudget, which is deleted once the node is in maintenance (CONTROL C51).

use std::collections::BTreeSet;

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::requests::{end_maintenance, fetch_nodes, request_maintenance};
use ashlar_proto::readiness::Readiness;
use ashlar_proto::v1;
use serde_json::{Value, json};

use super::client::{Client, EventKind, Kind};
use super::events::Events;
use super::node::{Node, text};

/// The chart's PodTemplate for both pods. It owns all objects, so that Kubernetes deletes them with the release.
const TEMPLATE: &str = "ashlar-drain-guard";

/// The label of all objects, which the template has too.
const COMPONENT_LABEL: &str = "app.kubernetes.io/component";
const COMPONENT: &str = "drain-guard";

/// The label by which a budget selects its guard. Its value is the node's UID, because names can be too long.
const GUARD_LABEL: &str = "ashlar.io/guarded-node";

/// The reason of the maintenances that are started here. No other is ended.
const REASON: &str = "kubectl drain";

/// Maximum length of an Ashlar node name, and the length of the prefix that remains of a longer Kubernetes name.
const NAME_BYTES_MAX: usize = 63;
const PREFIX_BYTES: usize = 54;

/// Returns the name that the chart's script gives the Ashlar node on a Kubernetes node.
fn storage_name(node: &str) -> String {
    if node.len() <= NAME_BYTES_MAX {
        return node.to_owned();
    }
    let prefix = &node[..node.floor_char_boundary(PREFIX_BYTES)];
    let digest = ring::digest::digest(&ring::digest::SHA256, format!("{node}\n").as_bytes());
    let mut name = format!("{prefix}-");
    for byte in &digest.as_ref()[..4] {
        name += &format!("{byte:02x}");
    }
    name
}

/// One of a node's objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Canary,
    Guard,
    Budget,
}

impl Part {
    /// In the order of creation. A guard without a canary means that a drain has started.
    const ALL: [Self; 3] = [Self::Canary, Self::Guard, Self::Budget];

    fn kind(self) -> Kind {
        if self == Self::Budget { Kind::PodDisruptionBudget } else { Kind::Pod }
    }

    fn name(self, node: &Node) -> String {
        format!("ashlar-drain-{}-{}", if self == Self::Canary { "canary" } else { "guard" }, node.name)
    }

    fn object(self, template: &Value, node: &Node) -> Value {
        let mut object = match self {
            Self::Budget => json!({
                "metadata": { "labels": { COMPONENT_LABEL: COMPONENT } },
                "spec": { "minAvailable": 1, "selector": { "matchLabels": { GUARD_LABEL: node.uid } } },
            }),
            Self::Canary | Self::Guard => template["template"].clone(),
        };
        if self != Self::Budget {
            object["spec"]["nodeName"] = node.name.as_str().into();
        }
        if self != Self::Canary {
            object["metadata"]["labels"][GUARD_LABEL] = node.uid.as_str().into();
        }
        // Without a controller, a drain would refuse to evict the pods.
        let uid = &template["metadata"]["uid"];
        object["metadata"]["ownerReferences"] = json!([
            { "apiVersion": "v1", "kind": "PodTemplate", "name": TEMPLATE, "uid": uid, "controller": true }
        ]);
        object
    }
}

/// The condition of one of a node's objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Absent,
    /// A pod that has not started. No budget protects it yet.
    Pending,
    Active,
    /// A pod whose image is not the template's.
    Outdated,
    /// A pod that has terminated, or an object for an earlier node of the same name.
    Useless,
}

impl Presence {
    fn of(object: Option<&Value>, template: &Value, node: &Node) -> Self {
        let Some(object) = object else { return Self::Absent };
        if !object["metadata"]["deletionTimestamp"].is_null() {
            return Self::Absent;
        }
        let guarded_node = object["metadata"]["labels"][GUARD_LABEL].as_str();
        let is_for_earlier_node = guarded_node.is_some_and(|uid| uid != node.uid);
        let has_other_image = image(object).is_some_and(|own| Some(own) != image(&template["template"]));
        let phase = text(&object["status"]["phase"]);
        if is_for_earlier_node || matches!(phase, "Succeeded" | "Failed") {
            Self::Useless
        } else if has_other_image {
            Self::Outdated
        } else if phase == "Pending" {
            Self::Pending
        } else {
            Self::Active
        }
    }
}

/// Returns the image of a pod according to the chart. An admission webhook may have changed that of its container.
fn image(pod: &Value) -> Option<&str> {
    pod["metadata"]["annotations"]["ashlar.io/image"].as_str()
}

/// Everything that the decision about one node depends on.
#[derive(Debug, Clone, Copy)]
struct Observed<'a> {
    is_cordoned: bool,
    /// The reason for the node's maintenance, or empty.
    maintenance: &'a str,
    /// In the order of [`Part::ALL`].
    parts: [Presence; 3],
}

impl Observed<'_> {
    fn is_draining(self) -> bool {
        let [canary, others @ ..] = self.parts;
        let has_had_canary = others != [Presence::Absent; 2] || !self.maintenance.is_empty();
        self.is_cordoned && canary == Presence::Absent && has_had_canary
    }

    /// Returns the objects to create or replace, unless the node may be stopped.
    fn missing(self) -> impl Iterator<Item = (Part, Presence)> {
        Part::ALL.into_iter().zip(self.parts).filter(move |(part, presence)| match presence {
            Presence::Pending | Presence::Active => false,
            Presence::Absent => *part != Part::Canary || !self.is_draining(),
            Presence::Useless => *part != Part::Canary || !self.is_cordoned,
            // No budget protects a guard whose image is still being pulled, so the canary pulls it first.
            Presence::Outdated => {
                !self.is_cordoned && (*part == Part::Canary || self.parts[0] == Presence::Active)
            }
        })
    }

    /// The maintenance covers another drain of the node until its guard does.
    fn ends_maintenance(self) -> bool {
        !self.is_cordoned && self.maintenance == REASON && self.parts == [Presence::Active; 3]
    }
}

/// The pass of the control plane leader over all storage nodes.
pub(super) struct DrainGuard<'a> {
    pub(super) kubernetes: &'a Client<'a>,
    pub(super) api: &'a ApiArgs,
    pub(super) events: &'a mut Events,
}

/// What a pass found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DrainActivity {
    Idle,
    /// A drain is in progress or has just ended, so the next pass should follow soon.
    Active,
}

impl DrainGuard<'_> {
    /// Makes one pass over the storage nodes that have `labels`.
    pub(super) fn reconcile(&mut self, labels: &[String]) -> Outcome<DrainActivity> {
        let template = self.kubernetes.get(Kind::PodTemplate, TEMPLATE)?;
        let label = format!("{COMPONENT_LABEL}={COMPONENT}");
        // A drain cordons before it evicts, so a node that is read after its pods is cordoned if its canary is gone.
        let pods = self.kubernetes.list(Kind::Pod, &label)?;
        let budgets = self.kubernetes.list(Kind::PodDisruptionBudget, &label)?;
        let storage = self.api.call("listing nodes", fetch_nodes)?.nodes;
        let nodes = self.kubernetes.nodes(labels)?;
        let mut outcomes = Vec::new();
        let mut wanted = BTreeSet::<String>::new();
        // Waiting cannot help the only node.
        let template = if storage.len() > 1 { template } else { None };
        for node in &nodes {
            let name = storage_name(&node.name);
            let Some(own) = storage.iter().find(|other| other.display_name == name) else { continue };
            let Some(template) = &template else {
                if own.maintenance_reason == REASON && !node.is_cordoned {
                    outcomes.push(end_maintenance(self.api, &name).map(|()| DrainActivity::Idle));
                }
                continue;
            };
            wanted.extend(Part::ALL.map(|part| part.name(node)));
            let parts = Part::ALL.map(|part| {
                let objects = if part == Part::Budget { &budgets } else { &pods };
                let name = part.name(node);
                let object = objects.iter().find(|object| object["metadata"]["name"] == name);
                Presence::of(object, template, node)
            });
            let observed =
                Observed { is_cordoned: node.is_cordoned, maintenance: &own.maintenance_reason, parts };
            outcomes.push(self.reconcile_node(template, node, own, observed));
        }
        for (kind, objects) in [(Kind::PodDisruptionBudget, &budgets), (Kind::Pod, &pods)] {
            for object in objects {
                let name = text(&object["metadata"]["name"]);
                if !wanted.contains(name) {
                    outcomes.push(self.kubernetes.delete(kind, name).map(|()| DrainActivity::Idle));
                }
            }
        }
        // One failure does not prevent the other changes.
        let mut activity = DrainActivity::Idle;
        for outcome in outcomes {
            if outcome? == DrainActivity::Active {
                activity = DrainActivity::Active;
            }
        }
        Ok(activity)
    }

    /// Returns whether the node is in maintenance, or else what its drain has to wait for.
    fn start_maintenance(&self, node: &v1::Node) -> Readiness<()> {
        let action = format!("starting the maintenance of node {}", node.display_name);
        let readiness =
            self.api.call(&action, async |channel| request_maintenance(channel, &node.uid, REASON).await);
        readiness.unwrap_or_else(|failure| Readiness::Pending(failure.to_string()))
    }

    fn reconcile_node(
        &mut self,
        template: &Value,
        node: &Node,
        own: &v1::Node,
        observed: Observed<'_>,
    ) -> Outcome<DrainActivity> {
        let drain = if observed.is_draining() { Some(self.start_maintenance(own)) } else { None };
        if drain == Some(Readiness::Ready(())) {
            if let [.., Presence::Active | Presence::Useless] = observed.parts {
                self.kubernetes.delete(Kind::PodDisruptionBudget, &Part::Budget.name(node))?;
                let message = "the storage node is in maintenance and can be stopped".to_owned();
                self.events.record(
                    self.kubernetes,
                    &node.name,
                    EventKind::Normal("AshlarDrainAllowed"),
                    message,
                )?;
            }
            return Ok(DrainActivity::Active);
        }
        for (part, presence) in observed.missing() {
            if presence != Presence::Absent {
                self.kubernetes.delete(part.kind(), &part.name(node))?;
            }
            self.kubernetes.save(part.kind(), &part.name(node), part.object(template, node))?;
        }
        if let Some(Readiness::Pending(reason)) = &drain {
            let message = format!("the drain has to wait: {reason}");
            self.events.record(
                self.kubernetes,
                &node.name,
                EventKind::Warning("AshlarDrainBlocked"),
                message,
            )?;
        } else if observed.ends_maintenance() {
            end_maintenance(self.api, &own.uid)?;
            self.events.forget(&node.name);
        }
        let is_active = drain.is_some() || observed.maintenance == REASON;
        Ok(if is_active { DrainActivity::Active } else { DrainActivity::Idle })
    }
}

#[cfg(test)]
mod tests {
    use super::Presence::{Absent, Active, Outdated, Pending, Useless};
    use super::*;

    fn observed(is_cordoned: bool, maintenance: &str, parts: [Presence; 3]) -> Observed<'_> {
        Observed { is_cordoned, maintenance, parts }
    }

    #[test]
    fn only_the_eviction_of_the_canary_from_a_cordoned_node_is_a_drain() {
        assert!(observed(true, "", [Absent, Active, Active]).is_draining());
        assert!(observed(true, REASON, [Absent; 3]).is_draining());
        for (is_cordoned, parts) in
            [(true, [Active; 3]), (true, [Absent; 3]), (false, [Absent, Active, Active])]
        {
            assert!(!observed(is_cordoned, "", parts).is_draining(), "{is_cordoned} {parts:?}");
        }
    }

    #[test]
    fn no_repair_looks_like_a_drain_or_hides_one() {
        let missing = |is_cordoned, parts| {
            Vec::from_iter(observed(is_cordoned, "", parts).missing().map(|(part, _)| part))
        };
        assert_eq!(missing(true, [Absent; 3]), Part::ALL);
        assert_eq!(missing(true, [Absent, Useless, Active]), [Part::Guard]);
        assert_eq!(missing(true, [Useless, Outdated, Active]), []);
        assert_eq!(missing(false, [Useless, Outdated, Active]), [Part::Canary]);
        assert_eq!(missing(false, [Pending, Outdated, Active]), []);
        assert_eq!(missing(false, [Active, Outdated, Active]), [Part::Guard]);
    }

    #[test]
    fn only_the_maintenance_of_a_drain_ends_and_only_when_the_guard_runs() {
        assert!(observed(false, REASON, [Active; 3]).ends_maintenance());
        assert!(!observed(false, REASON, [Active, Pending, Active]).ends_maintenance());
        assert!(!observed(true, REASON, [Active; 3]).ends_maintenance());
        assert!(!observed(false, "firmware", [Active; 3]).ends_maintenance());
    }

    /// The chart's tests have the same sample.
    #[test]
    fn long_names_are_shortened_as_in_the_chart() {
        assert_eq!(storage_name(&"n".repeat(63)), "n".repeat(63));
        assert_eq!(storage_name(&"n".repeat(64)), format!("{}-b2d232f9", "n".repeat(54)));
    }
}
