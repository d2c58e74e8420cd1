//! The backup and backup recovery services.
//!
//! Handlers that reach a target run their workflow on the transfer thread, as do the jobs that move the data. See
//! [`ashlar_workflows::backups`] for the path of a backup.

mod recovery;
mod service;
pub(crate) mod target_checks;
