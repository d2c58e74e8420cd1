//! `ashlar io`: reads, writes and verifies namespace data.
//!
//! - `copy`: copies between a namespace and a file, stdin or stdout
//! - `verify`: writes and checks a self-describing pattern
//! - `target`: selects the namespace and its paths
//! - `session`: main-thread handle to the session on the data core

mod copy;
mod session;
pub(crate) mod target;
mod verify;

use ashlar_client::exit::Outcome;
use ashlar_client::output::Format;
use clap::Subcommand;

/// Read, write and verify namespace data
#[derive(Debug, Clone, Subcommand)]
pub enum IoCommand {
    /// Copy from a namespace to a file or standard output
    Read(copy::ReadArgs),
    /// Copy from a file or standard input to a namespace, and flush it
    Write(copy::WriteArgs),
    /// Write a test pattern and verify it, immediately or after a restart or failover
    Verify(verify::VerifyArgs),
}

/// Runs `ashlar io`.
pub fn run(command: &IoCommand, format: Format) -> Outcome {
    match command {
        IoCommand::Read(args) => copy::read(args, format),
        IoCommand::Write(args) => copy::write(args, format),
        IoCommand::Verify(args) => verify::run(args, format),
    }
}
