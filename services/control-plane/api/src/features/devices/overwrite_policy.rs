//! Decides what a forced format may destroy (CONTROL C59).
//!
//! The exclusive claim already protects a disk that this kernel knows to be in use. It knows nothing of a second path
//! to the same disk, or of another server in a shared enclosure, so the superblock is checked too.

use std::collections::BTreeMap;

use ashlar_io::{Bug, Bugs};
use ashlar_reactor::file::FileKind;
use ashlar_store::device::{Signature, Signatures};

/// How the request has reached the node that has the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// Through its local socket, so the caller has access to the node's files anyway.
    Socket,
    /// With a credential, or forwarded by another node.
    Network,
}

/// What may be done to a file or block device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Overwrite,
    /// It is a file of unknown purpose, and may be formatted only if it is blank.
    RequireBlank,
    /// A node is using it.
    InUse {
        device: String,
        node: String,
    },
}

#[derive(Debug)]
pub(crate) struct OverwritePolicy {
    pub(crate) caller: Caller,
    /// The node of each device that is attached to a live node, by device ID.
    pub(crate) devices_in_use: BTreeMap<String, String>,
    pub(crate) bugs: Bugs,
}

impl OverwritePolicy {
    /// Decides on a file or block device that has the superblocks in `found`.
    pub(crate) fn decide(&self, kind: FileKind, found: &Signatures) -> Verdict {
        let ignores_use = cfg!(debug_assertions) && self.bugs.contains(Bug::FormatDeviceInUse);
        for signature in found.values() {
            if let Signature::Ashlar(id) = signature
                && !ignores_use
                && let Some(node) = self.devices_in_use.get(&id.to_string())
            {
                return Verdict::InUse { device: id.to_string(), node: node.clone() };
            }
        }
        // The daemon can write to its own state, and to the backups in directory targets.
        if self.caller == Caller::Network && kind != FileKind::BlockDevice && found.is_empty() {
            return Verdict::RequireBlank;
        }
        Verdict::Overwrite
    }
}

#[cfg(test)]
mod tests {
    use ashlar_store::format::DeviceId;
    use uuid::Uuid;

    use super::*;

    const USED: DeviceId = DeviceId(Uuid::from_u128(1));
    const UNUSED: DeviceId = DeviceId(Uuid::from_u128(2));

    fn decide(caller: Caller, kind: FileKind, signature: Option<Signature>) -> Verdict {
        let bugs = std::env::var("ASHLAR_BUGS").unwrap_or_default().parse().expect("ASHLAR_BUGS names bugs");
        let devices_in_use = BTreeMap::from([(USED.to_string(), "b".to_owned())]);
        OverwritePolicy { caller, devices_in_use, bugs }.decide(kind, &(0..).zip(signature).collect())
    }

    #[test]
    fn device_in_use_is_never_overwritten() {
        for caller in [Caller::Socket, Caller::Network] {
            let verdict = decide(caller, FileKind::BlockDevice, Some(Signature::Ashlar(USED)));
            let expected = Verdict::InUse { device: USED.to_string(), node: "b".to_owned() };
            assert_eq!(verdict, expected, "a device in use would be formatted (C59)");
            assert_eq!(
                decide(caller, FileKind::BlockDevice, Some(Signature::Ashlar(UNUSED))),
                Verdict::Overwrite
            );
        }
    }

    #[test]
    fn only_a_local_caller_overwrites_other_files() {
        assert_eq!(decide(Caller::Network, FileKind::Regular, None), Verdict::RequireBlank);
        assert_eq!(decide(Caller::Socket, FileKind::Regular, None), Verdict::Overwrite);
        assert_eq!(decide(Caller::Network, FileKind::BlockDevice, None), Verdict::Overwrite);
        assert_eq!(
            decide(Caller::Network, FileKind::Regular, Some(Signature::Ashlar(UNUSED))),
            Verdict::Overwrite
        );
    }
}
