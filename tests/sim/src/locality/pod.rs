//! A workload that moves between storage nodes.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_control::ids::VolumeId;

use crate::associations::{Host, HostState};
use crate::cluster::Cluster;

/// Where a pod's host NQN comes from.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Naming {
    /// It differs on each machine, like that of an attachment.
    PerMachine,
    /// It moves along, like that of a virtual machine that connects by itself. Only the source address changes.
    Fixed,
}

impl Naming {
    fn nqn(self, machine: usize) -> String {
        match self {
            Self::PerMachine => format!("pod-on-n{machine}"),
            Self::Fixed => "pod".to_owned(),
        }
    }
}

/// The user of one volume.
pub(crate) struct Pod {
    pub(crate) volume: VolumeId,
    cluster: Rc<Cluster>,
    naming: Naming,
    /// The host that has started last. It may have ended.
    host: RefCell<Rc<Host>>,
}

impl Pod {
    pub(crate) fn start(cluster: &Rc<Cluster>, volume: VolumeId, machine: usize, naming: Naming) -> Rc<Self> {
        let host = RefCell::new(cluster.start_workload(naming.nqn(machine), volume, machine));
        Rc::new(Self { volume, cluster: Rc::clone(cluster), naming, host })
    }

    pub(crate) fn host(&self) -> Rc<Host> {
        Rc::clone(&self.host.borrow())
    }

    /// Returns the machine on which the pod runs, or ran last.
    pub(crate) fn machine(&self) -> usize {
        self.host().machine().expect("a pod's hosts run on storage nodes")
    }

    pub(crate) fn stop(&self) {
        self.disconnect(&self.host());
    }

    pub(crate) fn move_to(&self, machine: usize) {
        self.stop();
        self.start_migration(machine);
    }

    /// Starts a second host on `machine`. Returns the first, which runs until it is passed to [`Self::disconnect`].
    pub(crate) fn start_migration(&self, machine: usize) -> Rc<Host> {
        self.host.replace(self.cluster.start_workload(self.naming.nqn(machine), self.volume, machine))
    }

    pub(crate) fn disconnect(&self, host: &Host) {
        if host.is_running() {
            self.cluster.simulation.note(format!("{} stops using volume {}", host.nqn, self.volume));
            host.state.set(HostState::Stopped);
        }
    }
}
