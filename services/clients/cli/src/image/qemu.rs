//! Reads and writes images through `qemu-img`.
//!
//! An image that is read is untrusted. `qemu-img` gets it as standard input, with an explicit format and without a
//! backing file, and runs with resource limits.

use std::fs::File;
use std::io::{Error, Result};
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use ashlar_client::image_format::ImageFormat;
use ashlar_proto::VOLUME_BYTES_MAX;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde::Deserialize;
use serde_json::json;

use super::input::Input;
use super::references::{self, HAS_BACKING_FILE, not_standalone};
use super::{bochs, invalid, qcow2, spool};

const MEMORY_BYTES_MAX: u64 = 4 << 30;

/// Limit for the commands that read only metadata.
const INSPECTION_CPU_SECONDS_MAX: u64 = 600;

/// Exit codes of `qemu-img check`, for an image that only wastes space and for a format that has no checks.
const LEAKS_ONLY: i32 = 3;
const NO_CHECKS: i32 = 63;

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new("qemu-img");
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(command: &mut Command, cpu_seconds: Option<u64>) -> Result<Output> {
    let child = command.spawn().map_err(|error| {
        Error::other(format!(
            "this format needs qemu-img, which failed to start: {error}; install qemu-utils or qemu-img"
        ))
    })?;
    for (resource, limit) in [(Resource::Data, Some(MEMORY_BYTES_MAX)), (Resource::Cpu, cpu_seconds)] {
        // This fails if the process has ended or has a lower limit.
        let _ = prlimit(Some(Pid::from_child(&child)), resource, Rlimit { current: limit, maximum: limit });
    }
    child.wait_with_output()
}

/// Returns the standard output of a command that succeeded, or else the first line of its error message.
fn succeeded(output: Output) -> Result<Vec<u8>> {
    if output.status.success() {
        return Ok(output.stdout);
    }
    let text =
        String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
    // Such a line reports a missing module, whether or not the image needs it.
    let first = text.lines().find(|line| !line.starts_with("qemu: module"));
    let line = first.map_or_else(|| output.status.to_string(), str::to_owned);
    // Omit the description of the image, which means nothing to the user.
    let cause = line.rsplit_once("}': ").map_or(line.as_str(), |(_, cause)| cause);
    Err(invalid(format!("qemu-img failed: {}", cause.trim_start_matches("qemu-img: "))))
}

fn damaged(cause: Error) -> Error {
    invalid(format!(
        "the image is truncated, corrupt, in use or not standalone ({cause}); run `qemu-img check` on it"
    ))
}

/// Fails unless `qemu-img` can be run.
pub(super) fn check_installed() -> Result<()> {
    succeeded(run(&mut command(&["--version"]), None)?).map(drop)
}

/// Converts a raw file to qcow2, and compares the result with it. Relative paths could be taken for protocols.
pub(super) fn create_qcow2(raw: &Path, image: &Path) -> Result<()> {
    assert!(raw.is_absolute() && image.is_absolute());
    for arguments in [["convert", "-f", "raw", "-O", "qcow2"], ["compare", "-f", "raw", "-F", "qcow2"]] {
        succeeded(run(command(&arguments).args([raw, image]), None)?)?;
    }
    Ok(())
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Info {
    virtual_size: u64,
    backing_filename: Option<String>,
    #[serde(default)]
    encrypted: bool,
}

#[derive(Deserialize)]
struct MapEntry {
    start: u64,
    length: u64,
    data: bool,
    zero: bool,
    offset: Option<u64>,
}

/// A range of the disk that has data, and its offset in the file.
pub(super) struct Extent {
    pub(super) range: Range<u64>,
    pub(super) offset: u64,
}

/// What the inspection of an image has found.
pub(super) struct Map {
    pub(super) disk_bytes: u64,
    /// In ascending order. `None` if `qemu-img` cannot locate all data, such as compressed clusters.
    pub(super) extents: Option<Vec<Extent>>,
}

/// A file in a format other than raw.
pub(super) struct Image<'a> {
    pub(super) input: &'a Input,
    pub(super) format: ImageFormat,
}

impl<'a> Image<'a> {
    /// Fails for an image that must not be passed to `qemu-img`.
    pub(super) fn new(input: &'a Input, format: ImageFormat) -> Result<Self> {
        references::check(input, format)?;
        Ok(Self { input, format })
    }

    /// Returns the argument that names the image.
    fn argument(&self) -> String {
        let driver = if self.input.is_device { "host_device" } else { "file" };
        let file = json!({ "driver": driver, "filename": "/dev/stdin" });
        let image = match self.format {
            // The size that follows from the geometry, which is the default, can omit the last sectors.
            ImageFormat::Vhd => json!({ "driver": "vpc", "force_size_calc": "current_size", "file": file }),
            format => json!({ "driver": format.to_string(), "backing": null, "file": file }),
        };
        format!("json:{image}")
    }

    fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = command(arguments);
        command.arg(self.argument()).stdin(self.input.file.try_clone()?);
        Ok(command)
    }

    fn inspect(&self, subcommand: &str) -> Result<Output> {
        run(&mut self.command(&[subcommand, "--output=json"])?, Some(INSPECTION_CPU_SECONDS_MAX))
    }

    /// Checks that the image is standalone and complete, and locates its data.
    pub(super) fn map(&self) -> Result<Map> {
        let info: Info = serde_json::from_slice(&succeeded(self.inspect("info")?).map_err(damaged)?)?;
        if info.backing_filename.is_some() {
            return Err(not_standalone(HAS_BACKING_FILE));
        }
        if info.encrypted {
            return Err(not_standalone("is encrypted"));
        }
        if info.virtual_size > VOLUME_BYTES_MAX {
            return Err(invalid(format!("the image is larger than a volume's {VOLUME_BYTES_MAX} bytes")));
        }
        let checked = self.inspect("check")?;
        if !matches!(checked.status.code(), Some(NO_CHECKS | LEAKS_ONLY)) {
            succeeded(checked).map_err(damaged)?;
        }
        let mut entries: Vec<MapEntry> =
            serde_json::from_slice(&succeeded(self.inspect("map")?).map_err(damaged)?)?;
        entries.retain(|entry| entry.data);
        // `qemu-img` accepts data beyond the end of the file, and reads it as zeroes.
        let needed = entries.iter().filter_map(|entry| Some(entry.offset? + entry.length)).max().unwrap_or(0);
        let lacks_unmapped_data = match self.format {
            ImageFormat::Qcow2 => qcow2::ends_within_compressed_cluster(self.input)?,
            ImageFormat::Bochs => bochs::is_truncated(self.input)?,
            _ => false,
        };
        if self.input.bytes < needed || lacks_unmapped_data {
            return Err(invalid("the image is truncated: the file ends before its data; fetch it again"));
        }
        let locate = |entry: &MapEntry| {
            Some(Extent { range: entry.start..entry.start + entry.length, offset: entry.offset? })
        };
        Ok(Map {
            disk_bytes: info.virtual_size,
            extents: entries.iter().filter(|entry| !entry.zero).map(locate).collect(),
        })
    }

    /// Converts the image to a sparse temporary file.
    pub(super) fn unpack(&self) -> Result<File> {
        let raw = spool::create()?;
        let output =
            run(self.command(&["convert", "-O", "raw"])?.arg("/dev/stdout").stdout(raw.try_clone()?), None)?;
        let failed_to_read = String::from_utf8_lossy(&output.stderr).contains("while reading");
        match succeeded(output) {
            Ok(_) => Ok(raw),
            Err(error) if failed_to_read => Err(invalid(format!(
                "the image is truncated, corrupt or has a compression that is not supported ({error}); fetch it \
                 again, or convert it with the program that created it"
            ))),
            Err(error) => Err(spool::explain(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn notice_of_a_missing_module_does_not_hide_the_cause() {
        let stderr = b"qemu: module dmg-lzfse not found\nqemu-img: unknown chunk\n".to_vec();
        let output = Output { status: ExitStatus::from_raw(1 << 8), stdout: Vec::new(), stderr };
        assert_eq!(succeeded(output).expect_err("it failed").to_string(), "qemu-img failed: unknown chunk");
    }
}
