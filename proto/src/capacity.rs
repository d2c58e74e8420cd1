//! Estimates the maximum size of a new volume from the free capacity of pools.

use std::collections::BTreeMap;

use crate::v1::Node;

const MIB: u64 = 1 << 20;

/// Maximum volume size in bytes.
pub const VOLUME_BYTES_MAX: u64 = 512 << 40;

/// Returns an upper bound on the size of a new volume, in bytes rounded down to whole MiB, with replicas in distinct
/// failure domains. An empty `class` matches any pool, and an empty `failure_domain` selects the default.
///
/// A volume of this size may still not fit, because segments are placed whole. CheckVolume gives the exact answer.
pub fn max_volume_size(nodes: &[Node], replica_count: u32, failure_domain: &str, class: &str) -> u64 {
    let mut domains: BTreeMap<String, u64> = BTreeMap::new();
    for node in nodes.iter().filter(|node| !node.cordoned && !node.unreachable && node.drain.is_none()) {
        for pool in node.pools.iter().filter(|pool| class.is_empty() || pool.class == class) {
            let domain = match failure_domain {
                "" if nodes.len() == 1 => Some(&pool.uid),
                "" | "node" => Some(&node.uid),
                "device" => Some(&pool.uid),
                key => node.topology.get(key),
            };
            if let Some(domain) = domain {
                *domains.entry(domain.clone()).or_default() +=
                    pool.capacity_bytes.saturating_sub(pool.provisioned_bytes);
            }
        }
    }
    // A failure domain holds at most one replica of each segment, so it contributes at most `bytes`.
    let fits = |bytes: u64| {
        let usable: u128 = domains.values().map(|free| u128::from(*free.min(&bytes))).sum();
        usable >= u128::from(bytes) * u128::from(replica_count)
    };
    let (mut low, mut high) = (0, VOLUME_BYTES_MAX / MIB + 1);
    while low + 1 < high {
        let middle = low.midpoint(high);
        if fits(middle * MIB) { low = middle } else { high = middle }
    }
    low * MIB
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::Pool;

    #[test]
    fn estimate_respects_failure_domains_and_classes() {
        let node = |uid: &str, zone: &str, free: u64| Node {
            uid: uid.to_owned(),
            topology: [("zone".to_owned(), zone.to_owned())].into(),
            pools: vec![Pool {
                uid: format!("{uid}-pool"),
                class: if uid == "b" { "slow" } else { "fast" }.to_owned(),
                capacity_bytes: free * MIB + 10,
                provisioned_bytes: 10,
                ..Pool::default()
            }],
            ..Node::default()
        };
        let nodes = [node("a", "x", 100), node("b", "x", 40), node("c", "y", 30)];
        let max_mib_in_class =
            |replica_count, class| max_volume_size(&nodes, replica_count, "node", class) / MIB;
        let max_mib = |replica_count, domain| max_volume_size(&nodes, replica_count, domain, "") / MIB;
        assert_eq!(max_mib(1, "node"), 170);
        assert_eq!(
            max_mib(2, "node"),
            70,
            "the largest node holds one replica and the others share the second"
        );
        assert_eq!(max_mib(3, "node"), 30);
        let mut single = node("a", "x", 100);
        single.pools.extend(node("d", "x", 60).pools);
        assert_eq!(max_volume_size(&[single.clone()], 2, "", "") / MIB, 60, "one node: device");
        assert_eq!(max_volume_size(&[single, node("c", "y", 30)], 2, "", "") / MIB, 30, "two nodes: node");
        assert_eq!(max_mib(2, "zone"), 30);
        assert_eq!(max_mib(1, "rack"), 0, "no node has a rack label");
        assert_eq!(
            (max_mib_in_class(1, "fast"), max_mib_in_class(2, "fast"), max_mib_in_class(2, "slow")),
            (130, 30, 0)
        );
    }
}
