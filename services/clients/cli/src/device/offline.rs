//! Exclusive access to a device that no daemon is using.

use std::future::Future;
use std::path::Path;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_host_tools::DataCores;
use ashlar_reactor::world::{AnyDevice, AnyDisk, ClaimError, FileDevice};
use ashlar_store::device::OpenError;

/// Block size in bytes, as a `u64`.
pub(super) const BLOCK_BYTES: u64 = ashlar_io::BLOCK_BYTES as u64;

/// Opens a device exclusively and runs `work` on a data core.
pub(super) fn with_disk<T, F, Fut>(path: &Path, action: &str, work: F) -> Outcome<T>
where
    T: Send + 'static,
    F: FnOnce(AnyDisk) -> Fut + Send + 'static,
    Fut: Future<Output = Outcome<T>> + 'static,
{
    let action = format!("{action} {}", path.display());
    let locked = FileDevice::claim(path).map_err(|error| lock_failure(&action, &error))?;
    let device = AnyDevice::File(locked);
    let cores = DataCores::for_devices()?;
    let result = cores.run(move || async move {
        let disk = device.open().map_err(|error| Failure::file(action, &error))?;
        work(disk).await
    });
    cores.stop();
    result
}

pub(super) fn lock_failure(action: &str, error: &ClaimError) -> Failure {
    match error {
        ClaimError::System { source, .. } => Failure::file(action, source),
        ClaimError::InUse { .. } => Failure::new(Exit::Conflict, action, error)
            .hint("unmount it, or stop the ashlard process that is using it"),
        _ => Failure::new(Exit::Precondition, action, error),
    }
}

/// Converts an error from opening a device to a failure. Omits the advice to format a foreign device, because a command
/// that only reads has most likely been given the wrong path.
pub(super) fn open_failure(action: &str, error: &OpenError) -> Failure {
    let exit = match error {
        OpenError::NotFormatted => {
            return Failure::new(Exit::NotFound, action, "not an Ashlar device")
                .hint("check the path; disks may have been renamed");
        }
        OpenError::UnsupportedFormat(_) | OpenError::Obsolete | OpenError::Shrunk { .. } => {
            Exit::Precondition
        }
        _ => Exit::Failed,
    };
    Failure::new(exit, action, error)
}
