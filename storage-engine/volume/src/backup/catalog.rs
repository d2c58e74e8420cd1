//! Writes one backup to the catalog of one device.

use std::time::Duration;

use ashlar_io::{Bug, CoreId};
use ashlar_store::device::{
    CatalogError, WrittenCatalog, allocate_catalog, extend_catalog, read_catalog, write_catalog,
};
use ashlar_store::format::CatalogHeader;

use crate::data_core::CorePlatform as _;
use crate::devices::Device;
use crate::platform::Platform;
use crate::state::backup_format::with_mark;
use crate::task::until;

/// Timeout for writing a backup. A slower device will also fail its health probe.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// A write to a catalog.
pub(super) enum Update {
    /// Appends changes to the older slot.
    Extend(CatalogHeader, Vec<u8>),
    /// Writes the whole state.
    Rewrite(Vec<u8>),
    /// Marks the previous backup as outdated by this revision.
    Mark(u64),
}

/// Why an [`Update`] has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum UpdateError {
    #[error(transparent)]
    Open(#[from] std::io::Error),
    #[error(transparent)]
    Catalog(#[from] CatalogError),
}

/// Has a thin disk allocate the catalog of a device that is about to be attached. If it cannot, the backups take the
/// blocks as they need them.
pub(crate) async fn allocate<P: Platform>(platform: &P, device: &Device<P>) {
    if device.read_only.is_some() || platform.bug(Bug::AllocateCatalogLate) {
        return;
    }
    let Device { superblock, handle, .. } = device.clone();
    let allocated = platform.run_on(CoreId::FIRST, move |core| async move {
        let disk = core.platform.open_disk(&handle)?;
        let allocated = allocate_catalog(core.world(), &disk, &superblock).await;
        allocated.map_err(|error| UpdateError::Catalog(error.into()))
    });
    if let Ok(Err(error)) = allocated.await {
        tracing::warn!(device = %device.id(), %error, "failed to allocate the space for the backup of the node state");
    }
}

/// Writes to a catalog whose newest generation is `generation`, if that is known. Returns `None` after a timeout.
pub(super) async fn write_update<P: Platform>(
    platform: &P,
    Device { superblock, handle, .. }: Device<P>,
    generation: Option<u64>,
    update: Update,
) -> Option<Result<WrittenCatalog, UpdateError>> {
    let write = platform.run_on(CoreId::FIRST, move |core| async move {
        let world = core.world();
        let disk = core.platform.open_disk(&handle)?;
        let read = async || read_catalog(world, &disk, &superblock).await;
        let (generation, bytes) = match (update, generation) {
            (Update::Extend(older, changes), _) => {
                return Ok(extend_catalog(world, &disk, &superblock, older, &changes).await?);
            }
            (Update::Rewrite(backup), Some(generation)) => (generation, backup),
            (Update::Rewrite(backup), None) => match read().await {
                // Only a write heals unreadable slots. Both are written, since either may have a higher generation.
                Err(CatalogError::BothBad { .. }) => {
                    (write_catalog(world, &disk, &superblock, 0, &backup).await?.header.generation, backup)
                }
                found => (found?.generation, backup),
            },
            (Update::Mark(revision), _) => match read().await {
                Ok(previous) => (previous.generation, with_mark(&previous.bytes, revision)),
                Err(CatalogError::BothBad { .. }) => (0, with_mark(&[], revision)),
                Err(error) => return Err(error.into()),
            },
        };
        Ok(write_catalog(world, &disk, &superblock, generation, &bytes).await?)
    });
    until(platform.sleep(WRITE_TIMEOUT), write).await?.ok()
}
