//! The parts of a Kubernetes Node object that the controllers use.

use serde_json::Value;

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
        let metadata = &object["metadata"];
        let spec = &object["spec"];
        let status = &object["status"];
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
