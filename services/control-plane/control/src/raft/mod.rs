//! A sans-I/O Raft member built on raft-rs. It uses no clock, thread, file or socket (CONTROL C8).
//!
//! A single driver owns each [`Member`]. It feeds in ticks ([`Member::tick`]), peer messages ([`Member::receive`]) and
//! requests ([`Member::propose`], [`Member::read`], [`Member::change_members`]). It then calls [`Member::process`],
//! which submits writes and returns outgoing messages and completed requests.
//!
//! | module | contents |
//! |---|---|
//! | [`settings`] | member identity and tuning |
//! | [`storage`] | the persistent storage interface |
//! | [`envelope`] | messages between members |
//! | `member` | the member and its public interface |
//! | `ready` | the Ready loop: persist, send, apply |
//! | `unsynced`, `writes` | what waits for the disk; writes that share a sync |
//! | `log` | the in-memory Raft log |
//! | `startup` | cluster bootstrap and member restart |
//! | `validation` | checks on incoming messages |
//! | `membership` | configuration changes |
//! | `transfer` | transfer of the leadership and of the only vote |
//! | `snapshot` | chunked snapshot transfer |
//! | `pending` | in-flight proposals and reads |
//! | `failure_detector` | peer reachability |
//! | `report_exchange` | delivery of node reports |
//! | `silent_peers` | the nodes whose reports do not arrive |
//! | `address_book` | addresses of members that have moved |
//! | `digest` | state divergence detection |
//! | `repair` | replacing lost storage with a copy of another member's state |
//! | `salvage` | offline state extraction after quorum loss |

pub mod envelope;
pub mod settings;
pub mod storage;

mod address_book;
mod applied_state;
mod digest;
mod divergence;
mod error;
mod failure_detector;
#[cfg(test)]
pub(crate) mod fake_storage;
mod leader_watch;
mod log;
mod member;
mod membership;
mod pending;
mod ready;
mod repair;
mod report_exchange;
mod reports;
mod salvage;
mod silent_peers;
mod snapshot;
mod snapshot_transfers;
mod startup;
mod transfer;
mod unsynced;
mod validation;
mod writes;

pub use crate::report::FollowerStatus;
pub use address_book::{AddressBook, EXCHANGE_INTERVAL};
pub use envelope::{Body, Envelope, Outgoing, Priority};
pub use error::FatalError;
pub use log::Position;
pub use member::{LogSize, Member, ProposeError, RaftStatus, Role, encode_proposal};
pub use membership::{MemberChange, MemberChangeError};
pub use pending::{Completion, Ticket};
pub use ready::Output;
pub use repair::{CopyError, StateCopy, VerifiedCopy};
pub use salvage::{SalvagedState, salvage};
pub use settings::{Identity, Settings, TICK};
pub use snapshot_transfers::SnapshotCounts;
pub use startup::{bootstrap, bootstrap_from_state};
pub use storage::{Storage, StorageFailure};
pub use validation::MessageError;
pub use writes::write_batch;

#[cfg(test)]
mod halt_tests;
#[cfg(test)]
mod scale_tests;
