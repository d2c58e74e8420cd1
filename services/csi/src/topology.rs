//! Topology labels. Volumes are accessible from every host, so topology is only a preference: where possible, one
//! replica and the primary are placed near the volume's first consumer.

use std::collections::HashMap;

use ashlar_csi::v1::{Topology, TopologyRequirement};

/// Parses a `KEY=VALUE` label from the command line.
pub(crate) fn parse(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() && !value.is_empty() => Ok((key.to_owned(), value.to_owned())),
        Some((key, "")) if !key.is_empty() => Err(format!(
            "{key} has no value; check that the node has this label and that Kubernetes is 1.35 or newer"
        )),
        _ => Err("expected KEY=VALUE".to_owned()),
    }
}

/// Converts the CSI topology preference to Ashlar labels by removing key prefixes: `topology.kubernetes.io/zone`
/// becomes `zone`.
pub(crate) fn preferred(requirement: Option<TopologyRequirement>) -> HashMap<String, String> {
    // The first preference is the topology of the node selected for the pod.
    let first = requirement.and_then(|requirement| requirement.preferred.into_iter().next());
    let Topology { segments } = first.unwrap_or_default();
    let strip_prefix = |(key, value): (String, String)| {
        let name = key.rsplit('/').next().unwrap_or_default().to_owned();
        (!name.is_empty() && !value.is_empty()).then_some((name, value))
    };
    segments.into_iter().filter_map(strip_prefix).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_requires_key_and_value() {
        let label = parse("topology.kubernetes.io/zone=a").expect("parse label");
        assert_eq!(label, ("topology.kubernetes.io/zone".to_owned(), "a".to_owned()));
        assert!(parse("zone=").is_err_and(|reason| reason.contains("zone has no value")));
        assert!(parse("zone").is_err() && parse("=a").is_err());
    }
}
