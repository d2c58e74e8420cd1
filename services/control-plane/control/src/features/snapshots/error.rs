//! Reasons for refusing a request because of snapshots or clones.

use serde::{Deserialize, Serialize};

use super::{ANCESTORS_MAX, Access, GROUP_VOLUMES_MAX, SNAPSHOTS_MAX};
use crate::hosts::{ANY_HOST, HostAttachment};
use crate::nodes::PinnedVolumes;
use crate::size::Size;

/// Says that `host`, an entry in a volume's list of hosts, has access to it, and how to end that.
fn explain_access(volume: &str, host: &str) -> String {
    if let Some(HostAttachment { name, .. }) = HostAttachment::parse(host) {
        return format!("it is attached to host {name}; run `ashlar volume detach {volume}` there");
    }
    let host = if host == ANY_HOST { "any host".to_owned() } else { format!("host {host}") };
    format!("{host} has access to it; unmount it, then run `ashlar volume revoke {volume} --all`")
}

/// Returns how to end the dependency of a clone on its source. `access` is `None` if the clone has no head.
fn unlink_remedy(access: Option<Access>) -> &'static str {
    match access {
        Some(Access::ReadWrite) => "flatten or delete the clone",
        Some(Access::ReadOnly) => "delete the clone",
        None => {
            "delete the snapshots from before the clone was deleted, and their clones; if `ashlar operation list` \
             shows that a snapshot is being copied, wait for that instead"
        }
    }
}

/// A request conflicts with a rule for snapshots or clones. All fields of type `String` are display names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SnapshotError {
    /// The volume has reached [`SNAPSHOTS_MAX`].
    #[error(
        "cannot snapshot volume {0}: it has {SNAPSHOTS_MAX} snapshots, including deleted ones that have clones; \
         delete snapshots or flatten clones"
    )]
    TooManySnapshots(String),
    /// The group is empty or exceeds [`GROUP_VOLUMES_MAX`].
    #[error("cannot snapshot {0} volumes together: a group must have 1 to {GROUP_VOLUMES_MAX}")]
    GroupSize(usize),
    /// A clone of the snapshot would exceed [`ANCESTORS_MAX`].
    #[error(
        "cannot snapshot volume {0}: it is the result of {ANCESTORS_MAX} nested clones, which is the limit; \
         run `ashlar volume flatten {0}`, which waits until that is resolved"
    )]
    TooManyAncestors(String),
    /// A pool has too little unprovisioned capacity.
    #[error(
        "volume {volume} needs another {} in pool {pool} to stay fully writable, but only {} is unprovisioned; \
         delete snapshots or volumes, add a device, or make reserved volumes thin with `--provisioning thin`",
        Size(*needed_bytes),
        Size(*free_bytes)
    )]
    NoSpace {
        volume: String,
        pool: String,
        /// The bytes that the request would provision.
        needed_bytes: u64,
        /// The pool's unprovisioned bytes.
        free_bytes: u64,
    },
    /// With a thin snapshot, the volume's writes could fail almost at once. Only found when planning.
    #[error(
        "cannot snapshot volume {volume}: its later writes need space in pool {pool}, but only {} is unreserved and \
         free, and at least {} is required; delete snapshots or volumes, or add a device",
        Size(*free_bytes),
        Size(*needed_bytes)
    )]
    NoHeadroom {
        volume: String,
        pool: String,
        /// The required headroom in bytes.
        needed_bytes: u64,
        /// The bytes that the volume could certainly allocate.
        free_bytes: u64,
    },
    /// The snapshot of a backup would be released at once (BACKUP B16).
    #[error(
        "cannot take a snapshot for a backup of volume {volume}: pool {pool} is full, with only {} free where it is \
         fullest; free space or add a device, or back up an existing snapshot with --snapshot",
        Size(*free_bytes)
    )]
    NoSpaceForBackup {
        volume: String,
        /// The name of the pool.
        pool: String,
        /// The bytes that are left on its fullest device, or in the space that snapshots share if that is less.
        free_bytes: u64,
    },
    /// The families of a segment could not be divided among the devices of a pool.
    #[error(
        "volume {volume} would not stay fully writable in pool {pool}: with its snapshots, sources and clones it needs \
         {families} x {}, each on a single device, and the largest device has {} usable; delete snapshots, flatten or \
         delete clones, or add a device with at least {} usable",
        Size(*family_bytes),
        Size(*device_bytes),
        Size(*family_bytes)
    )]
    FamilyTooLarge {
        volume: String,
        pool: String,
        /// The number of families.
        families: u64,
        /// The bytes that each would have provisioned.
        family_bytes: u64,
        /// The most bytes that can be provisioned on one device of the pool.
        device_bytes: u64,
    },
    /// A pool would exceed [`clone_shards_max`](super::clone_shards_max).
    #[error(
        "cannot create volume {volume}: the clones in pool {pool} would have {shards} shards (normally 32 \
         per 32 GiB), and the limit for its capacity is {max}; delete clones in that pool, or flatten writable clones"
    )]
    TooManyClones {
        /// The new clone.
        volume: String,
        pool: String,
        /// The number of shards with ancestors, including the new ones.
        shards: u64,
        /// The pool's limit.
        max: u64,
    },
    /// The volume has no primary to make the cut.
    #[error("cannot snapshot volume {0}: it has no primary; try again when it is available")]
    NoPrimary(String),
    #[error("snapshot {snapshot} of volume {volume} is still being taken; try again when it is ready")]
    Pending {
        volume: String,
        /// The pending snapshot.
        snapshot: String,
    },
    /// The source of a clone is being flattened.
    #[error(
        "cannot clone a snapshot of volume {0} while it is being flattened; try again after \
         `ashlar volume flatten {0}` has returned"
    )]
    Flattening(String),
    /// The volume's contents are incomplete until a revert has finished.
    #[error(
        "volume {0} cannot be attached or snapshotted while it is being reverted; wait until `ashlar operation list` \
         no longer shows the revert"
    )]
    Reverting(String),
    /// The volume is a read-only clone.
    #[error(
        "volume {0} is a read-only clone and cannot be changed, flattened, snapshotted or cloned; clone its source \
         snapshot instead"
    )]
    ReadOnly(String),
    /// A host has access to the volume, or may still have I/O in flight.
    #[error("cannot replace the contents of volume {volume}: {}", explain_access(volume, host))]
    Attached {
        volume: String,
        /// One of the hosts.
        host: String,
    },
    /// The volume to flatten is an ancestor itself.
    #[error(
        "cannot flatten volume {volume}: volume {clone} is a clone of it; first {}",
        unlink_remedy(*access)
    )]
    HasClones {
        volume: String,
        /// One of its clones.
        clone: String,
        /// The kind of the clone, which determines the remedy.
        access: Option<Access>,
    },
    /// A clone would have more replicas than its source, or another failure domain, pool class or node.
    #[error(
        "volume {clone} shares the pools of its source {volume}, so it needs the same failure domain and pool class, \
         and cannot have more replicas or a pin that its source lacks; change the other volume first, or {}",
        unlink_remedy(*access)
    )]
    SharedPlacement {
        /// The source.
        volume: String,
        clone: String,
        /// The kind of the clone, which determines the remedy.
        access: Option<Access>,
    },
    /// The pin of a source cannot change, because pinned clones would have to move with it.
    #[error(
        "cannot change the pin of volume {volume}: it is the source of {clones}; first {}",
        clones.remedy()
    )]
    PinnedClones {
        /// The source.
        volume: String,
        clones: Box<PinnedVolumes>,
    },
    /// A replica holds blocks that an in-sync replica of a clone inherits.
    #[error(
        "cannot discard the replica of volume {volume} in pool {pool}: its clone {clone} depends on it; move, \
         recover, flatten or delete the clone first"
    )]
    ReplicaHasClone {
        /// The source.
        volume: String,
        pool: String,
        clone: String,
    },
    /// A replica of a clone cannot be placed in a pool, or join there.
    #[error("the source of volume {volume} is not in sync in pool {pool}; try again after its resync")]
    SourceNotInSync {
        /// The clone.
        volume: String,
        pool: String,
    },
}
