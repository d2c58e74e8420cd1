//! The commands of `ashlar` that act as an NVMe/TCP host, with the user-space initiator.
//!
//! | module | contents |
//! |---|---|
//! | [`io`] | reading, writing and verifying a namespace |
//! | [`perf`] | the load generator |
//! | [`nvme`] | discovery, Identify data and log pages |
//! | [`attachment`] | the host's NQN and discovery, for `ashlar volume attach` |
//! | `connect`, `identity` | connection options, and the host's NQN |
//! | `earlier_loss` | a loss of writes that precedes a command |
//! | `data_cores` | the threads that do the I/O |

pub mod attachment;
mod connect;
mod data_cores;
mod earlier_loss;
mod identity;
pub mod io;
pub mod nvme;
pub mod perf;

pub use data_cores::DataCores;
