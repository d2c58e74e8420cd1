//! `ashlar proxmox`: the operations of the storage plugin for Proxmox VE. Each prints one JSON document.

use std::path::PathBuf;

use ashlar_client::exit::{Failure, Outcome};
use ashlar_client::output;
use ashlar_host_tools::attachment::host_nqn;
use ashlar_proto::v1::VolumeSpec;
use ashlar_proxmox::{DiskName, LinuxNode, Node, SnapshotName, Storage, StorageId};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tonic::Status;

use crate::attachments;

/// Options of `ashlar proxmox`.
#[derive(Debug, Args)]
pub(crate) struct ProxmoxArgs {
    /// Name of the storage entry
    #[arg(long, value_name = "ID")]
    storage: StorageId,
    /// Credential file, limited to a project
    #[arg(long, value_name = "FILE")]
    credential: PathBuf,
    /// Directory with the configurations of this node's guests
    #[arg(long, value_name = "DIR", env = "ASHLAR_PROXMOX_NODE_DIRECTORY", default_value = "/etc/pve/local")]
    node_directory: PathBuf,
    /// This host's NQN. Defaults to the one that `ashlar host nqn` prints
    #[arg(long, value_name = "NQN", env = "ASHLAR_HOST_NQN")]
    host_nqn: Option<String>,
    #[command(subcommand)]
    operation: Operation,
}

#[derive(Debug, Args)]
struct PlacementArgs {
    /// Number of replicas
    #[arg(long, value_name = "COUNT")]
    replicas: Option<u32>,
    /// Pool class for the replicas
    #[arg(long)]
    class: Option<String>,
    /// Reserve no space
    #[arg(long)]
    thin: bool,
}

impl PlacementArgs {
    fn spec(&self) -> VolumeSpec {
        VolumeSpec {
            replica_count: self.replicas.unwrap_or_default(),
            class: self.class.clone().unwrap_or_default(),
            thin: self.thin.then_some(true),
            ..VolumeSpec::default()
        }
    }
}

#[derive(Debug, Args)]
struct SnapshotArgs {
    disk: DiskName,
    #[arg(long)]
    snapshot: SnapshotName,
}

/// A disk, or one of its snapshots.
#[derive(Debug, Args)]
struct ContentArgs {
    disk: DiskName,
    #[arg(long)]
    snapshot: Option<SnapshotName>,
}

/// The guest that gets a disk, and the disk's name.
#[derive(Debug, Args)]
struct TargetArgs {
    #[arg(long)]
    vmid: u32,
    /// Defaults to the next unused vm-VMID-disk-N
    #[arg(long)]
    name: Option<DiskName>,
}

#[derive(Debug, Subcommand)]
enum Operation {
    /// Check that the credential works and is limited to a project
    Check,
    /// Print the total, available and used bytes
    Status(PlacementArgs),
    /// List the disks
    List,
    /// Print the size and usage of a disk
    Info { disk: DiskName },
    /// Create a disk
    Allocate {
        #[command(flatten)]
        target: TargetArgs,
        #[arg(long, value_name = "BYTES")]
        size: u64,
        #[command(flatten)]
        placement: PlacementArgs,
    },
    /// Delete the snapshots of a disk, and move it to the trash
    Free { disk: DiskName },
    /// Grow a disk
    Resize {
        disk: DiskName,
        #[arg(long, value_name = "BYTES")]
        size: u64,
    },
    /// Take a snapshot
    Snapshot(SnapshotArgs),
    /// List the snapshots of a disk
    Snapshots { disk: DiskName },
    /// Delete a snapshot
    DeleteSnapshot(SnapshotArgs),
    /// Return a disk to a snapshot, and wait until that is done
    Rollback(SnapshotArgs),
    /// Turn a disk into a template
    Template { disk: DiskName },
    /// Create a linked clone of a template or a snapshot
    Clone {
        #[command(flatten)]
        source: ContentArgs,
        #[arg(long)]
        vmid: u32,
    },
    /// Rename a disk, or give it to another guest
    Rename {
        disk: DiskName,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// Print the path that a device has while it is active
    Path(ContentArgs),
    /// Attach a disk or a snapshot. The node that owns the guest first fences the others
    Activate(ContentArgs),
    /// Detach a disk or a snapshot
    Deactivate(ContentArgs),
}

impl Operation {
    /// Returns the label of errors; see [`Failure::new`].
    fn action(&self) -> String {
        match self {
            Self::Check => "checking the credential".to_owned(),
            Self::Status(_) => "getting the capacity".to_owned(),
            Self::List => "listing the disks".to_owned(),
            Self::Info { disk } => format!("getting disk {disk}"),
            Self::Allocate { target, .. } => format!("allocating a disk for guest {}", target.vmid),
            Self::Free { disk } => format!("freeing disk {disk}"),
            Self::Resize { disk, .. } => format!("resizing disk {disk}"),
            Self::Snapshot(args) => format!("taking snapshot {} of disk {}", args.snapshot, args.disk),
            Self::Snapshots { disk } => format!("listing the snapshots of disk {disk}"),
            Self::DeleteSnapshot(args) => {
                format!("deleting snapshot {} of disk {}", args.snapshot, args.disk)
            }
            Self::Rollback(args) => format!("rolling back disk {} to {}", args.disk, args.snapshot),
            Self::Template { disk } => format!("making a template of disk {disk}"),
            Self::Clone { source, .. } => format!("cloning disk {}", source.disk),
            Self::Rename { disk, .. } => format!("renaming disk {disk}"),
            Self::Path(args) => format!("getting the path of disk {}", args.disk),
            Self::Activate(args) => format!("activating disk {}", args.disk),
            Self::Deactivate(args) => format!("deactivating disk {}", args.disk),
        }
    }

    async fn perform(&self, id: &StorageId, storage: &Storage<impl Node>) -> Result<Value, Status> {
        let done = |()| json!({});
        let path = |args: &ContentArgs| json!({ "path": id.device_path(&args.disk, args.snapshot.as_ref()) });
        Ok(match self {
            Self::Check => json!({ "project": storage.check().await? }),
            Self::Status(args) => json!(storage.capacity(&args.spec()).await?),
            Self::List => json!(storage.list().await?),
            Self::Info { disk } => json!(storage.info(disk).await?),
            Self::Allocate { target, size, placement } => {
                json!(storage.allocate(target.vmid, target.name.as_ref(), *size, &placement.spec()).await?)
            }
            Self::Free { disk } => storage.free(disk).await.map(done)?,
            Self::Resize { disk, size } => json!({ "size": storage.resize(disk, *size).await? }),
            Self::Snapshot(args) => storage.create_snapshot(&args.disk, &args.snapshot).await.map(done)?,
            Self::Snapshots { disk } => json!(storage.list_snapshots(disk).await?),
            Self::DeleteSnapshot(args) => {
                storage.delete_snapshot(&args.disk, &args.snapshot).await.map(done)?
            }
            Self::Rollback(args) => storage.rollback(&args.disk, &args.snapshot).await.map(done)?,
            Self::Template { disk } => json!(storage.make_template(disk).await?),
            Self::Clone { source, vmid } => {
                json!(storage.clone_disk(&source.disk, source.snapshot.as_ref(), *vmid).await?)
            }
            Self::Rename { disk, target } => {
                json!(storage.rename(disk, target.vmid, target.name.as_ref()).await?)
            }
            Self::Path(args) => path(args),
            Self::Activate(args) => {
                match &args.snapshot {
                    Some(snapshot) => storage.activate_snapshot(&args.disk, snapshot).await?,
                    None => storage.activate(&args.disk).await?,
                }
                path(args)
            }
            Self::Deactivate(args) => match &args.snapshot {
                Some(snapshot) => storage.deactivate_snapshot(&args.disk, snapshot).await.map(done)?,
                None => storage.deactivate(&args.disk).await.map(done)?,
            },
        })
    }
}

pub(crate) fn run(args: &ProxmoxArgs) -> Outcome {
    let action = args.operation.action();
    let program = std::env::current_exe().map_err(|error| Failure::file(&action, &error))?;
    let document = attachments::run(&action, async |attacher| {
        let node = LinuxNode {
            attacher,
            credential: args.credential.clone(),
            directory: args.node_directory.clone(),
            host_nqn: host_nqn(args.host_nqn.as_deref())
                .map_err(|failure| Status::failed_precondition(failure.to_string())),
            host_name: attachments::host_name(),
            program,
        };
        let storage = Storage::new(args.storage.clone(), args.credential.clone(), node);
        args.operation.perform(&args.storage, &storage).await
    })?;
    output::print(&format!("{document}\n"))
}
