//! Persists each volume's highest primary epoch, so that fencing survives a restart (PROTOCOL R1).

use ashlar_replication::PeerError;
use ashlar_replication::remote::{TakeoverLedger, TakeoverRecord};
use uuid::Uuid;

use crate::state::{MetadataStore, TakeoverState};

/// Epoch ledger backed by the metadata store.
#[derive(Debug, Clone)]
pub(super) struct PersistentLedger(pub(super) MetadataStore);

impl TakeoverLedger for PersistentLedger {
    fn last(&self, volume: Uuid) -> Option<TakeoverRecord> {
        let state = self.0.state().ok()?;
        state
            .takeovers
            .get(&volume)
            .map(|takeover| TakeoverRecord { epoch: takeover.epoch, node: takeover.node })
    }

    async fn record(&self, volume: Uuid, takeover: TakeoverRecord) -> Result<(), PeerError> {
        let update = self.0.update(move |state| {
            let last = state.takeovers.get(&volume).map_or(0, |last| last.epoch);
            if last < takeover.epoch {
                state.takeovers.insert(volume, TakeoverState { epoch: takeover.epoch, node: takeover.node });
            }
        });
        update.await.map_err(|error| PeerError::Stopped { cause: error.to_string() })
    }
}
