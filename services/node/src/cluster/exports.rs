//! NVMe-oF exports of cluster volumes.
//!
//! Every replica node exports a volume with the same NQN and namespace identity. The primary is the ANA optimized path
//! (design §9, NVME N12).

use std::collections::BTreeSet;

use ashlar_control::ids::VolumeId;
use ashlar_control::state::{BlockSize, Volume};
use ashlar_control_server::volumes::{ANY_HOST, subsystem};
use ashlar_nvme::ids::{Nqn, Nsid};
use ashlar_target::Target;
use ashlar_target::inventory::{AnaState, HostAccess, LbaSize};
use ashlar_target::target::{ChangeError, NewNamespace, NewSubsystem};

use crate::config::identity;
use crate::storage::Storage;
use crate::volumes::VolumeHandle;

/// The only namespace of a volume's subsystem.
const NSID: Nsid = Nsid(1);

const MODEL: &str = "Ashlar volume";

/// The subsystem and namespace of one cluster volume on this node.
#[derive(Debug)]
pub(super) struct Export {
    target: Target<Storage>,
    nqn: Nqn,
    hosts: BTreeSet<String>,
    state: AnaState,
    lba: LbaSize,
    storage: Storage,
}

fn lba(size: BlockSize) -> LbaSize {
    match size {
        BlockSize::B4096 => LbaSize::B4096,
        BlockSize::B512 => LbaSize::B512,
    }
}

pub(super) fn host_access(hosts: &BTreeSet<String>) -> HostAccess {
    match hosts.contains(ANY_HOST) {
        true => HostAccess::Any,
        false => HostAccess::Listed(hosts.iter().filter_map(|host| Nqn::parse(host).ok()).collect()),
    }
}

impl Export {
    /// Exports a volume, initially in the ANA inaccessible state.
    pub(super) async fn create(
        target: Target<Storage>,
        (id, volume): (VolumeId, &Volume),
        handle: VolumeHandle,
    ) -> Result<Self, ChangeError> {
        // Cannot fail: the generated NQN contains only valid characters.
        let nqn = Nqn::parse(&subsystem(id)).map_err(|_| ChangeError::Stopped)?;
        let (hosts, state, lba) = (volume.hosts.clone(), AnaState::Inaccessible, lba(volume.block_size));
        let new = NewSubsystem {
            nqn: nqn.clone(),
            serial: identity::serial(&nqn),
            model: MODEL.to_owned(),
            hosts: host_access(&hosts),
        };
        target.add_subsystem(new).await?;
        let namespace = NewNamespace {
            nsid: NSID,
            uuid: id.0,
            nguid: identity::nguid(id.0),
            lba,
            blocks: None,
            ana_state: state,
        };
        let storage = Storage::from_volume(handle);
        if let Err(error) = target.add_namespace(&nqn, namespace, storage.clone()).await {
            target.remove_subsystem(&nqn).await?;
            return Err(error);
        }
        Ok(Self { target, nqn, hosts, state, lba, storage })
    }

    /// Returns the subsystem NQN.
    pub(super) fn nqn(&self) -> &Nqn {
        &self.nqn
    }

    /// Sets the ANA state to optimized on the primary and inaccessible otherwise.
    pub(super) async fn set_optimized(&mut self, is_primary: bool) -> Result<(), ChangeError> {
        let state = if is_primary { AnaState::Optimized } else { AnaState::Inaccessible };
        if self.state != state {
            self.target.set_ana_state(&self.nqn, NSID, state).await?;
            self.state = state;
        }
        Ok(())
    }

    /// Updates the namespace size. Returns whether it changed.
    pub(super) async fn resize(&mut self, bytes: u64) -> Result<bool, ChangeError> {
        let changed = self.storage.set_bytes(bytes) != bytes;
        if changed {
            self.target.resize_namespace(&self.nqn, NSID, bytes >> self.lba.shift()).await?;
        }
        Ok(changed)
    }

    /// Updates the subsystem's allowed hosts.
    pub(super) async fn set_hosts(&mut self, hosts: &BTreeSet<String>) -> Result<(), ChangeError> {
        if self.hosts != *hosts {
            self.target.set_hosts(&self.nqn, host_access(hosts)).await?;
            self.hosts.clone_from(hosts);
        }
        Ok(())
    }

    /// Removes the subsystem from this node.
    pub(super) async fn remove(self) -> Result<(), ChangeError> {
        self.target.remove_subsystem(&self.nqn).await
    }
}
