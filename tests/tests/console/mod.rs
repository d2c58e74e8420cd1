//! The web console, against real clusters.

mod failover;
mod fixture;
mod security;
mod shared;
