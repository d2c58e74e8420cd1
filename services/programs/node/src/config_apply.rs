//! Applies a configuration to the NVMe-oF target, one change at a time.
//!
//! The applied state is itself tracked as a [`Config`], so a change that fails is retried on the next reload.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_data_path::storage::{self, Storage, StorageError};
use ashlar_nvme::ids::{Nqn, Nsid};
use ashlar_reactor::CoresHandle;
use ashlar_target::Target;
use ashlar_target::inventory::AnaState;
use ashlar_target::target::{ChangeError, NewNamespace, NewSubsystem};

use crate::config::{Config, NamespaceSettings, SubsystemSettings, identity};
use crate::config_diff::{Change, difference};

/// Error applying one configuration change.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The NVMe-oF target rejected the change.
    #[error(transparent)]
    Target(#[from] ChangeError),
    /// The namespace's backing storage is unusable.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The change depends on a subsystem that failed to be added.
    #[error("subsystem {0} is not exported")]
    NoSubsystem(Nqn),
}

/// Result of applying a configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Outcome {
    /// Number of changes applied.
    pub applied: usize,
    /// Number of changes that failed. Each failure is logged.
    pub failed: usize,
}

/// Tracks the subsystems and namespaces exported from the configuration file, and their storage.
#[derive(Debug)]
pub struct ConfigApplier {
    target: Target<Storage>,
    cores: CoresHandle,
    /// The currently applied configuration.
    config: Config,
    storage: BTreeMap<(Nqn, Nsid), Storage>,
}

impl ConfigApplier {
    /// Creates an applier with no subsystems and the target's default security settings. All other
    /// settings are taken from `config`.
    pub fn new(target: Target<Storage>, cores: CoresHandle, config: &Config) -> Self {
        let config = Config {
            subsystems: BTreeMap::new(),
            discovery_security: Arc::default(),
            dhchap: Default::default(),
            ..config.clone()
        };
        Self { target, cores, config, storage: BTreeMap::new() }
    }

    /// Returns the currently applied configuration.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Applies `new`, continuing past changes that fail.
    pub async fn apply(&mut self, new: &Config) -> Outcome {
        let difference = difference(&self.config, new);
        for key in &difference.requires_restart {
            tracing::warn!(key, "configuration change requires a restart");
        }
        let mut outcome = Outcome::default();
        for change in &difference.changes {
            match self.apply_change(change, new).await {
                Ok(ChangeResult::Applied) => {
                    outcome.applied += 1;
                    tracing::info!("applied: {change}");
                }
                Ok(ChangeResult::Unchanged) => {}
                Err(error) => {
                    outcome.failed += 1;
                    tracing::error!(%error, "failed: {change}");
                }
            }
        }
        self.config.log = new.log;
        outcome
    }

    async fn apply_change(&mut self, change: &Change, new: &Config) -> Result<ChangeResult, ApplyError> {
        match change {
            Change::RemoveNamespace(nqn, nsid) => self.remove_namespace(nqn, *nsid).await,
            Change::RemoveSubsystem(nqn) => {
                self.target.remove_subsystem(nqn).await?;
                self.config.subsystems.remove(nqn);
                self.storage.retain(|(subsystem, _), _| subsystem != nqn);
                Ok(ChangeResult::Applied)
            }
            // The changes were derived from `new`, so these lookups always succeed.
            Change::AddSubsystem(nqn) => match new.subsystems.get(nqn) {
                Some(settings) => self.add_subsystem(nqn, settings).await,
                None => Ok(ChangeResult::Unchanged),
            },
            Change::SetHosts(nqn) => match new.subsystems.get(nqn) {
                Some(settings) => {
                    let SubsystemSettings { hosts, security, .. } = settings.clone();
                    self.target.set_access(nqn, hosts.clone(), Arc::clone(&security)).await?;
                    let applied = self.subsystem_mut(nqn)?;
                    applied.hosts = hosts;
                    applied.security = security;
                    Ok(ChangeResult::Applied)
                }
                None => Ok(ChangeResult::Unchanged),
            },
            Change::SetDiscoverySecurity => {
                self.target.set_security(&Nqn::discovery(), Arc::clone(&new.discovery_security)).await?;
                self.config.discovery_security = Arc::clone(&new.discovery_security);
                Ok(ChangeResult::Applied)
            }
            Change::SetDhchapAlgorithms => {
                self.target.set_dhchap_algorithms(new.dhchap.clone()).await?;
                self.config.dhchap = new.dhchap.clone();
                Ok(ChangeResult::Applied)
            }
            Change::Resize(nqn, nsid) => match namespace_of(new, nqn, *nsid) {
                Some(settings) => self.resize(nqn, *nsid, settings).await,
                None => Ok(ChangeResult::Unchanged),
            },
            Change::AddNamespace(nqn, nsid) => match namespace_of(new, nqn, *nsid) {
                Some(settings) => self.add_namespace(nqn, *nsid, settings).await,
                None => Ok(ChangeResult::Unchanged),
            },
        }
    }

    fn subsystem_mut(&mut self, nqn: &Nqn) -> Result<&mut SubsystemSettings, ApplyError> {
        self.config.subsystems.get_mut(nqn).ok_or_else(|| ApplyError::NoSubsystem(nqn.clone()))
    }

    async fn add_subsystem(
        &mut self,
        nqn: &Nqn,
        settings: &SubsystemSettings,
    ) -> Result<ChangeResult, ApplyError> {
        let SubsystemSettings { serial, model, hosts, security, .. } = settings.clone();
        let new = NewSubsystem { nqn: nqn.clone(), serial, model, hosts, security };
        self.target.add_subsystem(new).await?;
        let settings = SubsystemSettings { namespaces: BTreeMap::new(), ..settings.clone() };
        self.config.subsystems.insert(nqn.clone(), settings);
        Ok(ChangeResult::Applied)
    }

    async fn add_namespace(
        &mut self,
        nqn: &Nqn,
        nsid: Nsid,
        settings: &NamespaceSettings,
    ) -> Result<ChangeResult, ApplyError> {
        self.subsystem_mut(nqn)?;
        let storage = Storage::prepare(&self.cores, &settings.backend).await?;
        let new = NewNamespace {
            nsid,
            uuid: settings.uuid,
            nguid: identity::nguid(settings.uuid),
            lba: settings.block_size,
            blocks: storage::blocks(settings),
            ana_state: AnaState::Optimized,
        };
        self.target.add_namespace(nqn, new, storage.clone()).await?;
        self.storage.insert((nqn.clone(), nsid), storage);
        self.subsystem_mut(nqn)?.namespaces.insert(nsid, settings.clone());
        Ok(ChangeResult::Applied)
    }

    async fn remove_namespace(&mut self, nqn: &Nqn, nsid: Nsid) -> Result<ChangeResult, ApplyError> {
        self.target.remove_namespace(nqn, nsid).await?;
        self.storage.remove(&(nqn.clone(), nsid));
        self.subsystem_mut(nqn)?.namespaces.remove(&nsid);
        Ok(ChangeResult::Applied)
    }

    async fn resize(
        &mut self,
        nqn: &Nqn,
        nsid: Nsid,
        settings: &NamespaceSettings,
    ) -> Result<ChangeResult, ApplyError> {
        let Some(storage) = self.storage.get(&(nqn.clone(), nsid)) else {
            return Ok(ChangeResult::Unchanged);
        };
        let bytes = storage.resize(&settings.backend)?;
        let blocks = bytes >> settings.block_size.shift();
        let inventory = self.target.inventory();
        let namespace = inventory.subsystems.get(nqn).and_then(|subsystem| subsystem.namespaces.get(&nsid));
        let step = match namespace {
            Some(namespace) if namespace.blocks == blocks => ChangeResult::Unchanged,
            _ => {
                self.target.resize_namespace(nqn, nsid, blocks).await?;
                ChangeResult::Applied
            }
        };
        self.subsystem_mut(nqn)?.namespaces.insert(nsid, settings.clone());
        Ok(step)
    }
}

/// Whether a change had any effect.
enum ChangeResult {
    Applied,
    Unchanged,
}

fn namespace_of<'a>(config: &'a Config, nqn: &Nqn, nsid: Nsid) -> Option<&'a NamespaceSettings> {
    config.subsystems.get(nqn)?.namespaces.get(&nsid)
}
