//! The part of the runtime that runs on each data core.
//!
//! A core has three independent roles (PROTOCOL M2–M6). It runs lanes, it owns shards of the volumes for which this
//! node is the primary, and it serves connections from other primaries. Owners and connections reach lanes on any core.
//!
//! | module | contents |
//! |---|---|
//! | `state` | [`DataCore`]: lanes, gates, sessions and the replica server |
//! | `lanes` | attaching, probing and detaching devices; local replicas |
//! | `takeover` | opening and closing a volume as primary |
//! | `unwritten`, `first_writes` | I/O on segments that are not open yet |
//! | `lease_expiry` | evicting replicas whose lease has expired |
//! | `activity` | samples of latency, load and scheduling delay |
//! | `timings` | the time that host requests take, by replica and device |
//! | `resync` | starting resyncs |
//! | `shard_move` | copying a shard and switching to the copy |
//! | `io_gate` | admitting, holding, routing and executing host requests |
//! | `request`, `route` | those requests, and the core that owns each shard |
//! | `write_loss` | which Flushes fail after writes may have been lost |
//! | `encryption` | the cipher of an encrypted volume |
//! | `open_volume` | an open volume and its background tasks |
//! | `symptoms`, `request_ages` | stalls and errors of an open volume, for the health model |
//! | `membership` | requests to change an in-sync set |
//! | `server_node` | the replica server's access to other cores and persisted primary epochs |

mod activity;
mod encryption;
mod first_writes;
mod io_gate;
mod lanes;
mod lease_expiry;
mod membership;
mod open_volume;
mod platform;
mod request;
mod request_ages;
mod resync;
mod route;
mod server_node;
mod shard_move;
mod space_wait;
mod state;
mod symptoms;
mod takeover;
mod timings;
mod unwritten;
mod write_loss;

pub use activity::{CoreActivity, LaneActivity};
pub use ashlar_store::qos::NetworkThrottle;
pub use encryption::Protection;
pub use io_gate::{GateCalls, IoGate};
pub(crate) use lanes::{Deletion, LaneStatus, ProbeFailure, ShardSize};
pub use membership::{CoreMembership, InSyncSets, MemberChange, MembershipRequest};
pub use open_volume::{Eviction, OpenVolume, Peer, Shards};
pub use platform::{
    BufferOf, CoreAddress, CorePlatform, DiskOf, OperationCounts, RequestOf, RequestStage, ThreadTime,
};
pub use request::{Durability, IoError, ShardRequest, ShardResponse};
pub use resync::{OutOfSyncReplica, ResyncPlan};
pub use route::ShardRoute;
pub use server_node::{CoreNode, ServerCalls};
pub(crate) use shard_move::{CopiedBatch, Cutover, ShardMove};
pub use state::{CoreCalls, CoreError, DataCore};
pub use symptoms::Symptoms;
pub use takeover::{ReplicaLocation, SLOW_PEER_GRACE, ShardPlan};
pub use timings::{CoreTimings, PrimaryTimings};
pub use write_loss::{HostController, LossNotice};
