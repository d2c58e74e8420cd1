//! Saves the journal positions of all lanes periodically (PROTOCOL S25).

use std::rc::Rc;
use std::time::Duration;

use crate::engine::Engine;
use crate::error::EngineError;
use crate::journal_positions::Row;
use crate::platform::{CoreStopped, Platform};

/// Interval between saves. The loss of changes that are younger than this can go unnoticed.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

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
    let mut saved = Vec::new();
    let mut is_failing = false;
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
        engine.platform.tick(SAVE_INTERVAL).await;
    }
}
