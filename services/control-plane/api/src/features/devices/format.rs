//! Formats a device that is being added, if it is blank or the request allows overwriting it.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ashlar_io::{Disk as _, NodeId, PoolId};
use ashlar_proto::reason::Reason;
use ashlar_reactor::world::{
    AnyDevice, ClaimError, FileDevice, ReactorWorld, describe_data, signature_offsets,
};
use ashlar_reactor::{CoreId, CoresHandle};
use ashlar_store::device::{
    ExistingData, FormatError, FormatOptions, OpenError, Signature, TornBlocks, format, open, signature,
};
use ashlar_store::format::{DeviceId, Label, Layout, Superblock};
use uuid::Uuid;

use super::attached_volumes::is_on_volume;
use super::overwrite_policy::{OverwritePolicy, Verdict};

/// Time allowed for the kernel to release the device after formatting (PROTOCOL S18).
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Interval for checking whether the device has been released.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Error preparing a device for use.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PrepareError {
    /// The device could not be opened exclusively.
    #[error(transparent)]
    Claim(#[from] ClaimError),
    /// The device could not be read.
    #[error("failed to read the device: {0}")]
    Read(#[from] io::Error),
    /// The device could not be scanned for signatures.
    #[error("failed to scan for existing signatures: {0}")]
    Scan(#[from] ashlar_io::DiskError),
    /// The device holds the data of another program.
    #[error("disk is not empty: found {0}; use --force to overwrite it")]
    NotBlank(String),
    /// The device is a volume, or is stored on one.
    #[error(
        "it is an attached Ashlar volume, or is stored on one; see `ashlar device scan` for the blank disks"
    )]
    AttachedVolume,
    /// The disk is a device of a live node.
    #[error(
        "it is device {device}, which node {node} is using; if it has just been moved, wait until `ashlar device \
         list` shows it as missing, and if it is a copy, erase it with `blkdiscard --zeroout`"
    )]
    InUse {
        /// The device ID.
        device: String,
        /// The name of the node.
        node: String,
    },
    /// A remote caller may not destroy the contents of this file.
    #[error(
        "the file holds other data, which --force overwrites only if the command runs on that node itself"
    )]
    ProtectedFile,
    /// The superblock of an Ashlar device is unusable.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The device is already formatted with another number of lanes.
    #[error(
        "the device is already formatted with a lane count of {found}, not {requested}; omit --lanes, or use \
         --force while the device is not in use to reformat it and destroy its data"
    )]
    LaneMismatch {
        /// Number of lanes of the device.
        found: u32,
        /// Number of lanes in the request.
        requested: u32,
    },
    /// Formatting was refused or failed.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The data cores have stopped.
    #[error("failed to reach data core: {0}")]
    Core(#[from] ashlar_reactor::Error),
}

impl PrepareError {
    pub(crate) fn reason(&self) -> Reason {
        match self {
            Self::NotBlank(_) => Reason::DeviceNotEmpty,
            _ => Reason::DeviceUnusable,
        }
    }
}

/// Checks that a formatted device has the requested number of lanes, if any.
pub(crate) fn check_lanes(found: u32, requested: Option<u32>) -> Result<(), PrepareError> {
    match requested {
        Some(requested) if requested != found => Err(PrepareError::LaneMismatch { found, requested }),
        _ => Ok(()),
    }
}

/// Ensures that `path` holds an Ashlar device, with `lanes` if given. Unless `overwrite` allows more, an existing
/// Ashlar device is kept and anything else must be blank. A device that is refused is not modified.
pub(crate) async fn prepare_device(
    cores: &CoresHandle,
    path: &Path,
    overwrite: Option<OverwritePolicy>,
    torn: TornBlocks,
    lanes: Option<u32>,
) -> Result<(), PrepareError> {
    if blocking(path, is_on_volume).await? {
        return Err(PrepareError::AttachedVolume);
    }
    let file = blocking(path, FileDevice::claim).await??;
    let kind = file.kind();
    let device = AnyDevice::File(file);
    let prepare = async move {
        let scanned = device.clone();
        let scan = move || async move {
            Ok::<_, PrepareError>(signature::find(&ReactorWorld, &scanned.open()?).await?)
        };
        let found = cores.run_on(CoreId(0), scan).await??;
        let existing = match overwrite.map(|policy| policy.decide(kind, &found)) {
            Some(Verdict::Overwrite) => {
                ExistingData::Overwrite { signatures: blocking(path, signature_offsets).await?? }
            }
            Some(Verdict::InUse { device, node }) => return Err(PrepareError::InUse { device, node }),
            Some(Verdict::RequireBlank) => {
                if blocking(path, describe_data).await??.is_some() {
                    return Err(PrepareError::ProtectedFile);
                }
                ExistingData::Refuse
            }
            None if found.values().any(|found| matches!(found, Signature::Ashlar(_))) => {
                if lanes.is_none() {
                    return Ok(());
                }
                let check = move || async move {
                    let opened = open(&ReactorWorld, &device.open()?).await?;
                    check_lanes(opened.superblock.layout.lanes(), lanes)
                };
                return cores.run_on(CoreId(0), check).await?;
            }
            None if found.values().any(|found| *found == Signature::AshlarObsolete) => {
                return Err(OpenError::Obsolete.into());
            }
            // Formatting refuses a damaged superblock, and names it.
            None if !found.is_empty() => ExistingData::Refuse,
            None => match blocking(path, describe_data).await?? {
                Some(data) => return Err(PrepareError::NotBlank(data)),
                None => ExistingData::Refuse,
            },
        };
        format_unowned(cores, device, existing, torn, lanes).await?;
        tracing::info!(path = %path.display(), "formatted device");
        Ok(())
    };
    let result = prepare.await;
    blocking(path, wait_until_released).await?;
    result
}

/// Formats a device. The first node that opens it claims it.
///
/// # Errors
/// Fails if the policies refuse the device, or on an I/O error.
pub async fn format_unowned(
    cores: &CoresHandle,
    device: AnyDevice,
    existing: ExistingData,
    torn: TornBlocks,
    lanes: Option<u32>,
) -> Result<Superblock, PrepareError> {
    let id = DeviceId(Uuid::new_v4());
    let formatted = cores.run_on(CoreId(0), move || async move {
        let disk = device.open()?;
        let options = FormatOptions {
            device: id,
            node: NodeId(Uuid::nil()),
            pool: PoolId(Uuid::nil()),
            lanes: lanes.unwrap_or_else(|| Layout::default_lanes(disk.geometry())),
            label: Label::default(),
            formatted_at: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
            torn,
            existing,
        };
        Ok(format(&ReactorWorld, &disk, &options).await?)
    });
    formatted.await?
}

/// Runs system calls off the runtime, because they can hang on a failing device.
pub(crate) async fn blocking<T: Send + 'static>(path: &Path, work: fn(&Path) -> T) -> io::Result<T> {
    let path = path.to_owned();
    Ok(tokio::task::spawn_blocking(move || work(&path)).await?)
}

fn wait_until_released(path: &Path) {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while matches!(FileDevice::claim(path), Err(ClaimError::InUse { .. })) && Instant::now() < deadline {
        std::thread::sleep(RELEASE_POLL_INTERVAL);
    }
}
