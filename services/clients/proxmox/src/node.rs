//! The Proxmox node that runs the command: which guests it owns, and its block devices.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use ashlar_attach::host::Host;
use ashlar_attach::io_error;
use ashlar_attach::persistent::{
    AttachRequest, Attached, Attacher, Cluster, DetachRequest, Endpoint, Lifetime, Mkfs, link_by_name,
};
use ashlar_client::output;
use ashlar_proto::v1::Volume;
use tonic::Status;
use uuid::Uuid;

/// What a node is to a guest. Proxmox keeps each guest's configuration in the directory of exactly one node, and moves
/// it only when the guest migrates or its node is considered dead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestRole {
    /// It has the configuration, so no other node may run the guest.
    Owner,
    /// It has the configuration during a migration, as the source or already as the target. The other of the two needs
    /// the disks as well.
    Migrating,
    /// It does not have the configuration, like the target at the start of a live migration.
    Other,
}

impl GuestRole {
    /// Finds the role of a node in its directory of Proxmox's cluster file system. Fails if that is not mounted, so
    /// that an owner never skips the fence.
    fn read(directory: &Path, guest: u32) -> Result<Self, Status> {
        let metadata = fs::metadata(directory).map_err(io_error(format!("read {}", directory.display())))?;
        // A node that is cut off still sees the guests that HA has moved away, and would fence their new owner.
        if metadata.permissions().readonly() {
            return Err(Status::unavailable(
                "this node has no quorum in the Proxmox VE cluster, so it cannot tell whether it owns the guest; \
                 check `pvecm status`",
            ));
        }
        for kind in ["qemu-server", "lxc"] {
            let path = directory.join(format!("{kind}/{guest}.conf"));
            match fs::read(&path) {
                Ok(text) => return Ok(Self::with_configuration(&String::from_utf8_lossy(&text))),
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(io_error(format!("read {}", path.display()))(error)),
            }
        }
        Ok(Self::Other)
    }

    /// Returns the role of the node that has this configuration.
    fn with_configuration(text: &str) -> Self {
        // Sections in brackets follow the current settings, and describe snapshots and pending changes.
        let mut current = text.lines().take_while(|line| !line.starts_with('['));
        let is_migrating = current.any(|line| line.strip_prefix("lock:").map(str::trim) == Some("migrate"));
        if is_migrating { Self::Migrating } else { Self::Owner }
    }
}

/// Whether a node may write to a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    ReadWrite,
    ReadOnly,
}

/// What a storage entry needs from the node on which it is used.
pub trait Node {
    /// Returns the NQN with which the node identifies itself to the API.
    fn host_nqn(&self) -> Result<String, Status>;

    fn role(&self, guest: u32) -> Result<GuestRole, Status>;

    /// Attaches a volume beside any other hosts, unless it is attached. Returns when its device exists.
    fn attach(&self, volume: &Volume, access: Access) -> impl Future<Output = Result<(), Status>>;

    /// Detaches the volume with this name, if it is attached. Fails while its device is in use.
    fn detach(&self, name: &str) -> impl Future<Output = Result<(), Status>>;

    /// Returns the size of a volume's device, or `None` if it is not connected.
    fn device_bytes(&self, volume: &Volume) -> Result<Option<u64>, Status>;
}

/// A node that attaches volumes with the kernel's driver.
#[derive(Debug)]
pub struct LinuxNode<'a, H, C> {
    pub attacher: &'a Attacher<H, C>,
    pub credential: PathBuf,
    /// The node's directory in Proxmox's cluster file system.
    pub directory: PathBuf,
    /// An error matters only to the operations that attach or detach.
    pub host_nqn: Result<String, Status>,
    pub host_name: String,
    /// The absolute path of the `ashlar` binary.
    pub program: PathBuf,
}

impl<H: Host, C: Cluster> Node for LinuxNode<'_, H, C> {
    fn host_nqn(&self) -> Result<String, Status> {
        self.host_nqn.clone()
    }

    fn role(&self, guest: u32) -> Result<GuestRole, Status> {
        GuestRole::read(&self.directory, guest)
    }

    async fn attach(&self, volume: &Volume, access: Access) -> Result<(), Status> {
        let name = &volume.display_name;
        let request = AttachRequest {
            // Given the name, the attacher takes the link from a deleted or renamed volume that had it before.
            volume: name.clone(),
            endpoint: Endpoint::Chosen(self.credential.clone()),
            host_nqn: self.host_nqn()?,
            host_name: self.host_name.clone(),
            program: self.program.clone(),
            // An exclusive attachment would keep out the target of a live migration.
            is_shared: true,
            is_read_only: access == Access::ReadOnly,
            is_for_guest: true,
            lifetime: Lifetime::UntilReboot,
            mount: None,
            mount_flags: Vec::new(),
            mkfs: Mkfs::Never,
        };
        let Attached { record, warnings, .. } = self.attacher.attach(&request).await?;
        for warning in warnings {
            output::note(&format!("ashlar: warning: {warning}"));
        }
        let link = link_by_name(name);
        if record.volume.to_string() != volume.uid || record.device() != link {
            return Err(Status::aborted(format!("{link} belongs to another volume; try again")));
        }
        Ok(())
    }

    async fn detach(&self, name: &str) -> Result<(), Status> {
        let request = DetachRequest {
            volume: name.to_owned(),
            endpoint: Endpoint::Chosen(self.credential.clone()),
            host_nqn: self.host_nqn()?,
            is_forced: false,
        };
        self.attacher.detach(&request).await.map(drop)
    }

    fn device_bytes(&self, volume: &Volume) -> Result<Option<u64>, Status> {
        let id = Uuid::parse_str(&volume.uid).map_err(|error| {
            Status::internal(format!("the cluster returned an invalid volume ID: {error}"))
        })?;
        Ok(self.attacher.disk(id)?.map(|disk| disk.bytes))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn node_owns_the_guests_in_its_directory_only_while_it_has_a_quorum() {
        let root = tempfile::tempdir().expect("create temp directory");
        let directory = root.path();
        for (kind, guest) in [("qemu-server", 100), ("lxc", 101)] {
            fs::create_dir(directory.join(kind)).expect("create directory");
            fs::write(directory.join(format!("{kind}/{guest}.conf")), "cores: 2\n").expect("write file");
            assert_eq!(GuestRole::read(directory, guest).ok(), Some(GuestRole::Owner));
        }
        assert_eq!(GuestRole::read(directory, 10).ok(), Some(GuestRole::Other));
        assert!(GuestRole::read(&directory.join("unmounted"), 100).is_err());

        let set_mode = |mode| fs::set_permissions(directory, fs::Permissions::from_mode(mode));
        set_mode(0o555).expect("remove the quorum");
        assert!(GuestRole::read(directory, 100).is_err());
        set_mode(0o755).expect("allow the cleanup");
    }

    #[test]
    fn only_a_current_migration_lock_suspends_ownership() {
        for (text, role) in [
            ("", GuestRole::Owner),
            ("cores: 2\nlock: backup\n", GuestRole::Owner),
            ("#lock: migrate\ncores: 2\n", GuestRole::Owner),
            ("cores: 2\n\n[old]\nlock: migrate\n", GuestRole::Owner),
            ("cores: 2\nlock: migrate\n\n[old]\ncores: 1\n", GuestRole::Migrating),
        ] {
            assert_eq!(GuestRole::with_configuration(text), role, "{text}");
        }
    }
}
