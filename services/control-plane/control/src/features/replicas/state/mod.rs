//! What is known about the data of replicas, and of the caches in front of them.

pub(super) mod cache;
pub(super) mod latest_data;
pub(super) mod unflushed;
