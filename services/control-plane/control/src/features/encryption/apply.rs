//! Master keys and the keys of volumes (ENCRYPTION E8, E12, E14).

use std::collections::BTreeMap;

use ashlar_cipher::{KeyId, Wrapped};
use ashlar_io::Bug;

use super::{EncryptionCommand, EncryptionSettings, VolumeEncryption};
use crate::apply::check_count;
use crate::backups::BackupTarget;
use crate::notifications::{ReceiverSecret, ReceiverSettings};
use crate::revision::MasterKeyGeneration;
use crate::state::{ClusterChange, EventKind, Rejection, State, invalid};

pub(crate) fn apply(state: &mut State, change: &EncryptionCommand) -> Result<(), Rejection> {
    match change {
        EncryptionCommand::Activate { key } => {
            if state.encryption.is_none_or(|settings| settings.current != *key) {
                set_current(state, *key, current_generation(state).next());
            }
        }
        EncryptionCommand::MarkStored { volume } => {
            let encryption = state.volumes.get_mut(volume).and_then(|volume| volume.encryption.as_mut());
            let encryption =
                encryption.ok_or_else(|| Rejection::NotFound(format!("encrypted volume {volume}")))?;
            encryption.is_stored = true;
        }
        EncryptionCommand::Rewrap { secrets } => rewrap(state, secrets)?,
        EncryptionCommand::WrapTarget { name, secrets } => {
            check_current(state, secrets)?;
            if let Some(target) = state.backups.targets.get_mut(name)
                && target.secrets.take_if(|plain| !plain.is_empty()).is_some()
            {
                target.wrapped_secrets = Some(secrets.clone());
            }
        }
        EncryptionCommand::WrapReceiver { name, secret } => {
            check_current(state, secret)?;
            if let Some(receiver) = state.receivers.get_mut(name)
                && matches!(receiver.settings.secret, Some(ReceiverSecret::Plain(_)))
            {
                receiver.settings.secret = Some(ReceiverSecret::Wrapped(secret.clone()));
            }
        }
    }
    Ok(())
}

pub(crate) fn set_default(state: &mut State, is_default: bool) -> Result<(), Rejection> {
    match &mut state.encryption {
        Some(settings) => settings.is_default = is_default,
        None if is_default => {
            return invalid("no master key is active; run `ashlar key activate`".to_owned());
        }
        None => {}
    }
    Ok(())
}

fn current_generation(state: &State) -> MasterKeyGeneration {
    state.encryption.map_or(MasterKeyGeneration::ZERO, |settings| settings.generation)
}

fn set_current(state: &mut State, current: KeyId, generation: MasterKeyGeneration) {
    let is_default = state.encryption.is_some_and(|settings| settings.is_default);
    state.encryption =
        Some(EncryptionSettings { current, generation, rewrap_revision: state.revision, is_default });
    state.record_event(EventKind::Cluster { change: ClusterChange::MasterKeyActivated });
}

/// Returns the record of a new volume's key.
pub(crate) fn of_new_volume(state: &State, data_key: &Wrapped) -> Result<VolumeEncryption, Rejection> {
    let generation = check_current(state, data_key)?;
    Ok(VolumeEncryption { data_key: data_key.clone(), generation, is_stored: false })
}

/// Returns the generation of the current key, if that has wrapped the secret. Otherwise the proposer must wrap again.
fn check_current(state: &State, secret: &Wrapped) -> Result<MasterKeyGeneration, Rejection> {
    match state.encryption {
        Some(settings) if settings.current == secret.master_key => Ok(settings.generation),
        _ => Err(Rejection::StaleEpoch { epoch: current_generation(state).0 }),
    }
}

/// Checks that the secrets of a new target are wrapped, if the cluster has a master key.
pub(crate) fn check_target(state: &State, target: &BackupTarget) -> Result<(), Rejection> {
    let is_plain = target.secrets.as_ref().is_some_and(|secrets| !secrets.is_empty());
    if is_plain && let Some(settings) = state.encryption {
        return Err(Rejection::StaleEpoch { epoch: settings.generation.0 });
    }
    if let Some(secrets) = &target.wrapped_secrets {
        check_current(state, secrets)?;
    }
    Ok(())
}

/// The same for the secret of a receiver.
pub(crate) fn check_receiver(state: &State, settings: &ReceiverSettings) -> Result<(), Rejection> {
    match (&settings.secret, state.encryption) {
        (Some(ReceiverSecret::Plain(_)), Some(encryption)) => {
            Err(Rejection::StaleEpoch { epoch: encryption.generation.0 })
        }
        (Some(ReceiverSecret::Wrapped(secret)), _) => check_current(state, secret).map(drop),
        _ => Ok(()),
    }
}

fn rewrap(state: &mut State, secrets: &[(Wrapped, Wrapped)]) -> Result<(), Rejection> {
    check_count(secrets)?;
    let mut replacements = BTreeMap::new();
    for (old, new) in secrets {
        replacements.insert(old, (new, check_current(state, new)?));
    }
    let volumes = state.volumes.iter();
    let volumes = volumes
        .filter_map(|(id, volume)| Some((*id, replacements.get(&volume.encryption.as_ref()?.data_key)?)));
    for (id, &(new, generation)) in Vec::from_iter(volumes) {
        if let Some(encryption) = state.volumes.get_mut(&id).and_then(|volume| volume.encryption.as_mut()) {
            encryption.data_key = new.clone();
            encryption.generation = generation;
        }
    }
    let targets = state.backups.targets.iter();
    let targets = targets.filter_map(|(name, target)| {
        Some((name.clone(), replacements.get(target.wrapped_secrets.as_ref()?)?))
    });
    for (name, &(new, _)) in Vec::from_iter(targets) {
        if let Some(target) = state.backups.targets.get_mut(&name) {
            target.wrapped_secrets = Some(new.clone());
        }
    }
    let receivers = state.receivers.iter();
    let receivers = receivers
        .filter_map(|(name, receiver)| Some((name.clone(), replacements.get(receiver.wrapped_secret()?)?)));
    for (name, &(new, _)) in Vec::from_iter(receivers) {
        if let Some(receiver) = state.receivers.get_mut(&name) {
            receiver.settings.secret = Some(ReceiverSecret::Wrapped(new.clone()));
        }
    }
    if let Some(settings) = &mut state.encryption {
        settings.rewrap_revision = state.revision;
    }
    Ok(())
}

/// Turns encryption by default on again in a recovered control plane, with the key that `newer` has activated.
pub(crate) fn adopt_default(state: &mut State, newer: EncryptionSettings) {
    if newer.generation > current_generation(state) && !state.has_bug(Bug::UndoRotationAtRecovery) {
        set_current(state, newer.current, newer.generation);
    }
    if let Some(settings) = &mut state.encryption {
        settings.is_default = true;
    }
}

/// Makes a recovered control plane continue a rotation that its backup predates, instead of undoing it.
pub(crate) fn adopt_rotation(state: &mut State, reported: &VolumeEncryption) {
    if reported.generation > current_generation(state) && !state.has_bug(Bug::UndoRotationAtRecovery) {
        set_current(state, reported.data_key.master_key, reported.generation);
    }
}
