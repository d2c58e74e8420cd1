//! The handlers, by feature. A feature that `ashlar-control` also has, has the same name here.
//!
//! A feature implements its gRPC service for [`Api`](crate::Api), in `service.rs` if it has several files. Everything
//! else in it is a function that takes `&Api`.

pub(crate) mod backups;
mod cluster;
mod credential_lifetime;
mod credentials;
pub(crate) mod devices;
mod encryption;
mod events;
mod failover;
mod health;
mod hosts;
mod integrity;
mod latency;
mod logins;
pub(crate) mod nodes;
pub(crate) mod notifications;
mod operations;
mod policies;
mod projects;
mod rebalance;
mod replicas;
pub(crate) mod snapshots;
mod statistics;
mod trash;
mod volumes;
