//! The operator moves drives from one machine to another (PROTOCOL R22).

use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::{AgentError, ImportError, ImportOptions};
use ashlar_io::World;
use futures_util::future::join;

use crate::cluster::Machine;
use crate::drive::Drive;
use crate::operator::Operator;

impl Operator {
    /// Powers `from` off and plugs its selected drives into `to`.
    pub(crate) fn move_drives(
        &self,
        from: &Machine,
        to: &Machine,
        select: impl Fn(&Drive) -> bool,
    ) -> Vec<Rc<Drive>> {
        self.cluster.cut_power(from);
        let removed = Vec::from_iter(from.drives.borrow_mut().extract_if(.., |drive| select(drive)));
        // Faults and operations need a drive to pick.
        self.cluster.insert_drive(from, "unused");
        let moved = Vec::from_iter(removed.iter().map(|drive| {
            let pool = format!("imported-{:.8}", self.cluster.state().devices[&drive.id].pool.0.to_string());
            Rc::new(Drive { path: to.next_drive_name().into(), pool, ..Drive::clone(drive) })
        }));
        to.drives.borrow_mut().extend(moved.clone());
        moved
    }

    /// Returns whether the import is known to have succeeded.
    pub(crate) async fn import(
        &self,
        machine: &Machine,
        drives: &[Rc<Drive>],
        options: ImportOptions,
    ) -> bool {
        let paths = Vec::from_iter(drives.iter().map(|drive| drive.path.clone()));
        self.on_agent(machine, async move |agent| agent.import_devices(&paths, options).await).await
    }

    /// Returns whether media faults have hit both catalog copies of all `drives`, and an import is thus refused.
    async fn have_lost_metadata(&self, machine: &Machine, drives: &[Rc<Drive>]) -> bool {
        let paths = Vec::from_iter(drives.iter().map(|drive| drive.path.clone()));
        let is_refused = self.on_agent(machine, async move |agent| {
            match agent.import_devices(&paths, ImportOptions::default()).await {
                Err(AgentError::Import(ImportError::NoMetadata(_))) => Ok(()),
                _ => Err("the metadata is not known to be lost"),
            }
        });
        drives.iter().all(|drive| drive.inventory.borrow().has_lost_catalog()) && is_refused.await
    }

    /// Moves the pool of `drive`. Its machine restarts after `delay`, and gets a new drive after the import.
    pub(crate) async fn move_pool(
        &self,
        drive: &Drive,
        from: &Rc<Machine>,
        to: &Rc<Machine>,
        delay: Duration,
    ) {
        let is_backed_up = self.on_agent(from, async |agent| {
            agent.engine().backups().wait_for_backup().await;
            Ok::<_, AgentError>(())
        });
        // Another operation may be adding a drive to the pool.
        if !is_backed_up.await || from.index == to.index || self.pending.borrow().len() > 1 {
            return;
        }
        let state = self.cluster.state();
        let pool_of = |drive: &Drive| state.devices.get(&drive.id).map(|device| device.pool);
        let Some(pool) = pool_of(drive) else { return };
        // A drive that is leaving the pool may not be importable.
        let mut devices = state.devices.values().filter(|device| device.pool == pool);
        if devices.any(|device| device.is_missing || device.draining.is_some()) {
            return;
        }
        self.moving_from.set(Some(from.index));
        let originals = from.drives.borrow().clone();
        let moved = self.move_drives(from, to, |drive| pool_of(drive) == Some(pool));
        let restart = async {
            self.cluster.world.sleep(delay).await;
            self.cluster.start(from);
        };
        let import = async {
            // The old node removes the missing drives of a pool that has no replicas.
            let registered = || {
                let state = self.cluster.state();
                Vec::from_iter(moved.iter().filter(|drive| state.devices.contains_key(&drive.id)).cloned())
            };
            let options = ImportOptions { discard_obsolete: true, ..ImportOptions::default() };
            while !self.import(to, &registered(), options).await {
                if self.have_lost_metadata(to, &moved).await {
                    return false;
                }
                self.pause().await;
            }
            true
        };
        let ((), is_imported) = join(restart, import).await;
        if !is_imported {
            self.cluster.simulation.cover("drives returned for lack of metadata");
            let is_moved = |drive: &Rc<Drive>| moved.iter().any(|other| other.id == drive.id);
            to.drives.borrow_mut().retain(|drive| !is_moved(drive));
            self.cluster.cut_power(from);
            from.drives.borrow_mut().extend(originals.into_iter().filter(is_moved));
            self.cluster.start(from);
        }
        self.add_drive(from, "new").await;
        self.moving_from.take();
    }
}
