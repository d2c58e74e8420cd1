//! Kubernetes nodes, and the events that explain to operators what Ashlar does with them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::client::Client;
use crate::exit::Outcome;

/// Interval at which an unchanged event is repeated. Kubernetes deletes events after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_mins(10);

/// Returns a JSON string, or an empty one for any other value.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The status of a node's `Ready` condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Ready {
    True,
    /// The kubelet reports a problem, or has not started yet.
    #[default]
    False,
    /// The kubelet has stopped reporting.
    Unknown,
}

/// The relevant parts of a Node object.
#[derive(Debug, Clone, Default)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) version: String,
    pub(super) annotations: Value,
    pub(super) is_cordoned: bool,
    pub(super) taints: Vec<Value>,
    pub(super) ready: Ready,
    /// The attached volumes of all drivers, as `kubernetes.io/csi/DRIVER^HANDLE`.
    pub(super) volumes: Vec<String>,
}

impl Node {
    pub(super) fn from_object(object: Value) -> Self {
        let [metadata, spec, status] = ["metadata", "spec", "status"].map(|part| &object[part]);
        let ready = items(&status["conditions"]).find(|condition| condition["type"] == "Ready");
        Self {
            name: text(&metadata["name"]).to_owned(),
            uid: text(&metadata["uid"]).to_owned(),
            version: text(&metadata["resourceVersion"]).to_owned(),
            annotations: metadata["annotations"].clone(),
            is_cordoned: spec["unschedulable"] == true,
            taints: items(&spec["taints"]).cloned().collect(),
            ready: match ready.map(|condition| text(&condition["status"])) {
                Some("True") => Ready::True,
                Some("Unknown") => Ready::Unknown,
                _ => Ready::False,
            },
            volumes: items(&status["volumesAttached"])
                .map(|volume| text(&volume["name"]).to_owned())
                .collect(),
        }
    }
}

/// The last event of each node.
#[derive(Debug, Default)]
pub(super) struct Events(BTreeMap<String, (String, Instant)>);

impl Events {
    /// Logs and records an event, unless it repeats a recent one. `kind` is its type and its reason.
    pub(super) fn record(
        &mut self,
        client: &Client,
        node: &str,
        kind: (&str, &str),
        message: String,
    ) -> Outcome {
        self.0.retain(|_, (_, recorded)| recorded.elapsed() < REPEAT_INTERVAL);
        if self.0.get(node).is_none_or(|(last, _)| *last != message) {
            super::log(&format!("node {node}: {message}"));
            client.record_event(node, kind, &message)?;
            self.0.insert(node.to_owned(), (message, Instant::now()));
        }
        Ok(())
    }

    /// Makes the node's next event count as new.
    pub(super) fn forget(&mut self, node: &str) {
        self.0.remove(node);
    }
}
