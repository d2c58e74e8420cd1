//! Validation of volume capabilities: access modes and file system types.

use std::collections::BTreeSet;

use ashlar_proto::{PVC_ACCESS_MODES_LABEL, PVC_VOLUME_MODE_LABEL};
use tonic::Status;

use ashlar_csi::v1::VolumeCapability;
use ashlar_csi::v1::volume_capability::access_mode::Mode;
use ashlar_csi::v1::volume_capability::{AccessType, MountVolume};

/// A file system that the driver can create and mount.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FilesystemType {
    pub(crate) name: &'static str,
    /// The smallest device that `mkfs` accepts.
    min_bytes: u64,
}

/// The first is the default.
const FILESYSTEMS: [FilesystemType; 2] =
    [FilesystemType { name: "ext4", min_bytes: 0 }, FilesystemType { name: "xfs", min_bytes: 300 << 20 }];

/// Returns the requested file system, or the default if the request names none.
pub(crate) fn filesystem(mount: &MountVolume) -> Result<FilesystemType, Status> {
    let is_requested = |kind: &FilesystemType| mount.fs_type.is_empty() || mount.fs_type == kind.name;
    FILESYSTEMS.into_iter().find(is_requested).ok_or_else(|| {
        let supported = FILESYSTEMS.map(|kind| kind.name).join(" and ");
        let reason = format!("unsupported file system {}; allowed values are {supported}", mount.fs_type);
        Status::invalid_argument(format!("volume_capability: fs_type: {reason}"))
    })
}

/// How many hosts may attach a volume at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// A single host.
    Exclusive,
    /// Any number of hosts, of which one may write.
    SingleWriter,
    /// Any number of hosts, which must coordinate their own writes.
    Shared,
}

/// Validates a capability and returns whether it allows several hosts to attach the volume.
pub(crate) fn sharing(capability: &VolumeCapability) -> Result<Sharing, Status> {
    let invalid = |reason: &str| Err(Status::invalid_argument(format!("volume_capability: {reason}")));
    let Some(kind) = &capability.access_type else { return invalid("access_type is missing") };
    let mode = capability.access_mode.map(|mode| mode.mode());
    let sharing = match mode {
        None | Some(Mode::Unknown) => return invalid("access_mode is missing or unsupported"),
        Some(
            Mode::SingleNodeWriter
            | Mode::SingleNodeReaderOnly
            | Mode::SingleNodeSingleWriter
            | Mode::SingleNodeMultiWriter,
        ) => Sharing::Exclusive,
        Some(Mode::MultiNodeSingleWriter) => Sharing::SingleWriter,
        Some(Mode::MultiNodeReaderOnly | Mode::MultiNodeMultiWriter) => Sharing::Shared,
    };
    if let AccessType::Mount(mount) = kind {
        filesystem(mount)?;
    }
    match (kind, sharing) {
        (AccessType::Mount(_), Sharing::SingleWriter | Sharing::Shared) if !is_read_only(capability) => {
            invalid("multi-node access modes with a writer require a raw block volume")
        }
        _ => Ok(sharing),
    }
}

/// Returns whether a capability's access mode forbids writing.
pub(crate) fn is_read_only(capability: &VolumeCapability) -> bool {
    let mode = capability.access_mode.map(|mode| mode.mode());
    matches!(mode, Some(Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly))
}

/// Returns whether a capability is for a file system that several hosts read, and that none can therefore create.
pub(crate) fn is_shared_filesystem(capability: &VolumeCapability) -> bool {
    matches!(capability.access_type, Some(AccessType::Mount(_)))
        && sharing(capability).is_ok_and(|sharing| sharing == Sharing::Shared)
}

/// Returns the labels with the modes of the claim that has these capabilities, from which a recovery rebuilds it.
pub(crate) fn claim_labels(capabilities: &[VolumeCapability]) -> [(String, String); 2] {
    let is_block =
        |capability: &VolumeCapability| matches!(capability.access_type, Some(AccessType::Block(_)));
    let volume_mode = if capabilities.iter().any(is_block) { "Block" } else { "Filesystem" };
    let access_mode = |capability: &VolumeCapability| match capability.access_mode.map(|mode| mode.mode()) {
        Some(Mode::MultiNodeMultiWriter) => "ReadWriteMany",
        Some(Mode::MultiNodeReaderOnly) => "ReadOnlyMany",
        Some(Mode::SingleNodeSingleWriter) => "ReadWriteOncePod",
        _ => "ReadWriteOnce",
    };
    let access_modes = Vec::from_iter(BTreeSet::from_iter(capabilities.iter().map(access_mode)));
    [
        (PVC_VOLUME_MODE_LABEL.to_owned(), volume_mode.to_owned()),
        (PVC_ACCESS_MODES_LABEL.to_owned(), access_modes.join(".")),
    ]
}

/// Validates all capabilities and returns the minimum volume size that they require, in bytes.
pub(crate) fn check(capabilities: &[VolumeCapability]) -> Result<u64, Status> {
    if capabilities.is_empty() {
        return Err(Status::invalid_argument("volume_capabilities: at least one is required"));
    }
    let mut min_bytes = 0;
    for capability in capabilities {
        sharing(capability)?;
        if let Some(AccessType::Mount(mount)) = &capability.access_type {
            min_bytes = filesystem(mount)?.min_bytes.max(min_bytes);
        }
    }
    Ok(min_bytes)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use ashlar_csi::v1::volume_capability::{AccessMode, BlockVolume};

    fn capability(kind: AccessType, mode: Mode) -> VolumeCapability {
        VolumeCapability { access_type: Some(kind), access_mode: Some(AccessMode { mode: mode.into() }) }
    }

    #[test]
    fn multi_node_writes_require_raw_block() {
        let mount = || AccessType::Mount(MountVolume::default());
        let block = || AccessType::Block(BlockVolume {});
        for mode in [Mode::SingleNodeWriter, Mode::SingleNodeSingleWriter, Mode::SingleNodeMultiWriter] {
            assert_eq!(sharing(&capability(mount(), mode)).ok(), Some(Sharing::Exclusive));
        }
        assert_eq!(sharing(&capability(block(), Mode::MultiNodeMultiWriter)).ok(), Some(Sharing::Shared));
        assert!(is_shared_filesystem(&capability(mount(), Mode::MultiNodeReaderOnly)));
        assert!(sharing(&capability(mount(), Mode::MultiNodeMultiWriter)).is_err());
        assert!(sharing(&capability(mount(), Mode::MultiNodeSingleWriter)).is_err());
        assert!(sharing(&capability(mount(), Mode::Unknown)).is_err());
        assert!(sharing(&VolumeCapability::default()).is_err());
        assert!(check(&[]).is_err());
    }

    #[test]
    fn filesystem_type_is_validated_and_sets_minimum_size() {
        let with_filesystem = |fs_type: &str| {
            let mount = MountVolume { fs_type: fs_type.to_owned(), ..MountVolume::default() };
            capability(AccessType::Mount(mount), Mode::SingleNodeWriter)
        };
        assert_eq!(check(&[with_filesystem(""), with_filesystem("ext4")]).ok(), Some(0));
        assert_eq!(check(&[with_filesystem("xfs"), with_filesystem("ext4")]).ok(), Some(300 << 20));
        assert!(
            check(&[with_filesystem("btrfs")]).is_err_and(|status| status.message().contains("ext4 and xfs"))
        );
    }
}
