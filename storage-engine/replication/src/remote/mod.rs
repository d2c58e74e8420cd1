//! Replicas on other cores and nodes (design §7, PROTOCOL R1, R3, R6, R12, R13, R15, M4–M6).
//!
//! | module | contents |
//! |---|---|
//! | `server` | serves the node's replicas to primaries |
//! | `connection` | the server's handshake and its request and response loop |
//! | `fencing` | epoch checks and lease grants on the replica side |
//! | `fenced_peer` | a local replica behind an epoch check |
//! | `route` | a core's way to a lane, which a shard move redirects |
//! | `route_cache` | finds the route of a received request without a search |
//! | `cross_core` | forwards requests to a lane on another core |
//! | `session` | the primary's connection to a replica server |
//! | `greeting` | the primary's side of the handshake |
//! | `lease` | a session's lease, and its renewal beside a congested connection |
//! | `progress` | tells a full connection from a failed one |
//! | `calls` | a session's outstanding requests and unsent commit watermarks |
//! | `backlog` | shares a congested connection among volumes |
//! | `sharing` | a session's probes for the throttles of background traffic |
//! | `peer` | client for a replica on another node |
//! | `node_peer` | dispatch between local and remote replicas |
//! | `message`, `codec`, `layer_codec` | wire messages and their encoding |

mod backlog;
mod calls;
mod codec;
mod connection;
mod cross_core;
mod fenced_peer;
mod fencing;
mod greeting;
mod layer_codec;
mod lease;
mod message;
mod mtu_check;
mod node_peer;
mod peer;
mod progress;
mod route;
mod route_cache;
mod server;
mod session;
mod sharing;

pub use cross_core::{LaneCaller, RegistrationId};
pub use fenced_peer::FencedPeer;
pub use fencing::{LEASE, TakeoverLedger, TakeoverRecord};
pub use message::ShardLocation;
pub use mtu_check::{LinkState, check_mtu};
pub use node_peer::NodePeer;
pub use peer::{RemotePeer, fence};
pub use server::{Identity, ReplicaServer, ServerNode};
pub use session::{Session, SessionActivity};

#[cfg(test)]
mod congestion_tests;
#[cfg(test)]
mod cross_core_tests;
#[cfg(test)]
mod golden;
#[cfg(test)]
mod session_tests;
#[cfg(test)]
mod tests;
