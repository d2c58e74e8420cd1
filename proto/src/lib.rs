//! The management API (`ashlar.v1`): messages, clients and servers generated from `ashlar/v1/*.proto`, plus error
//! reasons, client connections, readiness checks and trace propagation.

pub mod confirmation;
pub mod credential;
pub mod device_path;
mod json;
pub mod limits;
pub mod login;
pub mod names;
pub mod project;
pub mod readiness;
pub mod reason;
pub mod rpc;
pub mod short_id;
pub mod size;
pub mod text;
pub mod trace;
mod volume_spec;

pub use credential::{SERVER_NAME, root_cause};
pub use json::{decode_request, descriptor_pool, json};

/// Version 1 of the API.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod v1 {
    tonic::include_proto!("ashlar.v1");

    impl std::fmt::Debug for ReceiverSecrets {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("ReceiverSecrets([redacted])")
        }
    }

    impl std::fmt::Debug for BackupSecrets {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("BackupSecrets([redacted])")
        }
    }

    impl std::fmt::Debug for HostKeys {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("HostKeys([redacted])")
        }
    }
}

/// Internal API between control plane members.
pub mod control {
    /// Version 1.
    #[allow(missing_docs, unreachable_pub, clippy::all)]
    pub mod v1 {
        tonic::include_proto!("ashlar.control.v1");
    }
}

/// Serialized `FileDescriptorSet` of both APIs, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = tonic::include_file_descriptor_set!("ashlar");

/// Maximum size of a control plane backup: 100 times the size of one with 10,000 volumes.
pub const BACKUP_BYTES_MAX: usize = 1 << 30;

/// Maximum size of a list of connections: more than 100,000 with NQNs of the maximum length.
pub const CONNECTIONS_BYTES_MAX: usize = 64 << 20;

/// Maximum volume size in bytes.
pub const VOLUME_BYTES_MAX: u64 = 512 << 40;

/// The volume label that holds the name of a Kubernetes PersistentVolumeClaim.
pub const PVC_NAME_LABEL: &str = "pvc-name";

/// The volume label that holds the namespace of that claim.
pub const PVC_NAMESPACE_LABEL: &str = "pvc-namespace";

/// The volume label that holds the `volumeMode` of that claim.
pub const PVC_VOLUME_MODE_LABEL: &str = "pvc-volume-mode";

/// The volume label that holds its `accessModes`, separated by dots.
pub const PVC_ACCESS_MODES_LABEL: &str = "pvc-access-modes";

/// All labels that describe a claim. A copy of a volume does not inherit them.
pub const PVC_LABELS: [&str; 4] =
    [PVC_NAME_LABEL, PVC_NAMESPACE_LABEL, PVC_VOLUME_MODE_LABEL, PVC_ACCESS_MODES_LABEL];

/// The volume label whose value names the one-replica volumes of a project that should be on different nodes.
pub const SPREAD_GROUP_LABEL: &str = "spread-group";

/// The CSI topology key whose value is the name of a Kubernetes node.
pub const NODE_TOPOLOGY_KEY: &str = "csi.ashlar.io/node";

/// The volume label that holds the UID of the backup with which a restore began.
pub const RESTORED_FROM_LABEL: &str = "restored-from";

/// Identifies a Kubernetes PersistentVolumeClaim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeClaim {
    pub namespace: String,
    pub name: String,
}

/// Returns a volume's Kubernetes claim. `label` looks up one of the volume's labels.
pub fn volume_claim(label: impl Fn(&str) -> Option<String>) -> Option<VolumeClaim> {
    let namespace = label(PVC_NAMESPACE_LABEL)?;
    let name = label(PVC_NAME_LABEL)?;
    Some(VolumeClaim { namespace, name })
}

/// Maximum number of cluster addresses of one node. Every other node probes each of them.
pub const CLUSTER_ADDRESSES_MAX: usize = 4;

/// Resource name of the operation that rotates the cluster CA.
pub const ROTATE_CA_OPERATION: &str = "operations/rotate-ca";

/// File name of the API socket in a node's state directory.
pub const SOCKET: &str = "api.sock";
