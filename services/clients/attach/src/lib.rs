//! Attaches volumes to a Linux host with the kernel's NVMe/TCP driver, for the CSI node plugin and the CLI.
//!
//! Every operation reads the current connections and mounts from the kernel, so it can be repeated after a crash.
//! Errors are gRPC statuses, which the plugin returns and the CLI converts to exit codes.
//!
//! | module | contents |
//! |---|---|
//! | [`host`] | the interface to the operating system, its Linux implementation and a fake |
//! | [`paths`] | connecting to the nodes of a volume, and following changes |
//! | [`filesystem`] | detecting, creating, checking and growing file systems |
//! | [`firewall`] | keeping containers from reaching portals through the host |
//! | [`mounts`] | mounting and unmounting |
//! | [`persistent`] | `ashlar volume attach` and `detach`: attachments that survive a reboot |
//! | [`locks`] | exclusion of concurrent operations within a process |

pub mod filesystem;
pub mod firewall;
pub mod host;
pub mod locks;
pub mod mounts;
pub mod paths;
pub mod persistent;

use std::time::Duration;

use tonic::Status;

use self::host::Host;

/// Timeout for operations that do little I/O.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval for polling kernel state.
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a function that converts a host I/O error to a retryable `INTERNAL` status.
pub fn io_error(operation: impl Into<String>) -> impl FnOnce(std::io::Error) -> Status {
    let operation = operation.into();
    move |error| Status::internal(format!("failed to {operation}: {error}"))
}

/// Runs a command and fails unless it exits with code 0.
pub async fn run(host: &impl Host, program: &str, arguments: &[&str], limit: Duration) -> Result<(), Status> {
    let output = host.run(program, arguments, limit).await;
    let output = output.map_err(io_error(format!("run {program} {}", arguments.join(" "))))?;
    if output.code == 0 {
        return Ok(());
    }
    let code = output.code;
    let reason = [output.stderr, output.stdout].join("; ");
    let reason = reason.trim_matches([';', ' ']);
    Err(Status::internal(format!("{program} {} exited with code {code}: {reason}", arguments.join(" "))))
}
