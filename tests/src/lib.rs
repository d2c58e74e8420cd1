//! Support library for end-to-end tests (daemons, clusters, QEMU guests), and the repository lints.

pub mod built;
pub mod cluster;
pub mod command;
pub mod console;
pub mod core_spread;
pub mod dissect;
pub mod files;
pub mod guest;
pub mod loop_device;
pub mod metrics;
pub mod minio;
pub mod namespaces;
pub mod node;
pub mod nvmet;
pub mod obsolete_device;
pub mod ports;
pub mod relay;
pub mod replicas;
pub mod seaweedfs;
pub mod shaped_cluster;
pub mod statistics;
pub mod testbed;
pub mod tidy;

use std::path::PathBuf;

/// Returns cargo's target directory, which also holds test logs and scratch files.
#[must_use]
pub fn target_directory() -> PathBuf {
    match std::env::var_os("CARGO_TARGET_DIR") {
        Some(directory) => PathBuf::from(directory),
        None => PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../target")),
    }
}
