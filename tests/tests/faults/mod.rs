//! Jepsen-style test: nodes in separate network namespaces are killed, suspended and partitioned under concurrent I/O,
//! and the history is checked for linearizability (docs/how-to/testing.md).

mod fixture;
mod hosts;
mod latency;
mod linearizability;
mod locality;
mod network;
mod run;
mod schedule;
mod shaped_links;
