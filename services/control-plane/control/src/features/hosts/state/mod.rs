//! The records of hosts, grants and attachments.

pub(super) mod attachment;
pub(super) mod grants;
pub(super) mod host;
