//! Records each lane's journal position, to notice a device that returns with older contents (PROTOCOL S25).
//!
//! An older image of a device is consistent in itself, so the evidence has to be kept elsewhere. It is not part of the
//! node state, whose every change is backed up to the devices. An outdated or missing record only weakens the check.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ashlar_store::lane::JournalPosition;
use uuid::Uuid;

use crate::data_core::LaneId;
use crate::engine::Engine;
use crate::error::EngineError;
use crate::platform::{CoreStopped, Platform};

/// Interval between saves. The loss of changes that are younger than this can go unnoticed.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The stored form of a position: device, lane, incarnation and sequence number.
type Row = (Uuid, u32, u32, u64);

/// The newest known position of each lane.
#[derive(Debug, Default)]
pub struct JournalPositions(RefCell<BTreeMap<LaneId, JournalPosition>>);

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

    fn rows(&self) -> Vec<Row> {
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

impl<P: Platform> Engine<P> {
    /// Notes the current positions of all open lanes.
    pub(crate) async fn update_journal_positions(&self) -> Result<(), CoreStopped> {
        let lanes = self.on_all_cores(|core| async move { core.journal_positions() }).await?;
        let mut known = self.journal_positions.0.borrow_mut();
        for (lane, position) in lanes.into_iter().flatten() {
            let known = known.entry(lane).or_default();
            *known = position.max(*known);
        }
        Ok(())
    }

    /// Returns the current positions on the devices that still belong to this node.
    async fn current_rows(&self) -> Result<Vec<Row>, EngineError> {
        self.update_journal_positions().await?;
        let state = self.state()?;
        self.journal_positions.0.borrow_mut().retain(|(device, _), _| {
            state.devices.get(device).is_some_and(|device| !device.presence.is_removed())
        });
        Ok(self.journal_positions.rows())
    }
}

/// Saves the positions whenever they have changed. An idle node writes nothing.
pub(crate) async fn run<P: Platform>(engine: Rc<Engine<P>>) {
    let (mut saved, mut is_failing) = (Vec::new(), false);
    while let Ok(rows) = engine.current_rows().await {
        if rows != saved
            && let Ok(bytes) = serde_json::to_vec(&rows)
        {
            match engine.platform.save_journal_positions(bytes).await {
                Ok(()) => (saved, is_failing) = (rows, false),
                Err(_) if is_failing => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to save journal positions; check the state directory");
                    is_failing = true;
                }
            }
        }
        engine.platform.sleep(SAVE_INTERVAL).await;
    }
}
