//! The records of targets, series, backups and restores.

pub(super) mod damage;
pub(super) mod description;
pub(super) mod job;
pub(super) mod restore;
pub(super) mod series;
mod series_index;
