//! Primary-backup replication: orders a volume's I/O and keeps its replicas identical (design §5, §7, PROTOCOL R1–R8,
//! R11, R20).
//!
//! | module | contents |
//! |---|---|
//! | [`shard`] | the unit of ordering: writes, reads, repair, watermarks |
//! | [`peer`] | the interface to one replica of a shard |
//! | [`membership`] | the interface that commits changes to in-sync sets |
//! | `in_sync_set` | one core's view of a segment's in-sync set |
//! | [`recovery`] | resolution of in-doubt writes when a shard opens |
//! | [`resync`] | resync of returning replicas and rebuild of new ones |
//! | [`remote`] | replicas on other nodes: fencing, leases, wire protocol |
//! | [`scrub`] | background verification of all replicas |
//! | [`layout`] | mapping of volume offsets to segments, extents and shards |
//! | [`volume`] | the shards of a volume that one core owns |
//! | [`history`] | a volume's snapshots and ancestors |
//! | [`snapshots`] | taking and deleting snapshots, and flattening clones |
//! | [`status`] | status and counters |
//! | [`timing`] | the time that replicas and their lanes take for host requests |
//!
//! All state is local to one core, and all I/O goes through [`ashlar_io::World`].

mod allocation;
mod block_set;
mod changes;
mod digest;
mod dirty;
#[cfg(test)]
mod fake;
pub mod history;
mod in_sync_set;
pub mod layout;
mod local;
#[cfg(test)]
mod lost_block_tests;
mod member;
pub mod membership;
pub mod peer;
mod range_lock;
mod read_balance;
pub mod recovery;
pub mod remote;
pub mod resync;
#[cfg(test)]
mod rule_tests;
mod runs;
pub mod scrub;
mod sequence;
pub mod shard;
mod slots;
pub mod snapshots;
mod standing;
pub mod status;
pub mod timing;
mod trace;
pub mod volume;

pub use allocation::AllocationCounter;
pub use block_set::BlockSet;
pub use digest::Digest;
pub use dirty::DirtyFlag;
pub use history::{Ancestry, History};
pub use in_sync_set::ReplicaFailure;
pub use layout::{ByteRange, Layout, LayoutError, Piece};
pub use local::LocalPeer;
pub use membership::{InSyncSet, Membership, MembershipError, RemovalReason, ReplicaId};
pub use peer::{Ancestor, ChangedBlocks, LinkEnd, Location, Peer, PeerError, ReplicaReport, Scope, Update};
pub use read_balance::ReadPolicy;
pub use recovery::OpenError;
pub use resync::ResyncError;
pub use shard::{CoreResources, Shard, ShardError, WriteDelay};
pub use snapshots::SnapshotError;
pub use status::LostRange;
pub use trace::Traced;
pub use volume::{OpenParameters, OpenSegment, Volume, VolumeError};
