//! Stands in for the NVMe-oF target's enforcement of reservations (NVME N26).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_io::World;
use ashlar_io::sync::Notify;
use ashlar_nvme::HostId;
use ashlar_nvme::reservation::{CommandGroup, Reservations};
use ashlar_sim::SimWorld;

/// The longest time that an update takes to reach the cores.
const UPDATE_DELAY_US_MAX: u64 = 20_000;

/// The reservations that one process enforces, and the writes that it has admitted under them.
#[derive(Default)]
pub(crate) struct Fences {
    enforced: RefCell<BTreeMap<VolumeId, Arc<Reservations>>>,
    in_flight: RefCell<BTreeSet<(VolumeId, u64)>>,
    finished: Notify,
}

impl Fences {
    pub(crate) async fn enforce(&self, world: &SimWorld, volume: VolumeId, reservations: &Arc<Reservations>) {
        world.sleep(Duration::from_micros(world.random() % UPDATE_DELAY_US_MAX)).await;
        self.enforced.borrow_mut().insert(volume, Arc::clone(reservations));
        let mut earlier = self.in_flight.borrow().clone();
        earlier.retain(|(other, _)| *other == volume);
        while !self.in_flight.borrow().is_disjoint(&earlier) {
            self.finished.notified().await;
        }
    }

    /// Forgets the reservations along with the export.
    pub(crate) fn remove(&self, volume: VolumeId) {
        self.enforced.borrow_mut().remove(&volume);
    }

    /// Runs `write`, or returns `None` for a reservation conflict.
    pub(crate) async fn write<T>(
        &self,
        world: &SimWorld,
        volume: VolumeId,
        host: HostId,
        write: impl Future<Output = T>,
    ) -> Option<T> {
        if self.enforced.borrow().get(&volume).is_some_and(|state| !state.permits(host, CommandGroup::Write))
        {
            return None;
        }
        let key = (volume, world.random());
        self.in_flight.borrow_mut().insert(key);
        let result = write.await;
        self.in_flight.borrow_mut().remove(&key);
        self.finished.notify_all();
        Some(result)
    }
}
