//! The NUMA nodes of CPUs, block devices and network interfaces, as reported by sysfs.
//!
//! Locality only affects performance, so every lookup returns `None` instead of an error. Lookups block briefly.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use crate::sys;

/// Maximum number of stacked virtual devices to follow, such as a bridge on a VLAN on a bond.
const STACK_DEPTH_MAX: u32 = 4;

/// The kernel's number of a NUMA node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NumaNode(pub u16);

/// A sysfs tree to look up NUMA nodes in.
#[derive(Debug, Clone)]
pub struct Topology {
    root: PathBuf,
}

impl Topology {
    /// Returns the topology of this machine.
    pub fn system() -> Self {
        Self::at("/sys")
    }

    /// Returns the topology described by the sysfs tree at `root`.
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    pub fn cpu_node(&self, cpu: usize) -> Option<NumaNode> {
        entries(&self.root.join(format!("devices/system/cpu/cpu{cpu}")))
            .find_map(|entry| name_after(&entry, "node")?.parse().ok().map(NumaNode))
    }

    pub fn block_device_node(&self, major: u32, minor: u32) -> Option<NumaNode> {
        device_node(&self.root.join(format!("dev/block/{major}:{minor}")), STACK_DEPTH_MAX)
    }

    /// Returns the node of a network interface.
    pub fn interface_node(&self, name: &str) -> Option<NumaNode> {
        device_node(&self.root.join("class/net").join(name), STACK_DEPTH_MAX)
    }

    /// Returns this machine's IP addresses whose interfaces have a known node.
    pub fn address_nodes(&self) -> BTreeMap<IpAddr, NumaNode> {
        let addresses = sys::interface_addresses().into_iter();
        addresses.filter_map(|(name, address)| Some((address, self.interface_node(&name)?))).collect()
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    // An unreadable directory counts as empty, and unreadable entries are skipped.
    let entries = fs::read_dir(directory).into_iter().flatten();
    entries.flatten().map(|entry| entry.path())
}

fn name_after<'a>(path: &'a Path, prefix: &str) -> Option<&'a str> {
    path.file_name()?.to_str()?.strip_prefix(prefix)
}

/// Returns the node of a device's bus or, for a virtual device, the node that all its underlying devices share.
fn device_node(link: &Path, depth: u32) -> Option<NumaNode> {
    let mut device = link.canonicalize().ok()?;
    if let Some(text) =
        device.ancestors().find_map(|parent| fs::read_to_string(parent.join("numa_node")).ok())
    {
        // The kernel reports an unknown node as -1.
        return text.trim().parse().ok().map(NumaNode);
    }
    if device.join("partition").exists() {
        device.pop();
    }
    let interfaces = entries(&device).filter(|entry| name_after(entry, "lower_").is_some());
    // With native NVMe multipath, a namespace belongs to a virtual subsystem that links to its controllers.
    let controllers = entries(device.parent()?)
        .filter(|entry| name_after(entry, "nvme").is_some_and(|number| number.parse::<u32>().is_ok()));
    let underlying = interfaces.chain(controllers).chain(entries(&device.join("slaves")));
    let mut nodes = underlying.map(|lower| device_node(&lower, depth.checked_sub(1)?));
    let first = nodes.next()??;
    nodes.all(|node| node == Some(first)).then_some(first)
}

#[cfg(test)]
pub(crate) mod tests {
    use tempfile::TempDir;

    use super::*;

    fn link(root: &TempDir, from: &str, to: &str) {
        let from = root.path().join(from);
        let to = root.path().join(to);
        fs::create_dir_all(from.parent().expect("path has a parent")).expect("create directory");
        fs::create_dir_all(&to).expect("create directory");
        std::os::unix::fs::symlink(to, from).expect("create link");
    }

    /// Creates a sysfs tree with four sockets. Socket `n` has CPUs `n` and `n + 4`, disk `259:n` and interface `ethn`.
    pub(crate) fn four_sockets() -> TempDir {
        let root = TempDir::new().expect("create directory");
        for n in 0..4 {
            for cpu in [n, n + 4] {
                link(
                    &root,
                    &format!("devices/system/cpu/cpu{cpu}/node{n}"),
                    &format!("devices/system/node/node{n}"),
                );
            }
            link(&root, &format!("dev/block/259:{n}"), &format!("devices/pci{n}/nvme/nvme{n}/nvme{n}n1"));
            link(&root, &format!("class/net/eth{n}"), &format!("devices/pci{n}/net/eth{n}"));
            fs::write(root.path().join(format!("devices/pci{n}/numa_node")), format!("{n}\n"))
                .expect("write");
        }
        root
    }

    #[test]
    fn physical_devices_are_on_the_node_of_their_bus() {
        let root = four_sockets();
        let topology = Topology::at(root.path());
        assert_eq!(topology.cpu_node(6), Some(NumaNode(2)));
        assert_eq!(topology.cpu_node(8), None);
        assert_eq!(topology.block_device_node(259, 3), Some(NumaNode(3)));
        assert_eq!(topology.interface_node("eth1"), Some(NumaNode(1)));
        fs::write(root.path().join("devices/pci1/numa_node"), "-1\n").expect("write");
        assert_eq!(topology.interface_node("eth1"), None);
    }

    #[test]
    fn virtual_devices_are_on_the_common_node_of_their_underlying_devices() {
        let root = four_sockets();
        let topology = Topology::at(root.path());
        link(&root, "devices/virtual/nvme-subsys0/nvme2", "devices/pci2/nvme/nvme2");
        link(&root, "dev/block/253:0/slaves/nvme2n1", "devices/virtual/nvme-subsys0/nvme2n1");
        assert_eq!(topology.block_device_node(253, 0), Some(NumaNode(2)));
        link(&root, "class/net/lo/lower_eth3", "class/net/eth3");
        assert_eq!(topology.address_nodes().get(&IpAddr::from([127, 0, 0, 1])), Some(&NumaNode(3)));
        link(&root, "class/net/lo/lower_eth0", "class/net/eth0");
        assert_eq!(topology.interface_node("lo"), None);
    }
}
