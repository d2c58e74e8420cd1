//! The `[NODE:]PATH` syntax, which names a disk on any node.

use std::fmt;

/// A path, and the node on which it applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DevicePath<'a> {
    /// The node's name or ID, or `None` for the contacted node.
    pub node: Option<&'a str>,
    /// Absolute if there is a node.
    pub path: &'a str,
}

impl<'a> DevicePath<'a> {
    /// Splits off the node. Paths can contain colons too, as those in `/dev/disk/by-path` do.
    pub fn parse(text: &'a str) -> Self {
        match text.split_once(':') {
            Some((node, path)) if !node.is_empty() && !node.contains('/') && path.starts_with('/') => {
                Self { node: Some(node), path }
            }
            _ => Self { node: None, path: text },
        }
    }

    /// Combines two fields of an API message, in which `node` is empty outside a cluster.
    pub fn from_fields(node: &'a str, path: &'a str) -> Self {
        Self { node: (!node.is_empty()).then_some(node), path }
    }
}

impl fmt::Display for DevicePath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            Some(node) => write!(f, "{node}:{}", self.path),
            None => f.write_str(self.path),
        }
    }
}

#[cfg(test)]
#[test]
fn only_a_name_before_an_absolute_path_is_a_node() {
    let by_path = "/dev/disk/by-path/pci-0000:04:00.0-nvme-1";
    for text in [by_path, "a.img", "a:b.img", "disks/a:/b", ":/dev/sdb"] {
        assert_eq!(DevicePath::parse(text), DevicePath { node: None, path: text });
    }
    let remote = DevicePath { node: Some("b"), path: by_path };
    assert_eq!(DevicePath::parse(&remote.to_string()), remote);
}
