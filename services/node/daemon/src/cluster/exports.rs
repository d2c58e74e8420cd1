//! NVMe-oF exports of volumes.
//!
//! All nodes export a volume with the same NQN and namespace identity. The primary is the ANA optimized path
//! (design §9, NVME N12). Both identifiers derive from the volume's ID.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ashlar_agent::{ConnectedControllers, ConnectedHosts, Export, RefusedBoot, ReservationClient};
use ashlar_control::ids::VolumeId;
use ashlar_control::projects::QualifiedName;
use ashlar_control::report::BlackHole;
use ashlar_control::volumes::{BlockSize, WriteCache, subsystem};
use ashlar_data_path::volume_backend::host_controller;
use ashlar_data_path::volume_opener::VolumeOpener;
use ashlar_nvme::ids::{Nqn, Nsid};
use ashlar_nvme::reservation::{Effects, Reservations};
use ashlar_target::Target;
use ashlar_target::inventory::{AnaState, LbaSize};
use ashlar_target::target::{BlockedPath, ChangeError, ConnectedHost, Direction, NewNamespace, NewSubsystem};

use super::identity;
use super::security::volume_access;

/// The only namespace of a volume's subsystem.
const NSID: Nsid = Nsid(1);

/// Part of the device links that udev creates on hosts, so it must never change (NVME N2).
const MODEL: &str = "Ashlar volume";

/// The volumes exported by this node. Calls for one volume must not overlap.
pub(super) struct Exports {
    pub(super) target: Target<VolumeOpener>,
    reservations: ReservationClient,
    exported: RefCell<BTreeMap<Nqn, ExportedVolume>>,
    connected: RefCell<ConnectedCache>,
}

#[derive(Clone)]
struct ExportedVolume {
    id: VolumeId,
    opener: VolumeOpener,
    /// What the target has applied.
    export: Export,
}

/// The last result of [`Exports::refresh_connected`].
#[derive(Clone, Default)]
struct ConnectedCache {
    /// The connection generation for which the lists are valid, if any.
    generation: Option<u64>,
    hosts: ConnectedHosts,
    controllers: ConnectedControllers,
}

fn nqn(id: VolumeId) -> Result<Nqn, ChangeError> {
    // Cannot fail: the generated NQN contains only valid characters.
    Nqn::parse(&subsystem(id)).map_err(|_| ChangeError::Stopped)
}

fn ana_state(export: &Export) -> AnaState {
    if export.is_primary { AnaState::Optimized } else { AnaState::Inaccessible }
}

fn lba(size: BlockSize) -> LbaSize {
    match size {
        BlockSize::B4096 => LbaSize::B4096,
        BlockSize::B512 => LbaSize::B512,
    }
}

impl Exports {
    pub(super) fn new(target: Target<VolumeOpener>, reservations: ReservationClient) -> Self {
        Self { target, reservations, exported: RefCell::default(), connected: RefCell::default() }
    }

    fn exported_nqn(&self, id: VolumeId) -> Option<Nqn> {
        nqn(id).ok().filter(|nqn| self.exported.borrow().contains_key(nqn))
    }

    pub(super) async fn apply(&self, id: VolumeId, export: &Export) -> Result<(), ChangeError> {
        let nqn = nqn(id)?;
        let current = self.exported.borrow().get(&nqn).cloned();
        let Some(ExportedVolume { opener, export: current, .. }) = current else {
            return self.create(id, nqn, export).await;
        };
        if current.admission != export.admission || current.read_only_hosts != export.read_only_hosts {
            let (hosts, security) = volume_access(export);
            self.target.set_access(&nqn, hosts, security).await?;
        }
        if current.bytes != export.bytes {
            opener.set_bytes(export.bytes);
            self.target.resize_namespace(&nqn, NSID, export.bytes >> lba(export.block_size).shift()).await?;
        }
        if current.name != export.name {
            self.target.rename_namespace(&nqn, NSID, &export.name).await?;
            self.target.set_project(&nqn, QualifiedName::parse(&export.name).project).await?;
        }
        if current.is_primary != export.is_primary {
            self.target.set_ana_state(&nqn, NSID, ana_state(export)).await?;
        }
        self.exported.borrow_mut().insert(nqn, ExportedVolume { id, opener, export: export.clone() });
        Ok(())
    }

    async fn create(&self, id: VolumeId, nqn: Nqn, export: &Export) -> Result<(), ChangeError> {
        let serial = identity::serial(&nqn);
        let model = MODEL.to_owned();
        let (hosts, security) = volume_access(export);
        let project = QualifiedName::parse(&export.name).project.to_owned();
        let subsystem = NewSubsystem { nqn: nqn.clone(), serial, model, project, hosts, security };
        self.target.add_subsystem(subsystem).await?;
        let uuid = id.0;
        let nguid = identity::nguid(uuid);
        let lba = lba(export.block_size);
        let ana_state = ana_state(export);
        let namespace = NewNamespace { nsid: NSID, uuid, nguid, lba, blocks: None, ana_state };
        let has_cache = export.write_cache == WriteCache::WriteBack;
        let opener = VolumeOpener::new(id, &export.name, export.bytes, has_cache, self.reservations.clone());
        let mut added = self.target.add_namespace(&nqn, namespace, opener.clone()).await;
        if added.is_ok() {
            added = self.target.enable_reservations(&nqn, NSID).await;
        }
        if let Err(error) = added {
            self.target.remove_subsystem(&nqn).await?;
            return Err(error);
        }
        self.exported.borrow_mut().insert(nqn, ExportedVolume { id, opener, export: export.clone() });
        // A host may have connected before the subsystem was listed here.
        self.connected.borrow_mut().generation = None;
        Ok(())
    }

    pub(super) async fn remove(&self, id: VolumeId) -> Result<(), ChangeError> {
        if let Some(nqn) = self.exported_nqn(id) {
            self.target.remove_subsystem(&nqn).await?;
            self.exported.borrow_mut().remove(&nqn);
        }
        Ok(())
    }

    pub(super) async fn disconnect(&self, id: VolumeId) -> Result<(), ChangeError> {
        let Some(nqn) = self.exported_nqn(id) else { return Ok(()) };
        self.target.disconnect_hosts(&nqn).await
    }

    pub(super) async fn enforce(
        &self,
        id: VolumeId,
        reservations: &Arc<Reservations>,
        effects: &Effects,
    ) -> Result<(), ChangeError> {
        let Some(nqn) = self.exported_nqn(id) else { return Err(ChangeError::NoSubsystem(nqn(id)?)) };
        self.target.enforce_reservations(&nqn, NSID, reservations, effects).await
    }

    pub(super) fn black_holes(&self) -> BTreeMap<VolumeId, BTreeMap<String, BlackHole>> {
        let mut volumes = BTreeMap::<_, BTreeMap<_, _>>::new();
        for BlockedPath { subsystem, host, direction } in self.target.black_holes() {
            let direction = match direction {
                Direction::FromHost => BlackHole::FromHost,
                Direction::ToHost => BlackHole::ToHost,
            };
            if let Some(ExportedVolume { id, .. }) = self.exported.borrow().get(&subsystem) {
                volumes.entry(*id).or_default().insert(host.as_str().to_owned(), direction);
            }
        }
        volumes
    }

    pub(super) async fn refused_boots(&self) -> Vec<RefusedBoot> {
        let mut refusals = Vec::new();
        for refusal in self.target.refused_boots().await {
            if let Some(ExportedVolume { id, .. }) = self.exported.borrow().get(&refusal.subsystem) {
                refusals.push(RefusedBoot {
                    volume: *id,
                    host: refusal.host.to_string(),
                    boot: refusal.boot,
                    original: refusal.original,
                });
            }
        }
        refusals
    }

    pub(super) async fn connected(&self) -> ConnectedHosts {
        self.refresh_connected().await;
        self.connected.borrow().hosts.clone()
    }

    pub(super) async fn controllers(&self) -> ConnectedControllers {
        self.refresh_connected().await;
        self.connected.borrow().controllers.clone()
    }

    /// Queries the data cores if a connection has changed.
    async fn refresh_connected(&self) {
        let generation = Some(self.target.connection_generation());
        if self.connected.borrow().generation == generation {
            return;
        }
        let mut hosts = BTreeMap::<_, BTreeMap<_, BTreeSet<_>>>::new();
        let mut controllers = BTreeMap::<_, BTreeMap<_, _>>::new();
        let connected = self.target.connected().await;
        for ConnectedHost { subsystem, host, source, sender } in connected.unwrap_or_default() {
            if let Some(ExportedVolume { id, .. }) = self.exported.borrow().get(&subsystem) {
                let nqn = host.as_str().to_owned();
                controllers.entry(*id).or_default().insert(host_controller(sender), nqn.clone());
                hosts.entry(*id).or_default().entry(nqn).or_default().insert(source);
            }
        }
        self.connected.replace(ConnectedCache {
            generation,
            hosts: hosts.into(),
            controllers: controllers.into(),
        });
    }

    /// Waits until [`Self::connected`] may return something other than `known`.
    pub(super) async fn wait_for_connection_change(&self, known: &ConnectedHosts) {
        let ConnectedCache { generation, hosts, .. } = self.connected.borrow().clone();
        if let Some(generation) = generation
            && hosts == *known
        {
            self.target.wait_for_connection_change(generation).await;
        }
    }
}
