//! Gray failures: faults under which a machine keeps responding (CONTROL C19).

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::Random;

use crate::cluster::{Cluster, Machine};
use crate::database::StateDisk;

/// A starved process is stopped for `STARVATION_STOP` out of every `STARVATION_PERIOD`.
const STARVATION_STOP: Duration = Duration::from_millis(190);
const STARVATION_PERIOD: Duration = Duration::from_millis(200);

const DRIVE_DELAY: Duration = Duration::from_millis(100);

/// Slow, but below the latency at which a mirror drops a replica.
const MILD_DRIVE_DELAY: Duration = Duration::from_millis(15);

const LOSS_PERCENT: u64 = 40;

#[derive(Debug, Clone, Copy)]
pub(crate) enum GrayFault {
    /// The first drive reads slowly.
    SlowReads,
    /// The first drive writes slowly.
    SlowWrites,
    /// The same, to a lesser degree.
    MildlySlowWrites,
    CpuStarvation,
    /// Packets to all machines are lost.
    LossyInterface,
    /// Packets to this machine are lost.
    LossyLink(usize),
    /// Large packets to all machines are dropped.
    MtuMismatch,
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

    /// Starts the fault, and returns a function that ends it even if drives or machines have moved meanwhile.
    pub(crate) fn start(self, cluster: &Cluster, machine: Rc<Machine>) -> impl FnOnce() {
        let drive = Rc::clone(&machine.drives.borrow()[0]);
        let peers = match self {
            Self::LossyLink(peer) => vec![peer],
            _ => cluster.machines().iter().map(|peer| peer.index).collect(),
        };
        let set = move |is_active: bool| {
            cluster.simulation.note(format!("{self:?} on {}: {is_active}", machine.name));
            let delay = if is_active { DRIVE_DELAY } else { Duration::ZERO };
            let loss = if is_active { LOSS_PERCENT } else { 0 };
            match self {
                Self::SlowReads => drive.device.set_slowdown(delay, Duration::ZERO),
                Self::SlowWrites => drive.device.set_slowdown(Duration::ZERO, delay),
                Self::MildlySlowWrites => {
                    drive.device.set_slowdown(Duration::ZERO, delay.min(MILD_DRIVE_DELAY))
                }
                Self::CpuStarvation if is_active => starve(cluster, Rc::clone(&machine)),
                Self::CpuStarvation => machine.is_starved.set(false),
                Self::LossyInterface | Self::LossyLink(_) => {
                    for peer in peers.iter().filter(|peer| **peer != machine.index) {
                        cluster.network.set_loss(machine.index, *peer, loss);
                    }
                }
                Self::MtuMismatch => {
                    for peer in peers.iter().filter(|peer| **peer != machine.index) {
                        cluster.network.set_payload_loss(machine.index, *peer, is_active);
                    }
                }
                Self::StateDisk(_) if !is_active => machine.state_disk.set(StateDisk::Healthy),
                // A daemon that fails to start is not simulated.
                Self::StateDisk(_)
                    if machine.process().is_some_and(|process| process.agent.get().is_none()) => {}
                Self::StateDisk(level) => machine.state_disk.set(level),
            }
        };
        set(true);
        move || set(false)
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
                world.simulation().suspend(process.world.process(), STARVATION_STOP);
            }
            world.sleep(STARVATION_PERIOD).await;
        }
    });
}
