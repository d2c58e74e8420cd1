//! The pages that show the cluster. None of them changes it.

pub(crate) mod activity;
pub(crate) mod backups;
pub(crate) mod nodes;
pub(crate) mod notifications;
pub(crate) mod overview;
mod remedies;
pub(crate) mod volumes;
