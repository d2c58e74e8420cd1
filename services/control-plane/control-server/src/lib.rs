//! The control plane runtime: the Raft driver, peer transport and PKI (design §8).
//!
//! `ashlar-control` contains the sans-I/O logic; this crate adds clocks, threads, files and sockets. The caller
//! supplies the storage backend ([`Settings::open`]).
//!
//! | module | contents |
//! |---|---|
//! | [`plane`] | the [`ControlPlane`] handle, which the other modules extend, and the state of its member |
//! | `membership`, `lifecycle` | creating, joining and leaving a cluster; starting and stopping the member |
//! | `join_check` | the connection checks before a join |
//! | `error` | the errors of those operations |
//! | `storage`, `control_directory` | the databases and their writer thread; archiving and replacing their directory |
//! | `raft_driver` | the thread that owns the Raft member and runs the reconcilers |
//! | `loop_progress` | whether that thread has stopped |
//! | [`runtimes`] | the separation of failover from management work |
//! | `leader` | proposals, reads and forwarding to the leader |
//! | `member_record`, `identity_files` | the member identity file; the two copies of it and of the keyring |
//! | `repair` | replacing damaged databases with a copy from another member |
//! | `state_disk` | how long a sync in the state directory takes |
//! | `rollback_guard` | detection of a rolled-back control directory |
//! | [`recovery`], `split_brain` | backup, restore and recovery from quorum loss |
//! | `clock`, `clock_sampler`, [`timers`] | cluster time; timers that expire together |
//! | [`devices`], `operations` | device drain and drain progress |
//! | `nodes`, `probe` | status of nodes and members |
//! | `health` | observations for the health model |
//! | `upgrade` | feature level checks and upgrade finalization |
//! | [`pki`] | keys, certificates and CA rotation |
//! | [`auth`] | TLS authentication |
//! | [`listener`], [`connection`] | accepting connections, and protocol detection |
//! | [`connection_limits`], `client_shares` | separate connection budgets for Raft, replication and each project |
//! | [`data_links`] | handshake for connections between data cores |
//! | `dialer`, `channels` | outgoing gRPC connections |
//! | `address`, `peer_discovery` | address changes of this and other members |
//! | [`route_table`] | which address of each other member is in use |
//! | `peers`, `wire` | Raft message transport and encoding |
//! | [`metrics`], `raft_counters` | Raft metrics |

pub mod auth;
pub mod clock;
pub mod connection;
pub mod connection_limits;
pub mod data_links;
pub mod devices;
pub mod dialer;
pub mod leader;
pub mod listener;
pub mod metrics;
pub mod pki;
pub mod plane;
pub mod raft_driver;
pub mod recovery;
pub mod route_table;
pub mod runtimes;
pub mod split_brain;
pub mod timers;
pub mod wire;

mod address;
mod channels;
mod client_shares;
mod clock_sampler;
mod control_directory;
mod error;
mod health;
mod identity_files;
mod join_check;
mod lifecycle;
mod loop_progress;
mod member_record;
mod membership;
mod nodes;
mod operations;
mod peer_discovery;
mod peers;
mod probe;
mod raft_counters;
mod repair;
mod rollback_guard;
mod shard_moves;
mod state_disk;
mod storage;
#[cfg(test)]
mod tests;
mod upgrade;

pub use dialer::connect_to_join;
pub use error::ControlPlaneError;
pub use leader::MEMBER_HEADER;
pub use membership::{JoinOptions, token_addresses};
pub use operations::{drain_operations, with_progress};
pub use plane::{ControlPlane, Settings};
pub use raft_driver::RaftError;
pub use rollback_guard::mark_rolled_back;
pub use storage::{DynStorage, OpenStorage};
