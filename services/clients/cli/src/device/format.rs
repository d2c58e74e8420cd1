//! `ashlar device format`: formats a block device or file.

use std::fs;
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::units::{format_bytes, parse_size};
use ashlar_io::{Disk as _, NodeId, PoolId};
use ashlar_reactor::world::{AnyDisk, FileDevice, ReactorWorld, describe_data, signature_offsets};
use ashlar_store::device::{ExistingData, FormatError, FormatOptions, TornBlocks, format, signature};
use ashlar_store::format::{DeviceId, Label, Layout};
use clap::Args;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};
use rustix::io::Errno;
use uuid::Uuid;

use super::offline::with_disk;
use super::summary::{DeviceSummary, tearing_note};

/// Options of `ashlar device format`.
#[derive(Debug, Clone, Args)]
pub(crate) struct FormatArgs {
    /// Path of the block device or file
    path: PathBuf,
    /// Number of lanes, each with its own journal and served by one core. Defaults to 4 to 16, by the device's size
    #[arg(long, hide = true, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
    lanes: Option<u32>,
    /// Device label, at most 64 bytes
    #[arg(long, value_name = "TEXT", default_value = "")]
    label: String,
    /// Create and preallocate a file of this size. The path must not exist
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    create: Option<u64>,
    /// Create a sparse file. Writes stop if the file system later runs out of space
    #[arg(long, requires = "create")]
    sparse: bool,
    /// Overwrite an existing file system, partition table or Ashlar device
    #[arg(long)]
    force: bool,
    /// Always log an overwrite even if the device reports power-fail atomic 4 KiB writes
    #[arg(long)]
    non_atomic_writes: bool,
}

/// Creates the backing file of a device.
fn create(path: &Path, bytes: u64, sparse: bool) -> Outcome {
    let failed = |error: io::Error| {
        let action = format!("creating {} ({})", path.display(), format_bytes(bytes));
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Failure::new(Exit::Precondition, action, error).hint("free up space, or use --sparse")
            }
            io::ErrorKind::AlreadyExists => Failure::file(action, &error)
                .hint("omit --create to format the existing file, or choose another path"),
            _ => Failure::file(action, &error),
        }
    };
    // Mode 0600, because the file will hold volume data.
    let file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(failed)?;
    let sized = if sparse { file.set_len(bytes) } else { allocate(&file, bytes) };
    sized.map_err(|error| {
        // Remove the file that was just created.
        let _ = fs::remove_file(path);
        failed(error)
    })
}

/// Preallocates `bytes` for a new file.
fn allocate(file: &fs::File, bytes: u64) -> io::Result<()> {
    let stats = fstatvfs(file)?;
    // An oversized fallocate fills the file system before it fails, which would disrupt other processes.
    if stats.f_bavail.saturating_mul(stats.f_frsize) < bytes {
        return Err(io::ErrorKind::StorageFull.into());
    }
    match fallocate(file, FallocateFlags::empty(), 0, bytes) {
        // Some file systems do not support preallocation.
        Err(Errno::OPNOTSUPP) => file.set_len(bytes),
        outcome => Ok(outcome?),
    }
}

/// Checks that a disk is blank, unless `force` is set. Its core has nothing else to do, and may block.
async fn existing_data(
    action: &str,
    path: &Path,
    disk: &AnyDisk,
    lanes: u32,
    force: bool,
) -> Outcome<ExistingData> {
    let unreadable = |error| Failure::file(action, &error);
    if force {
        return Ok(ExistingData::Overwrite { signatures: signature_offsets(path).map_err(unreadable)? });
    }
    // Formatting has a better message for a disk that is too small, or is an Ashlar device.
    let is_refused = Layout::plan_for(disk.geometry(), lanes).is_err()
        || signature::find(&ReactorWorld, disk).await.is_ok_and(|found| !found.is_empty());
    if !is_refused && let Some(data) = describe_data(path).map_err(unreadable)? {
        return Err(Failure::new(Exit::Conflict, action, format!("disk is not empty: found {data}"))
            .hint("use --force to overwrite it"));
    }
    Ok(ExistingData::Refuse)
}

/// Runs `ashlar device format`.
pub(crate) fn run(args: &FormatArgs, output: Format) -> Outcome {
    let action = format!("formatting {}", args.path.display());
    let label = Label::new(args.label.clone()).ok_or_else(|| {
        Failure::usage(&*action, "label must be at most 64 bytes, without control characters")
    })?;
    if let Some(bytes) = args.create {
        create(&args.path, bytes, args.sparse)?;
    }
    let lanes = args.lanes;
    let torn = if args.non_atomic_writes { TornBlocks::Assume } else { TornBlocks::Detect };
    let path = args.path.clone();
    let force = args.force;
    let is_new = args.create.is_some();
    let superblock = with_disk(&args.path, "formatting", move |disk| async move {
        let lanes = lanes.unwrap_or_else(|| Layout::default_lanes(disk.geometry()));
        let existing = if is_new {
            ExistingData::Refuse
        } else {
            existing_data(&action, &path, &disk, lanes, force).await?
        };
        let options = FormatOptions {
            device: DeviceId(Uuid::new_v4()),
            // Assigned by the first node that uses the device.
            node: NodeId(Uuid::nil()),
            pool: PoolId(Uuid::nil()),
            lanes,
            label,
            formatted_at: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
            torn,
            existing,
        };
        format(&ReactorWorld, &disk, &options).await.map_err(|error| {
            let exit = match error {
                FormatError::NotEmpty(_) => Exit::Conflict,
                FormatError::Layout(_) => Exit::Precondition,
                _ => Exit::Failed,
            };
            Failure::new(exit, action, error)
        })
    });
    if superblock.is_err() && args.create.is_some() {
        // Remove the file that was just created.
        let _ = fs::remove_file(&args.path);
    }
    let superblock = superblock.map_err(|failure| match failure.exit() {
        Exit::NotFound => failure.hint("use --create SIZE to create a file"),
        _ => failure,
    });
    let superblock = superblock?;
    let summary = DeviceSummary::from_superblock(&superblock);
    match output {
        Format::Table if superblock.non_atomic_writes && !args.non_atomic_writes => {
            let format_4k =
                FileDevice::claim(&args.path).ok().and_then(|device| device.drive_info()?.format_4k);
            let note = tearing_note(&args.path.display().to_string(), format_4k.map(u32::from));
            output::print(&(summary.render() + &note))
        }
        Format::Table => output::print(&summary.render()),
        Format::Structured => output::print_document(&summary),
    }
}
