//! Topology labels. Volumes are accessible from every host, so topology is only a preference: where possible, one
//! replica and the primary are placed near the volume's first consumer.

use std::collections::HashMap;

use ashlar_csi::v1::{Topology, TopologyRequirement};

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
