//! Prepares an open encrypted volume for I/O (ENCRYPTION E5, E8).

use ashlar_cipher::DataKey;
use ashlar_control::ids::VolumeId;
use ashlar_control::state::{Volume, VolumeEncryption};
use ashlar_io::Bug;
use futures_util::future::try_join_all;

use crate::agent::Agent;
use crate::agent_request::Operation;
use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::history::revisions::in_sync_nodes;

impl<E: Environment> Agent<E> {
    /// Stores a new volume's key on the devices, and gives the data cores the key. Returns false if the volume stays
    /// locked, and reports the cause.
    pub(crate) async fn unlock(
        &self,
        (id, volume): (VolumeId, &Volume),
        encryption: &VolumeEncryption,
    ) -> Result<bool, AgentError> {
        let key = DataKey::unwrap(&self.keyring(), &encryption.data_key, volume.block_size.bytes());
        let cause = key.as_ref().err().map(ToString::to_string);
        if self.lock_cause(id) != cause {
            if let Some(cause) = &cause {
                tracing::error!(volume = %volume.name, cause, "volume is locked");
            }
            self.update_report(|report| report.update_volume(id, |volume| volume.lock_cause = cause));
        }
        let Ok(key) = key else { return Ok(false) };
        if !encryption.is_stored && !self.bug(Bug::ServeBeforeKeyIsStored) {
            let VersionedState { revision, state } = self.env.read_local().await?;
            let operation = Operation::StoreKey { volume: id, incarnation: revision.incarnation };
            let nodes = in_sync_nodes(&state, volume);
            try_join_all(nodes.into_iter().map(|node| self.call(&state, node, operation.clone()))).await?;
        }
        self.engine.unlock(id.0, &key).await??;
        Ok(true)
    }

    /// Returns why this node cannot decrypt a volume that it has open.
    pub(crate) fn lock_cause(&self, id: VolumeId) -> Option<String> {
        self.report.borrow().volumes.get(&id)?.lock_cause.clone()
    }

    /// Persists the record of a volume in the state directory and on the devices.
    pub(crate) async fn store_key(&self, current: &VersionedState, id: VolumeId) -> Result<(), AgentError> {
        self.enter_cluster(current.state.cluster).await?;
        self.save_records(current, [id]).await?;
        self.require_complete_backup().await
    }
}
