//! Topology labels. Most volumes are accessible from every host, so topology is only a preference: where possible, one
//! replica and the primary are placed near the volume's first consumer. A strictly local volume stays on its node.

use std::collections::HashMap;

use ashlar_csi::v1::{Topology, TopologyRequirement};
use ashlar_proto::NODE_TOPOLOGY_KEY;
use ashlar_proto::v1::Volume;
use tonic::Status;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LabelError {
    #[error("{0} has no value; check that the node has this label and that Kubernetes is 1.35 or newer")]
    NoValue(String),
    #[error("expected KEY=VALUE")]
    Syntax,
}

/// Parses a `KEY=VALUE` label from the command line.
pub(crate) fn parse(text: &str) -> Result<(String, String), LabelError> {
    match text.split_once('=') {
        None | Some(("", _)) => Err(LabelError::Syntax),
        Some((key, "")) => Err(LabelError::NoValue(key.to_owned())),
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
    }
}

/// Converts the CSI topology preference to Ashlar labels by removing key prefixes: `topology.kubernetes.io/zone`
/// becomes `zone`.
pub(crate) fn preferred(requirement: Option<TopologyRequirement>) -> HashMap<String, String> {
    // The first preference is the topology of the node selected for the pod.
    let first = requirement.and_then(|requirement| requirement.preferred.into_iter().next());
    let Topology { segments } = first.unwrap_or_default();
    let mut labels = HashMap::new();
    for (key, value) in segments {
        let name = key.rsplit('/').next().unwrap_or_default();
        if !name.is_empty() && !value.is_empty() {
            labels.insert(name.to_owned(), value);
        }
    }
    labels
}

/// Returns the name of the Kubernetes node in a topology, which is also that of its storage node, if it has one.
pub(crate) fn node(topology: &Topology) -> Option<&str> {
    topology.segments.get(NODE_TOPOLOGY_KEY).map(String::as_str)
}

/// Returns the node that was selected for the first pod of a strictly local volume.
///
/// # Errors
/// Fails if the request names none.
pub(crate) fn selected_node(requirement: Option<&TopologyRequirement>) -> Result<String, Status> {
    let first =
        requirement.and_then(|requirement| requirement.preferred.first().or(requirement.requisite.first()));
    first.and_then(node).map(str::to_owned).ok_or_else(|| {
        Status::invalid_argument(format!(
            "accessibility_requirements: locality strict needs the key {NODE_TOPOLOGY_KEY}; add `node` to the chart's \
             `topology`, and use volumeBindingMode WaitForFirstConsumer"
        ))
    })
}

/// Returns where the pods of a volume may run. An empty list means anywhere.
pub(crate) fn accessible(volume: &Volume) -> Vec<Topology> {
    if volume.spec().pinned_node.is_empty() {
        return Vec::new();
    }
    vec![Topology { segments: [(NODE_TOPOLOGY_KEY.to_owned(), volume.spec().pinned_node.clone())].into() }]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_requires_key_and_value() {
        let label = parse("topology.kubernetes.io/zone=a").expect("parse label");
        assert_eq!(label, ("topology.kubernetes.io/zone".to_owned(), "a".to_owned()));
        assert_eq!(parse("zone="), Err(LabelError::NoValue("zone".to_owned())));
        assert!(parse("zone").is_err() && parse("=a").is_err());
    }
}
