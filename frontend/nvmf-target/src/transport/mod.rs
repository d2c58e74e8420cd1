//! The NVMe/TCP transport, running on the data cores.
//!
//! [`accept`] accepts a connection on the accepting core, where [`tls`] secures it if the host asks for that, and
//! [`handshake`] exchanges ICReq and ICResp and reads Connect.
//!
//! [`placement`] has [`screening`] validate the Connect, runs [`authentication`] if the host has a key, and moves the
//! connection to the core with the fewest queues. There it becomes a [`queue`], driven by [`tasks`]: [`receive`] parses
//! PDUs, [`dispatch`] passes commands to [`commands`], [`admin`] and [`reauthentication`], [`host_data`] and
//! [`transfers`] move their data, and [`outbox`] sends the responses.

mod aborts;
pub(crate) mod accept;
pub(crate) mod acceptors;
mod admin;
mod admission;
mod authentication;
pub(crate) mod batch_limit;
pub(crate) mod binding;
pub(crate) mod budget;
mod capsule;
mod cids;
mod commands;
mod dispatch;
mod error_reports;
mod failed_flush;
pub(crate) mod gather_pool;
mod generated_keys;
pub(crate) mod handshake;
mod holders;
mod host_data;
pub(crate) mod log_limiter;
mod outbox;
mod pending_connection;
pub(crate) mod placement;
pub(crate) mod queue;
mod queue_budgets;
mod reauthentication;
mod receive;
pub(crate) mod round_limit;
mod screening;
mod tasks;
mod tls;
mod transfers;
