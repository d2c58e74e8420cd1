//! The wording of settings and states, which the CLI and the console share.

pub mod backup;
pub mod backup_target;
pub mod capacity;
pub mod device;
pub mod event;
pub mod health;
pub mod latency;
pub mod node;
pub mod operation;
pub mod policy;
pub mod receiver;
pub mod spec;
pub mod volume;
