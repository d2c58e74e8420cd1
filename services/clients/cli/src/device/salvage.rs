//! `ashlar device salvage`: copies what is readable of a volume from its devices to a sparse image.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use ashlar_cipher::{BlockCipher, DataKey, Wrapped};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::{format_bytes, parse_size};
use ashlar_host_tools::DataCores;
use ashlar_reactor::world::{AnyDevice, FileDevice, ReactorWorld};
use ashlar_store::device::{Defect, DefectRange, OpenError, Salvage, open, read_catalog};
use clap::Args;
use serde::Serialize;

use super::offline::{BLOCK_BYTES, lock_failure, open_failure};
use super::state_backup::{Backups, SHARDS, Selection};
use crate::key::{keyring_failure, read_keyring};
use crate::qualified;

/// Options of `ashlar device salvage`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SalvageArgs {
    /// Paths of the block devices or files that store the volume, from any number of nodes
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Name or ID of the volume, or one of its snapshots
    #[arg(long, value_name = "VOLUME[@SNAPSHOT]")]
    volume: String,
    /// Image file to create
    #[arg(long, value_name = "FILE")]
    image: PathBuf,
    /// Size of the volume, if the devices have no current record of it
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// Keyring file with the master key, if the volume is encrypted
    #[arg(long, value_name = "FILE", default_value = "/etc/ashlar/keyring")]
    keyring: PathBuf,
}

/// A range of the image that cannot be trusted, for display.
#[derive(Debug, Clone, Serialize)]
struct RangeRecord {
    offset: u64,
    bytes: u64,
    state: &'static str,
    reason: &'static str,
}

impl From<&DefectRange> for RangeRecord {
    fn from(range: &DefectRange) -> Self {
        let (state, reason) = match range.defect {
            Defect::Missing => ("missing", "not found or unreadable; the image has zeroes"),
            Defect::Unverified => ("uncertain", "checksum mismatch or lost metadata"),
            Defect::Outdated => ("uncertain", "from a replica that may have missed writes"),
        };
        Self { offset: range.first * BLOCK_BYTES, bytes: range.blocks * BLOCK_BYTES, state, reason }
    }
}

/// Result of a salvage, for display.
#[derive(Debug, Clone, Serialize)]
struct SalvageSummary {
    volume: String,
    image: PathBuf,
    bytes: u64,
    written_bytes: u64,
    missing_bytes: u64,
    uncertain_bytes: u64,
    ranges: Vec<RangeRecord>,
    warnings: Vec<String>,
}

impl SalvageSummary {
    fn render(&self) -> String {
        let mut text: String = self.warnings.iter().map(|warning| format!("warning: {warning}\n")).collect();
        if !self.ranges.is_empty() {
            let mut rows = table(&["offset", "bytes", "state", "reason"].map(Column::Text));
            for RangeRecord { offset, bytes, state, reason } in &self.ranges {
                rows.add_row([&offset.to_string(), &bytes.to_string(), *state, *reason]);
            }
            text += &render_table(&rows);
        }
        let bytes = format_bytes(self.bytes);
        let written = format_bytes(self.written_bytes);
        let missing = format_bytes(self.missing_bytes);
        let uncertain = format_bytes(self.uncertain_bytes);
        let volume = &self.volume;
        let image = self.image.display();
        text + &format!(
            "volume {volume} ({bytes}): wrote {written} to {image}; {missing} missing, {uncertain} uncertain\n"
        )
    }
}

/// Runs `ashlar device salvage`.
pub(crate) fn run(args: &SalvageArgs, format: Format) -> Outcome {
    let owned = args.clone();
    let claim = |path: &PathBuf| {
        FileDevice::claim(path).map_err(|error| lock_failure(&format!("reading {}", path.display()), &error))
    };
    let devices = args.paths.iter().map(claim).collect::<Outcome<Vec<_>>>()?;
    let cores = DataCores::for_devices()?;
    let summary = cores.run(move || salvage(owned, devices));
    cores.stop();
    let summary = summary?;
    match format {
        Format::Table => output::print(&summary.render())?,
        Format::Structured => output::print_document(&summary)?,
    }
    match summary.ranges.len() {
        0 => Ok(()),
        ranges => {
            let reason = format!("the image was written, but {ranges} ranges are missing or uncertain");
            Err(Failure::new(Exit::Failed, format!("salvaging volume {}", args.volume), reason).hint(
                "add any other devices that have had a replica of the volume, and check its file system",
            ))
        }
    }
}

/// Omits the usual advice to format the device, which may hold the last replica.
fn describe_open_error(action: &str, error: &OpenError) -> Failure {
    let (reason, remedy) = match error {
        OpenError::NotFormatted | OpenError::AllBad { .. } => {
            ("the device has no valid Ashlar superblock".to_owned(), "check the path, or omit the device")
        }
        OpenError::Shrunk { expected, found } => (
            format!("the device has {found} blocks but was formatted with {expected}"),
            "extend a copy of the device to its formatted size, and salvage the copy",
        ),
        _ => return open_failure(action, error),
    };
    Failure::new(Exit::Failed, action, reason).hint(remedy)
}

fn unlock(args: &SalvageArgs, wrapped: &Wrapped, block_size: u32) -> Outcome<BlockCipher> {
    let action = format!("decrypting volume {} with {}", args.volume, args.keyring.display());
    let hint = format!("pass --keyring with a file that has master key {}", wrapped.master_key);
    let keyring =
        read_keyring(&args.keyring).map_err(|error| keyring_failure(action.clone(), &error).hint(&hint))?;
    let cipher = DataKey::unwrap(&keyring, wrapped, block_size).and_then(|key| key.cipher());
    cipher.map_err(|error| Failure::new(Exit::Precondition, action, error).hint(hint))
}

async fn salvage(args: SalvageArgs, devices: Vec<FileDevice>) -> Outcome<SalvageSummary> {
    let qualified::Selection { volume, name: snapshot } = qualified::Selection::parse(&args.volume)?;
    let mut salvage = Salvage::new(ReactorWorld, SHARDS);
    let mut backups = Backups::default();
    let mut warnings = Vec::new();
    let devices = Vec::from_iter(devices.into_iter().map(AnyDevice::File));
    for (path, device) in args.paths.iter().zip(&devices) {
        let action = format!("reading {}", path.display());
        let path = path.display();
        let disk = device.open().map_err(|error| Failure::file(&action, &error))?;
        let superblock = open(&ReactorWorld, &disk)
            .await
            .map_err(|error| describe_open_error(&action, &error))?
            .superblock;
        let catalog = read_catalog(&ReactorWorld, &disk, &superblock).await;
        let catalog_bytes = catalog.map(|catalog| catalog.bytes).unwrap_or_default();
        if let Err(cause) = backups.add(&superblock, &catalog_bytes) {
            warnings.push(format!("{path}: {cause}"));
        }
        for fault in salvage.add_device(disk, &superblock).await {
            warnings.push(format!("{path}: {fault}"));
        }
    }
    let selection = Selection { volume, snapshot, bytes: args.size };
    let plan = backups.plan(&selection, &salvage.volumes()).inspect_err(|_| {
        // There will be no summary, and the warnings may explain why the volume was not found.
        for warning in &warnings {
            output::note(&format!("ashlar: warning: {warning}"));
        }
    })?;
    if plan.segments.is_empty() {
        warnings.push(
            "the devices have no record of the volume; if it is a clone, inherited blocks read as zeroes, and if it is \
             encrypted, the image is too"
                .to_owned(),
        );
    }
    let mut cipher = match backups.data_key(plan.volume) {
        Some((key, block_size)) => Some(unlock(&args, &key, block_size)?),
        None => None,
    };
    let failure = |error| Failure::file(format!("writing {}", args.image.display()), &error);
    let bytes = plan.blocks * BLOCK_BYTES;
    let mut written_bytes = 0;
    let image = create_image(&args.image, bytes).map_err(failure)?;
    let write = |first: u64, data: &[u8]| {
        written_bytes += data.len() as u64;
        let offset = first * BLOCK_BYTES;
        let Some(cipher) = &mut cipher else { return image.write_all_at(data, offset) };
        let mut data = data.to_vec();
        cipher.decrypt(offset, &mut data).map_err(std::io::Error::other)?;
        image.write_all_at(&data, offset)
    };
    let defects = salvage.read(&plan, write).await.map_err(failure)?;
    image.sync_all().map_err(failure)?;
    let mut missing_bytes = 0;
    let mut uncertain_bytes = 0;
    for range in &defects {
        if range.defect == Defect::Missing {
            missing_bytes += range.blocks * BLOCK_BYTES;
        } else {
            uncertain_bytes += range.blocks * BLOCK_BYTES;
        }
    }
    Ok(SalvageSummary {
        volume: plan.volume.to_string(),
        image: args.image.clone(),
        bytes,
        written_bytes,
        missing_bytes,
        uncertain_bytes,
        ranges: defects.iter().map(RangeRecord::from).collect(),
        warnings,
    })
}

/// Creates a sparse file that only its owner can read. Never overwrites anything, least of all a device.
fn create_image(path: &Path, bytes: u64) -> std::io::Result<File> {
    let image = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    image.set_len(bytes)?;
    Ok(image)
}
