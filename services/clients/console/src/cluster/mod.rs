//! The console's access to the cluster: typed queries, a cache per credential, and failover between members.

mod answer;
mod cache;
mod client;
mod entry;
pub(crate) mod host_access;
mod identity;
mod members;
pub(crate) mod query;
mod reading;
mod standby;
mod verified;

pub(crate) use self::client::{CallerError, Client, Cluster, LOCAL_USER, Mode, expiry_of};
pub(crate) use self::identity::Identity;
pub(crate) use self::query::Query;
pub(crate) use self::reading::{Freshness, Reading};
