//! Gray failures: faults under which a machine keeps responding (CONTROL C19).

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::Random;

use crate::cluster::{Cluster, Machine};
use crate::database::StateDisk;

/// A starved process is stopped for the first duration out of every second one.
const STARVATION: (Duration, Duration) = (Duration::from_millis(190), Duration::from_millis(200));

const DRIVE_DELAY: Duration = Duration::from_millis(100);

const LOSS_PERCENT: u64 = 40;

#[derive(Debug, Clone, Copy)]
pub(crate) enum GrayFault {
    /// The first drive reads slowly.
    SlowReads,
    /// The first drive writes slowly.
    SlowWrites,
    CpuStarvation,
    /// Packets to all machines are lost.
    LossyInterface,
    /// Packets to this machine are lost.
    LossyLink(usize),
    StateDisk(StateDisk),
}

impl GrayFault {
    pub(crate) fn random(cluster: &Cluster, random: &mut Random) -> Self {
        let link = Self::LossyLink(random.pick(&cluster.machines()).index);
        let state_disk =
            Self::StateDisk(*random.pick(&[StateDisk::Low, StateDisk::Full, StateDisk::Exhausted]));
        *random.pick(&[
            Self::SlowReads,
            Self::SlowWrites,
            Self::CpuStarvation,
            Self::LossyInterface,
            link,
            state_disk,
        ])
    }

    pub(crate) fn start(self, cluster: &Cluster, machine: &Rc<Machine>) {
        cluster.simulation.note(format!("{self:?} starts on {}", machine.name));
        match self {
            Self::SlowReads => slow_down(machine, DRIVE_DELAY, Duration::ZERO),
            Self::SlowWrites => slow_down(machine, Duration::ZERO, DRIVE_DELAY),
            Self::CpuStarvation => starve(cluster, Rc::clone(machine)),
            Self::LossyInterface => set_loss(cluster, machine, LOSS_PERCENT),
            Self::LossyLink(peer) => cluster.network.set_loss(machine.index, peer, LOSS_PERCENT),
            // A daemon that fails to start is not simulated.
            Self::StateDisk(_) if machine.process().is_some_and(|process| process.agent.get().is_none()) => {}
            Self::StateDisk(level) => machine.state_disk.set(level),
        }
    }

    pub(crate) fn end(self, cluster: &Cluster, machine: &Machine) {
        cluster.simulation.note(format!("{self:?} ends on {}", machine.name));
        match self {
            Self::SlowReads | Self::SlowWrites => slow_down(machine, Duration::ZERO, Duration::ZERO),
            Self::CpuStarvation => machine.is_starved.set(false),
            Self::LossyInterface => set_loss(cluster, machine, 0),
            Self::LossyLink(peer) => cluster.network.set_loss(machine.index, peer, 0),
            Self::StateDisk(_) => machine.state_disk.set(StateDisk::Healthy),
        }
    }
}

fn slow_down(machine: &Machine, read: Duration, write: Duration) {
    if let Some(drive) = machine.drives.borrow().first() {
        drive.device.set_slowdown(read, write);
    }
}

fn set_loss(cluster: &Cluster, machine: &Machine, percent: u64) {
    for peer in cluster.machines().iter().filter(|peer| peer.index != machine.index) {
        cluster.network.set_loss(machine.index, peer.index, percent);
    }
}

fn starve(cluster: &Cluster, machine: Rc<Machine>) {
    if machine.is_starved.replace(true) {
        return;
    }
    let world = cluster.world.clone();
    cluster.world.spawn(async move {
        while machine.is_starved.get() {
            if let Some(process) = machine.process() {
                world.simulation().suspend(process.world.process(), STARVATION.0);
            }
            world.sleep(STARVATION.1).await;
        }
    });
}
