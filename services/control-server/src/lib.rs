//! The control plane runtime: the Raft driver, peer transport and cluster API handlers (design §8).
//!
//! `ashlar-control` contains the sans-I/O logic; this crate adds clocks, threads, files and sockets. The caller
//! supplies the storage backend ([`Settings::open`]).
//!
//! | module | contents |
//! |---|---|
//! | [`plane`] | member lifecycle: bootstrap, join, start, stop |
//! | `raft_driver` | the thread that owns the Raft member and runs the reconcilers |
//! | `leader` | proposals, reads and forwarding to the leader |
//! | `member_record` | the member identity file |
//! | `rollback_guard` | detection of a rolled-back control directory |
//! | [`recovery`], `split_brain` | backup, restore and recovery from quorum loss |
//! | `clock` | cluster time |
//! | [`volumes`] | volume operations |
//! | [`devices`], `operations` | device drain and drain progress |
//! | [`api`] | gRPC handlers |
//! | `pki` | cluster CA and node certificates |
//! | [`auth`], [`roles`] | authentication and authorization |
//! | [`listener`] | connection limits and protocol detection |
//! | [`data_links`] | handshake for connections between data cores |
//! | `dialer`, `channels` | outgoing gRPC connections |
//! | `peers`, `wire` | Raft message transport and encoding |
//! | [`metrics`] | Raft metrics |

pub mod api;
pub mod auth;
pub mod data_links;
pub mod devices;
pub mod listener;
pub mod metrics;
pub mod plane;
pub mod recovery;
pub mod roles;
pub mod volumes;

mod address;
mod channels;
mod clock;
mod dialer;
mod leader;
mod member_record;
mod operations;
mod peers;
mod pki;
mod raft_driver;
mod rollback_guard;
mod split_brain;
mod wire;

pub use dialer::connect_to_join;
pub use leader::MEMBER_HEADER;
pub use plane::{ControlPlane, ControlPlaneError, DynStorage, Settings};
pub use raft_driver::RaftError;
pub use rollback_guard::mark_rolled_back;

// Clients predict the number of voters when they wait for a cluster to become ready.
const _: () = assert!(ashlar_proto::VOTERS_MAX == ashlar_control::reconcile::VOTERS_MAX);
