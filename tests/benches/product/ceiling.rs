//! Upper bound for read IOPS on this machine: the bare reactor exchanging messages of the same size.

use std::process::Command;

use crate::Settings;
use crate::error::{BenchError, io};

/// Runs the reactor's `pingpong` example and prints its output.
pub(crate) fn run(settings: &Settings) -> Result<(), BenchError> {
    println!("Bare reactor, 72-byte requests and 4120-byte responses over loopback:\n\n```");
    for depth in ["1", "32", "128"] {
        let output = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
            .args(["run", "--quiet", "--release", "-p", "ashlar-reactor", "--example", "pingpong", "--"])
            .args([depth, &settings.seconds.to_string()])
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .output()
            .map_err(io("running the pingpong example"))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            return Err(BenchError::Failed { program: "pingpong", stderr });
        }
        print!("{}", String::from_utf8_lossy(&output.stdout));
    }
    println!("```\n");
    Ok(())
}
