//! The web console, against real clusters.

mod actions;
mod backups;
mod browser;
mod failover;
mod fixture;
mod hosts;
mod notifications;
mod security;
mod shared;
mod views;
