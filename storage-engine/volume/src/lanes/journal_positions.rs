//! Records each lane's journal position, to notice a device that returns with older contents (PROTOCOL S25).
//!
//! An older image of a device is consistent in itself, so the evidence has to be kept elsewhere. It is not part of the
//! node state, whose every change is backed up to the devices. An outdated or missing record only weakens the check.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::DeviceId;
use ashlar_io::sync::Notify;
use ashlar_store::lane::JournalPosition;

use crate::error::EngineError;
use crate::ids::{LaneId, LaneIndex};
use crate::platform::{CoreStopped, Platform};
use crate::state::MetadataStore;

/// Interval between saves. With the writes that follow, no change that is older than a second can be lost unnoticed.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// The stored form of a position: device, lane, incarnation and sequence number.
type Row = (DeviceId, LaneIndex, u32, u64);

/// The newest known position of each lane.
#[derive(Debug, Clone, Default)]
pub struct JournalPositions(BTreeMap<LaneId, JournalPosition>);

impl JournalPositions {
    /// Decodes what was passed to [`Platform::save_journal_positions`].
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut positions = BTreeMap::new();
        for (device, index, incarnation, sequence) in serde_json::from_slice::<Vec<Row>>(bytes)? {
            positions.insert(LaneId { device, index }, JournalPosition { incarnation, sequence });
        }
        Ok(Self(positions))
    }

    fn rows(&self) -> Vec<Row> {
        self.0.iter().map(|(lane, at)| (lane.device, lane.index, at.incarnation, at.sequence)).collect()
    }

    async fn load(platform: &impl Platform) -> Self {
        let loaded = platform.load_journal_positions().await.and_then(|bytes| Self::decode(&bytes));
        loaded.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "failed to load journal positions; a rolled-back device will go unnoticed");
            }
            Self::default()
        })
    }

    /// Takes over the positions of `newer`, and returns whether any lane has changed a shard in between.
    pub fn merge(&mut self, newer: &Self) -> bool {
        let mut has_changed = false;
        for (lane, position) in &newer.0 {
            has_changed |= self.0.insert(*lane, *position) != Some(*position) && position.sequence > 0;
        }
        has_changed
    }

    /// Returns the position of a lane of a device, which is the lowest one if it is unknown.
    pub fn get(&self, device: DeviceId, lane: u32) -> JournalPosition {
        self.0.get(&LaneId::new(device, lane)).copied().unwrap_or_default()
    }
}

/// Keeps the saved positions up to date.
pub(crate) struct PositionRecorder<P: Platform> {
    platform: P,
    metadata: MetadataStore,
    known: RefCell<JournalPositions>,
    polled: Notify,
}

impl<P: Platform> PositionRecorder<P> {
    pub(crate) async fn load(platform: P, metadata: MetadataStore) -> Self {
        let known = RefCell::new(JournalPositions::load(&platform).await);
        Self { platform, metadata, known, polled: Notify::new() }
    }

    /// Returns the position that a lane is known to have reached.
    pub(super) fn reached(&self, lane: LaneId) -> JournalPosition {
        self.known.borrow().get(lane.device, lane.index.0)
    }

    /// Notes the current positions of all open lanes.
    pub(super) async fn update(&self) -> Result<(), CoreStopped> {
        let lanes = self.platform.on_all_cores(|core| async move { core.journal_positions() }).await?;
        let mut known = self.known.borrow_mut();
        for (lane, position) in lanes.into_iter().flatten() {
            let known = known.0.entry(lane).or_default();
            *known = position.max(*known);
        }
        Ok(())
    }

    /// Waits for the next poll, and returns the newest position of each lane.
    pub(super) async fn next(&self) -> JournalPositions {
        self.polled.notified().await;
        self.known.borrow().clone()
    }

    /// Returns the current positions on the devices that still belong to this node.
    async fn current_rows(&self) -> Result<Vec<Row>, EngineError> {
        self.update().await?;
        let state = self.metadata.state()?;
        let mut known = self.known.borrow_mut();
        known.0.retain(|lane, _| {
            state.devices.get(&lane.device).is_some_and(|device| !device.presence.is_removed())
        });
        Ok(known.rows())
    }

    /// Saves the positions whenever they have changed. An idle node writes nothing.
    pub(crate) async fn run(self: Rc<Self>) {
        let mut saved = Vec::new();
        let mut is_failing = false;
        while let Ok(rows) = self.current_rows().await {
            self.polled.notify_one();
            if rows != saved
                && let Ok(bytes) = serde_json::to_vec(&rows)
            {
                match self.platform.save_journal_positions(bytes).await {
                    Ok(()) => {
                        saved = rows;
                        is_failing = false;
                    }
                    Err(_) if is_failing => {}
                    Err(error) => {
                        tracing::warn!(%error, "failed to save journal positions; check the state directory");
                        is_failing = true;
                    }
                }
            }
            self.platform.tick(SAVE_INTERVAL).await;
        }
    }
}
