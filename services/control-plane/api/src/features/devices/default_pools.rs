//! Chooses the pool of a device that is added without one (decision 52).
//!
//! A replica is spread over the devices of one pool, so fewer pools use a machine better. But a pool holds only one
//! replica of a segment. A node in a cluster therefore puts all devices of a medium into one pool. A node on its own
//! fills two, which can mirror each other.

use ashlar_volume::status::DeviceStatus;

/// Whether a node can mirror to others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deployment {
    SingleNode,
    Cluster,
}

/// Returns the pool for a device of `medium` at `path`, given the node's other `devices`.
pub(crate) fn default_pool(
    devices: &[DeviceStatus],
    path: &str,
    medium: &str,
    deployment: Deployment,
) -> String {
    if let Some(predecessor) = devices.iter().find(|device| device.path == path) {
        return predecessor.pool.clone();
    }
    let first = format!("auto-{medium}-1");
    let second = format!("auto-{medium}-2");
    if rank(devices, &second, deployment) < rank(devices, &first, deployment) { second } else { first }
}

/// Orders pools by their need for another device, the greatest first. The smaller pool limits the mirrors. Between
/// equal ones, the fuller needs the device more.
fn rank(devices: &[DeviceStatus], pool: &str, deployment: Deployment) -> (bool, u64, u64) {
    let in_pool = || devices.iter().filter(|device| device.pool == pool);
    let attached = || in_pool().filter(|device| device.missing_since_s.is_none());
    let free_bytes: u64 = attached().map(|device| device.free_bytes).sum();
    let is_unneeded = deployment == Deployment::Cluster && in_pool().next().is_none();
    let used_bytes: u64 = attached().map(|device| device.used_bytes).sum();
    (is_unneeded, free_bytes + used_bytes, free_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds devices of the given media and sizes, and returns their pools.
    fn add(devices: &mut Vec<DeviceStatus>, new: &[(&str, u64)], deployment: Deployment) -> Vec<String> {
        let mut pools = Vec::new();
        for &(medium, free_bytes) in new {
            let path = format!("/dev/disk{}", devices.len());
            let pool = default_pool(devices, &path, medium, deployment);
            devices.push(DeviceStatus { path, pool: pool.clone(), free_bytes, ..DeviceStatus::default() });
            pools.push(pool.replace("auto-", ""));
        }
        pools
    }

    #[test]
    fn single_node_balances_two_pools_for_each_medium_and_keeps_them_in_a_cluster() {
        let mut devices = vec![DeviceStatus { pool: "pool-1".to_owned(), ..DeviceStatus::default() }];
        let pools =
            add(&mut devices, &[("nvme", 8), ("nvme", 4), ("hdd", 9), ("nvme", 4)], Deployment::SingleNode);
        assert_eq!(pools, ["nvme-1", "nvme-2", "hdd-1", "nvme-2"]);
        assert_eq!(
            add(&mut devices, &[("nvme", 4), ("nvme", 4), ("hdd", 9)], Deployment::Cluster),
            ["nvme-1", "nvme-2", "hdd-1"]
        );
    }

    #[test]
    fn new_device_goes_to_the_pool_that_has_lost_one() {
        let mut devices = Vec::new();
        add(&mut devices, &[("ssd", 4); 4], Deployment::SingleNode);
        devices[3].missing_since_s = Some(1);
        assert_eq!(add(&mut devices, &[("ssd", 4)], Deployment::SingleNode), ["ssd-2"]);
    }
}
