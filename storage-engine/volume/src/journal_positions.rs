//! Records each lane's journal position, to notice a device that returns with older contents (PROTOCOL S25).
//!
//! An older image of a device is consistent in itself, so the evidence has to be kept elsewhere. It is not part of the
//! node state, whose every change is backed up to the devices. An outdated or missing record only weakens the check.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;

use ashlar_store::lane::JournalPosition;
use uuid::Uuid;

use crate::ids::LaneId;
use crate::platform::Platform;

/// The stored form of a position: device, lane, incarnation and sequence number.
pub(crate) type Row = (Uuid, u32, u32, u64);

/// The newest known position of each lane.
#[derive(Debug, Default)]
pub struct JournalPositions(pub(crate) RefCell<BTreeMap<LaneId, JournalPosition>>);

impl JournalPositions {
    /// Decodes what was passed to [`Platform::save_journal_positions`].
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let entry = |(device, lane, incarnation, sequence): Row| {
            ((device, lane), JournalPosition { incarnation, sequence })
        };
        Ok(Self(RefCell::new(serde_json::from_slice::<Vec<Row>>(bytes)?.into_iter().map(entry).collect())))
    }

    pub(crate) fn rows(&self) -> Vec<Row> {
        let row =
            |(&(device, lane), at): (&LaneId, &JournalPosition)| (device, lane, at.incarnation, at.sequence);
        self.0.borrow().iter().map(row).collect()
    }

    pub(crate) async fn load(platform: &impl Platform) -> Self {
        let loaded = platform.load_journal_positions().await.and_then(|bytes| Self::decode(&bytes));
        loaded.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "failed to load journal positions; a rolled-back device will go unnoticed");
            }
            Self::default()
        })
    }

    /// Returns the position of a lane of a device, which is the lowest one if it is unknown.
    pub fn get(&self, device: Uuid, lane: u32) -> JournalPosition {
        self.0.borrow().get(&(device, lane)).copied().unwrap_or_default()
    }
}
