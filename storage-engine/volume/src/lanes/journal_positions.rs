//! Records each lane's journal position, to notice a device that returns with older contents (PROTOCOL S25).
//!
//! An older image of a device is consistent in itself, so the evidence has to be kept elsewhere. It is not part of the
//! node state, whose every change is backed up to the devices. An outdated or missing record only weakens the check.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ashlar_io::sync::Notify;
use ashlar_io::{CoreId, DeviceId};
use ashlar_store::device::{open, read_position};
use ashlar_store::format::Superblock;
use ashlar_store::lane::{JournalPosition, LaneLocation};
use serde::{Deserialize, Serialize};

use crate::data_core::CorePlatform as _;
use crate::error::{DeviceError, EngineError};
use crate::ids::{LaneId, LaneIndex};
use crate::platform::{CoreStopped, DeviceOf, Platform};
use crate::state::MetadataStore;

/// Interval between saves. With the writes that follow, no change that is older than a second can be lost unnoticed.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// The stored form of a position: device, lane, incarnation and sequence number.
type Row = (DeviceId, LaneIndex, u32, u64);

/// The newest known position of each lane.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Row>", into = "Vec<Row>")]
pub struct JournalPositions(BTreeMap<LaneId, JournalPosition>);

impl From<Vec<Row>> for JournalPositions {
    fn from(rows: Vec<Row>) -> Self {
        let positions = rows.into_iter().map(|(device, index, incarnation, sequence)| {
            (LaneId { device, index }, JournalPosition { incarnation, sequence })
        });
        Self(positions.collect())
    }
}

impl From<JournalPositions> for Vec<Row> {
    fn from(positions: JournalPositions) -> Self {
        positions
            .0
            .into_iter()
            .map(|(lane, at)| (lane.device, lane.index, at.incarnation, at.sequence))
            .collect()
    }
}

impl JournalPositions {
    /// Decodes what was passed to [`Platform::save_journal_positions`].
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        Ok(serde_json::from_slice(bytes)?)
    }

    /// Adds the positions of a device whose lanes are not open. A lane that cannot be read has none.
    pub(crate) async fn read<P: Platform>(
        &mut self,
        platform: &P,
        device: DeviceOf<P>,
    ) -> Result<(), DeviceError> {
        let read = platform.run_on(CoreId::FIRST, move |core| async move {
            let disk = core.platform.open_disk(&device)?;
            let Superblock { device, layout, .. } = open(core.world(), &disk).await?.superblock;
            let mut positions = Vec::new();
            for lane in 0..layout.lanes() {
                let site = LaneLocation { device, layout, lane };
                if let Ok(Some(position)) = read_position(core.world(), &disk, &site).await {
                    positions.push((LaneId::new(device, lane), position));
                }
            }
            Ok::<_, DeviceError>(positions)
        });
        self.0.extend(read.await??);
        Ok(())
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

    /// Returns the lanes that have changed a shard since `earlier`.
    #[must_use]
    pub fn changed_since(&self, earlier: &Self) -> Self {
        let changed = self.0.iter().filter(|(lane, at)| at.sequence > 0 && earlier.0.get(lane) != Some(at));
        Self(changed.map(|(lane, at)| (*lane, *at)).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keeps one lane of each of the devices in `current`: the one that has changed last. An image of the device that
    /// lacks any earlier change lacks that one too. Until a change is known, the opening of a lane stands for it.
    pub fn keep_latest(&mut self, changed: &Self, current: &Self) {
        self.0.retain(|lane, _| current.0.contains_key(lane));
        for (lane, position) in &changed.0 {
            self.0.retain(|other, _| other.device != lane.device);
            self.0.insert(*lane, *position);
        }
        for (lane, position) in &current.0 {
            if self.0.range(LaneId::all_on(lane.device)).next().is_none() {
                self.0.insert(*lane, *position);
            }
        }
    }

    /// Returns whether a lane falls short of its position in `reached`.
    pub fn is_behind(&self, reached: &Self) -> bool {
        reached.0.iter().any(|(lane, reached)| self.0.get(lane).is_some_and(|found| found < reached))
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
    async fn current(&self) -> Result<JournalPositions, EngineError> {
        self.update().await?;
        let state = self.metadata.state()?;
        let mut known = self.known.borrow_mut();
        known.0.retain(|lane, _| {
            state.devices.get(&lane.device).is_some_and(|device| !device.presence.is_removed())
        });
        Ok(known.clone())
    }

    /// Saves the positions whenever they have changed. An idle node writes nothing.
    pub(crate) async fn run(self: Rc<Self>) {
        let mut saved = JournalPositions::default();
        let mut is_failing = false;
        while let Ok(current) = self.current().await {
            self.polled.notify_one();
            if current != saved
                && let Ok(bytes) = serde_json::to_vec(&current)
            {
                match self.platform.save_journal_positions(bytes).await {
                    Ok(()) => {
                        saved = current;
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
