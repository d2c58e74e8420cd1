//! Prepares an open encrypted volume for I/O (ENCRYPTION E5, E8).

use std::rc::Rc;

use ashlar_cipher::DataKey;
use ashlar_control::encryption::VolumeEncryption;
use ashlar_control::ids::VolumeId;
use ashlar_control::volumes::Volume;
use ashlar_io::Bug;
use futures_util::future::try_join_all;

use crate::agent_request::Operation;
use crate::calls::agent_calls::{AgentCalls, in_sync_nodes};
use crate::encryption::keyring::MasterKeys;
use crate::environment::{Environment, VersionedState};
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;

/// Whether the gates of a volume have its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockState {
    Locked,
    Unlocked,
}

pub(crate) struct Unlocker<E: Environment> {
    node: Rc<LocalNode<E>>,
    keys: Rc<MasterKeys<E>>,
    reporter: Rc<Reporter<E>>,
    calls: Rc<AgentCalls<E>>,
}

impl<E: Environment> Unlocker<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        keys: &Rc<MasterKeys<E>>,
        reporter: &Rc<Reporter<E>>,
        calls: &Rc<AgentCalls<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            keys: Rc::clone(keys),
            reporter: Rc::clone(reporter),
            calls: Rc::clone(calls),
        }
    }

    /// Stores a new volume's key on the devices, and gives the data cores the key. If the volume stays locked,
    /// reports the cause.
    pub(crate) async fn unlock(
        &self,
        id: VolumeId,
        volume: &Volume,
        encryption: &VolumeEncryption,
    ) -> Result<LockState, AgentError> {
        let key = DataKey::unwrap(&self.keys.keyring(), &encryption.data_key, volume.spec.block_size.bytes());
        let cause = key.as_ref().err().map(ToString::to_string);
        if self.reporter.lock_cause(id) != cause {
            if let Some(cause) = &cause {
                tracing::error!(volume = %volume.name, cause, "volume is locked");
            }
            self.reporter.update(|report| report.update_volume(id, |volume| volume.lock_cause = cause));
        }
        let Ok(key) = key else { return Ok(LockState::Locked) };
        if !encryption.is_stored && !self.node.bug(Bug::ServeBeforeKeyIsStored) {
            let VersionedState { revision, state } = self.node.env().read_local().await?;
            let operation = Operation::StoreKey { volume: id, incarnation: revision.incarnation };
            let nodes = in_sync_nodes(&state, volume);
            try_join_all(nodes.into_iter().map(|node| self.calls.call(&state, node, operation.clone())))
                .await?;
        }
        self.node.engine().gates().unlock(id, &key).await??;
        Ok(LockState::Unlocked)
    }
}
