//! The decisions of the storage plugin for Proxmox VE. The plugin's Perl module runs `ashlar proxmox`, which calls one
//! method of [`Storage`] and prints its result.
//!
//! | module | contents |
//! |---|---|
//! | `names` | the names of disks and snapshots in Proxmox and in Ashlar |
//! | `storage` | a storage entry: its credential, its capacity and its disks |
//! | `disks` | allocating, cloning, resizing, renaming and freeing disks, and templates |
//! | `snapshots` | snapshots and rollback |
//! | `activation` | giving a node access to a disk or a snapshot, and fencing the others |
//! | `outage` | waiting for the cluster during an activation |
//! | `node` | the Proxmox node that runs the command: its guests and its devices |

mod activation;
mod disks;
mod names;
mod node;
mod outage;
mod snapshots;
mod storage;

pub use self::names::{DiskName, SnapshotName, StorageId};
pub use self::node::{Access, GuestRole, LinuxNode, Node};
pub use self::snapshots::SnapshotInfo;
pub use self::storage::{Capacity, DiskInfo, Storage, next_step};
