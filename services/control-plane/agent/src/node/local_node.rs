//! The storage engine, the environment and the identity of this process.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::Command;
use ashlar_control::ids::{Instance, NodeId, PoolId, VolumeId};
use ashlar_control::state::{Outcome, State};
use ashlar_control::volumes::Primary;
use ashlar_io::sync::Event;
use ashlar_io::{Bug, CoreId};
use ashlar_volume::data_core::IoError;
use ashlar_volume::task::until;
use ashlar_volume::{Engine, Platform};

use crate::environment::{ControlError, Environment};
use crate::error::AgentError;

/// How long a request waits for the admission of this process (PROTOCOL R40).
pub(crate) const ADMISSION_TIMEOUT: Duration = Duration::from_secs(4);

/// What every part of the agent needs to act on this node.
pub(crate) struct LocalNode<E: Environment> {
    engine: Rc<Engine<E::Platform>>,
    env: E,
    id: NodeId,
    /// Differs after each restart.
    instance: Instance,
    /// Set once the other nodes have confirmed that this one was not restored from an image, or have been told so.
    pub(crate) first_admission: Event,
}

pub(crate) fn not_admitted() -> ControlError {
    ControlError::Unavailable("this node has yet to hear from the others since its start".to_owned())
}

impl<E: Environment> LocalNode<E> {
    pub(crate) fn new(engine: Rc<Engine<E::Platform>>, env: E) -> Self {
        let instance = Instance(engine.platform().new_id());
        Self { id: engine.node(), instance, first_admission: Event::new(), engine, env }
    }

    pub(crate) async fn wait_for_first_admission(&self) -> Result<(), ControlError> {
        if self.first_admission.is_set() {
            return Ok(());
        }
        self.timeout(ADMISSION_TIMEOUT, self.first_admission.wait()).await.ok_or_else(not_admitted)
    }

    pub(crate) fn engine(&self) -> &Rc<Engine<E::Platform>> {
        &self.engine
    }

    pub(crate) fn env(&self) -> &E {
        &self.env
    }

    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn instance(&self) -> Instance {
        self.instance
    }

    /// Returns this process as the record of a volume names its primary.
    pub(crate) fn as_primary(&self) -> Primary {
        Primary { node: self.id, instance: self.instance }
    }

    pub(crate) fn platform(&self) -> &E::Platform {
        self.engine.platform()
    }

    pub(crate) fn bug(&self, bug: Bug) -> bool {
        self.platform().bug(bug)
    }

    pub(crate) fn pools(&self) -> Result<BTreeSet<PoolId>, AgentError> {
        Ok(self.engine.pools().ids()?.into_values().collect())
    }

    /// Returns whether this process and all its pools are registered in `state`.
    pub(crate) fn is_registered(&self, state: &State) -> bool {
        state.nodes.get(&self.id).is_some_and(|node| node.instance == self.instance)
            && self.pools().is_ok_and(|pools| pools.iter().all(|pool| state.node_of(*pool) == Some(self.id)))
    }

    pub(crate) async fn timeout<T>(&self, limit: Duration, future: impl Future<Output = T>) -> Option<T> {
        until(self.platform().sleep(limit), future).await
    }

    /// Spawns a task that runs until the agent stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.engine.spawn(task);
    }

    /// Flushes a volume that is open on this node, as a host's Flush command does.
    pub(crate) async fn flush_volume(&self, id: VolumeId) -> Result<(), IoError> {
        let flushed = self.platform().run_on(CoreId::FIRST, move |core| async move {
            core.gate(id).ok_or(IoError::NotPrimary)?.flush().await
        });
        flushed.await.unwrap_or(Err(IoError::NotPrimary))
    }

    /// Proposes a command and fails if it, or any of its items, is rejected.
    pub(crate) async fn commit(&self, command: Command) -> Result<(), AgentError> {
        match self.env.propose(command).await?? {
            Outcome::Done => {}
            Outcome::Items(items) => {
                for item in items {
                    item?;
                }
            }
        }
        Ok(())
    }
}
