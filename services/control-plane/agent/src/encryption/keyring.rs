//! This node's master keys, and its part in a rotation (ENCRYPTION E10, E12).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_cipher::{CipherError, KeyId, Keyring, MasterKey, Purpose, Wrapped, Zeroizing};
use ashlar_control::command::ITEMS_MAX;
use ashlar_control::encryption::{self, EncryptionCommand};
use ashlar_control::ids::NodeId;
use ashlar_control::notifications::ReceiverSecret;
use ashlar_control::report::{KeyringReport, STALE_AFTER};
use ashlar_control::revision::StateRevision;
use ashlar_control::{Command, State};
use ashlar_io::Bug;
use tokio::sync::watch;

use crate::environment::Environment;
use crate::error::AgentError;
use crate::node::local_node::LocalNode;
use crate::node::report::Reporter;
use crate::node::volume_records::require_complete_backup;
use crate::state::dispatched::DispatchedState;
use crate::state::volume_table::VolumeTable;

/// Returns the distinct secrets that another key than `current` has wrapped.
fn outdated_secrets(state: &State, current: KeyId) -> BTreeMap<&Wrapped, Purpose> {
    let volumes = state.volumes.values().filter_map(|volume| {
        Some((&volume.encryption.as_ref()?.data_key, Purpose::DataKey(volume.spec.block_size.bytes())))
    });
    let targets = state.backups.targets.values();
    let targets =
        targets.filter_map(|target| Some((target.wrapped_secrets.as_ref()?, Purpose::BackupTarget)));
    let receivers =
        state.receivers.values().filter_map(|receiver| Some((receiver.wrapped_secret()?, Purpose::Receiver)));
    volumes.chain(targets).chain(receivers).filter(|(wrapped, _)| wrapped.master_key != current).collect()
}

pub(crate) struct MasterKeys<E: Environment> {
    node: Rc<LocalNode<E>>,
    dispatched: Rc<DispatchedState>,
    volumes: Rc<VolumeTable>,
    reporter: Rc<Reporter<E>>,
    /// Other threads read it too.
    keyring: watch::Sender<Keyring>,
    /// The revision of the last rewrap whose volume records are in the node state.
    saved_rewrap: Cell<Option<StateRevision>>,
}

impl<E: Environment> MasterKeys<E> {
    pub(crate) fn new(
        node: &Rc<LocalNode<E>>,
        dispatched: &Rc<DispatchedState>,
        volumes: &Rc<VolumeTable>,
        reporter: &Rc<Reporter<E>>,
    ) -> Self {
        Self {
            node: Rc::clone(node),
            dispatched: Rc::clone(dispatched),
            volumes: Rc::clone(volumes),
            reporter: Rc::clone(reporter),
            keyring: watch::Sender::default(),
            saved_rewrap: Cell::default(),
        }
    }

    /// Returns a view of the keyring for another thread.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Keyring> {
        self.keyring.subscribe()
    }

    /// Takes note that the node state has the volume records of `state`, with their wrapped keys.
    pub(crate) fn mark_saved(&self, state: &State) {
        self.saved_rewrap.set(state.encryption.map(|settings| settings.rewrap_revision));
    }

    /// Implements [`crate::Agent::keyring`].
    pub(crate) fn keyring(&self) -> Keyring {
        self.keyring.borrow().clone()
    }

    /// Implements [`crate::Agent::set_keyring`].
    pub(crate) fn set_keyring(&self, file: Result<Keyring, String>) {
        let error = file.as_ref().err().cloned();
        let file = file.unwrap_or_default();
        let before = self.keyring();
        let mut vanished = Vec::from_iter(before.keys().filter(|key| file.get(key.id()).is_err()));
        if !vanished.is_empty()
            && let Some(state) = self.dispatched.get()
        {
            let in_use = encryption::master_keys_in_use(&state);
            vanished.retain(|key| in_use.contains_key(&key.id()) && !self.node.bug(Bug::ForgetVanishedKey));
        }
        let in_file = file.ids().collect();
        let in_memory = vanished.iter().map(MasterKey::id).collect();
        let old = self.reporter.current().summary.keyring.clone();
        let new = KeyringReport { in_file, in_memory, error, ..old.clone() };
        if new != old {
            // Most nodes never have a keyring.
            if file.ids().chain(before.ids()).next().is_some() {
                tracing::info!(keys = ?new.in_file, vanished = ?new.in_memory, error = new.error, "keyring changed");
            }
            self.keyring.send_replace(file.keys().chain(vanished).collect());
            self.reporter.update(|report| report.summary.keyring = new);
            self.volumes.wake_all();
        }
    }

    /// Rewraps what the current master key does not wrap yet, and reports how far the devices have followed.
    pub(crate) async fn reconcile(&self) -> Result<(), AgentError> {
        let Some(state) = self.dispatched.get() else { return Ok(()) };
        let Some(settings) = state.encryption else { return Ok(()) };
        let confirmed = self.confirm_rewrap().await;
        // The health model reports a missing key.
        if let Ok(current) = self.keyring().get(settings.current) {
            self.wrap_targets(&state, current).await?;
            self.wrap_receivers(&state, current).await?;
            self.rewrap(&state, current).await?;
        }
        confirmed
    }

    async fn confirm_rewrap(&self) -> Result<(), AgentError> {
        let saved = self.saved_rewrap.get();
        if saved != self.reporter.current().summary.keyring.stored_rewrap {
            if !self.node.bug(Bug::ConfirmRewrapEarly) {
                require_complete_backup(&self.node).await?;
            }
            self.reporter.update(|report| report.summary.keyring.stored_rewrap = saved);
        }
        Ok(())
    }

    async fn wrap_targets(&self, state: &State, current: &MasterKey) -> Result<(), AgentError> {
        for (name, target) in &state.backups.targets {
            let Some(secrets) = target.secrets.as_ref().filter(|secrets| !secrets.is_empty()) else {
                continue;
            };
            let plain = Zeroizing::new(serde_json::to_vec(secrets)?);
            let secrets = current.wrap(&plain, Purpose::BackupTarget, self.node.env().entropy())?;
            let change = EncryptionCommand::WrapTarget { name: name.clone(), secrets };
            self.node.commit(Command::Encryption(change)).await?;
        }
        Ok(())
    }

    async fn wrap_receivers(&self, state: &State, current: &MasterKey) -> Result<(), AgentError> {
        for (name, receiver) in &state.receivers {
            let Some(ReceiverSecret::Plain(plain)) = &receiver.settings.secret else { continue };
            let secret = current.wrap(plain.0.as_bytes(), Purpose::Receiver, self.node.env().entropy())?;
            let change = EncryptionCommand::WrapReceiver { name: name.clone(), secret };
            self.node.commit(Command::Encryption(change)).await?;
        }
        Ok(())
    }

    /// Rewraps the secrets for which this is the first running node that has both keys. Two may do so for a while.
    async fn rewrap(&self, state: &State, current: &MasterKey) -> Result<(), AgentError> {
        let outdated = outdated_secrets(state, current.id());
        let keyring = self.keyring();
        if outdated.is_empty() {
            return Ok(());
        }
        let reports = self.node.env().reports().await;
        let can_rewrap = |node: &NodeId, old: KeyId| {
            let Some((report, age)) = reports.latest(*node) else { return false };
            let keys = &report.summary.keyring;
            age < STALE_AFTER && !state.is_down(*node) && keys.has(old) && keys.has(current.id())
        };
        let mut secrets = Vec::new();
        let mut result = Ok(());
        for (old, purpose) in outdated {
            let mut earlier_nodes = state.nodes.keys().take_while(|node| **node < self.node.id());
            if earlier_nodes.any(|node| can_rewrap(node, old.master_key)) {
                continue;
            }
            let unwrapped = keyring.unwrap(old, purpose);
            match unwrapped.and_then(|plain| current.wrap(&plain, purpose, self.node.env().entropy())) {
                Ok(new) => secrets.push((old.clone(), new)),
                Err(CipherError::MissingKey(_)) => {}
                Err(error) => result = Err(error.into()),
            }
        }
        for secrets in secrets.chunks(ITEMS_MAX) {
            let change = EncryptionCommand::Rewrap { secrets: secrets.to_vec() };
            self.node.commit(Command::Encryption(change)).await?;
        }
        result
    }
}
