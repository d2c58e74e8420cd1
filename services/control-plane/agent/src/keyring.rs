//! This node's master keys, and its part in a rotation (ENCRYPTION E11, E12).

use std::collections::BTreeMap;

use ashlar_cipher::{CipherError, KeyId, Keyring, MasterKey, Purpose, Wrapped, Zeroizing};
use ashlar_control::command::{EncryptionChange, ITEMS_MAX};
use ashlar_control::ids::NodeId;
use ashlar_control::report::{KeyringReport, STALE_AFTER};
use ashlar_control::{Command, State};
use ashlar_io::Bug;
use ashlar_volume::BackupCoverage;

use crate::agent::Agent;
use crate::environment::Environment;
use crate::error::AgentError;

/// Returns the distinct secrets that another key than `current` has wrapped.
fn outdated_secrets(state: &State, current: KeyId) -> BTreeMap<&Wrapped, Purpose> {
    let volumes = state.volumes.values().filter_map(|volume| {
        Some((&volume.encryption.as_ref()?.data_key, Purpose::DataKey(volume.block_size.bytes())))
    });
    let targets = state.backups.targets.values();
    let targets =
        targets.filter_map(|target| Some((target.wrapped_secrets.as_ref()?, Purpose::BackupTarget)));
    volumes.chain(targets).filter(|(wrapped, _)| wrapped.master_key != current).collect()
}

impl<E: Environment> Agent<E> {
    /// Returns the master keys that this node can use.
    pub fn keyring(&self) -> Keyring {
        self.keyring.borrow().clone()
    }

    /// Applies the contents of the keyring file, or the reason that it is unusable. Call it periodically: keys that
    /// have vanished are kept only while they are in use.
    pub fn set_keyring(&self, file: Result<Keyring, String>) {
        let error = file.as_ref().err().cloned();
        let file = file.unwrap_or_default();
        let before = self.keyring();
        let mut vanished = Vec::from_iter(before.keys().filter(|key| file.get(key.id()).is_err()));
        if let Some(state) = self.dispatched.borrow().as_ref().filter(|_| !vanished.is_empty()) {
            let in_use = state.master_keys_in_use();
            vanished.retain(|key| in_use.contains_key(&key.id()) && !self.bug(Bug::ForgetVanishedKey));
        }
        let in_file = file.ids().collect();
        let in_memory = vanished.iter().map(MasterKey::id).collect();
        let old = self.report.borrow().summary.keyring.clone();
        let new = KeyringReport { in_file, in_memory, error, ..old.clone() };
        if new != old {
            // Most nodes never have a keyring.
            if file.ids().chain(before.ids()).next().is_some() {
                tracing::info!(keys = ?new.in_file, vanished = ?new.in_memory, error = new.error, "keyring changed");
            }
            self.keyring.send_replace(file.keys().chain(vanished).collect());
            self.update_report(|report| report.summary.keyring = new);
            self.volumes.borrow().values().for_each(|task| task.wake.notify_one());
        }
    }

    /// Rewraps what the current master key does not wrap yet, and reports how far the devices have followed.
    pub(crate) async fn reconcile_keys(&self) -> Result<(), AgentError> {
        let state = self.dispatched.borrow().clone();
        let Some((settings, state)) = state.and_then(|state| Some((state.encryption?, state))) else {
            return Ok(());
        };
        let confirmed = self.confirm_rewrap().await;
        // The health model reports a missing key.
        if let Ok(current) = self.keyring().get(settings.current) {
            self.wrap_targets(&state, current).await?;
            self.rewrap(&state, current).await?;
        }
        confirmed
    }

    async fn confirm_rewrap(&self) -> Result<(), AgentError> {
        let saved = self.saved_rewrap.get();
        if saved != self.report.borrow().summary.keyring.stored_rewrap {
            if !self.bug(Bug::ConfirmRewrapEarly) {
                self.require_complete_backup().await?;
            }
            self.update_report(|report| report.summary.keyring.stored_rewrap = saved);
        }
        Ok(())
    }

    /// Waits until the devices have the current node state. A mark does not suffice for a key (SNAPSHOTS F8).
    pub(crate) async fn require_complete_backup(&self) -> Result<(), AgentError> {
        match self.engine.require_backup(self.engine.state()?.revision).await? {
            BackupCoverage::Complete => Ok(()),
            BackupCoverage::MarkOnly => Err(AgentError::KeyNotStored),
        }
    }

    async fn wrap_targets(&self, state: &State, current: &MasterKey) -> Result<(), AgentError> {
        for (name, target) in &state.backups.targets {
            let Some(secrets) = target.secrets.as_ref().filter(|secrets| !secrets.is_empty()) else {
                continue;
            };
            let plain = Zeroizing::new(serde_json::to_vec(secrets)?);
            let secrets = current.wrap(&plain, Purpose::BackupTarget, self.env.entropy())?;
            let change = EncryptionChange::WrapTarget { name: name.clone(), secrets };
            self.commit(Command::ChangeEncryption { change }).await?;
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
        let reports = self.env.reports().await;
        let can_rewrap = |node: &NodeId, old: KeyId| {
            let report = reports.latest(*node).filter(|(_, age)| *age < STALE_AFTER && !state.is_down(*node));
            report.is_some_and(|(report, _)| {
                [old, current.id()].iter().all(|key| report.summary.keyring.has(*key))
            })
        };
        let mut secrets = Vec::new();
        let mut result = Ok(());
        for (old, purpose) in outdated {
            if state
                .nodes
                .keys()
                .take_while(|node| **node < self.local.node)
                .any(|node| can_rewrap(node, old.master_key))
            {
                continue;
            }
            match keyring
                .unwrap(old, purpose)
                .and_then(|plain| current.wrap(&plain, purpose, self.env.entropy()))
            {
                Ok(new) => secrets.push((old.clone(), new)),
                Err(CipherError::MissingKey(_)) => {}
                Err(error) => result = Err(error.into()),
            }
        }
        for secrets in secrets.chunks(ITEMS_MAX) {
            let change = EncryptionChange::Rewrap { secrets: secrets.to_vec() };
            self.commit(Command::ChangeEncryption { change }).await?;
        }
        result
    }
}
