//! Restores a machine of a random run from an image that precedes the run's faults and operations (PROTOCOL R40).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::FeatureLevel;
use ashlar_control::ids::DeviceId;
use ashlar_control::raft::Identity;
use ashlar_io::World as _;
use ashlar_sim::Random;

use crate::cluster::{Cluster, Machine, MachineImage};
use crate::host;
use crate::inventory::Scope;

/// A rollback of this length must be detected.
const DETECTED_ROLLBACK: Duration = Duration::from_secs(1);

pub(crate) struct MachineRestore {
    machine: Rc<Machine>,
    image: MachineImage,
    identity: Option<Identity>,
    drives: BTreeSet<DeviceId>,
}

fn drives_of(machine: &Machine) -> BTreeSet<DeviceId> {
    machine.drives.borrow().iter().filter(|drive| !drive.is_broken.get()).map(|drive| drive.id).collect()
}

impl MachineRestore {
    /// Takes the image of a random machine while it runs.
    pub(crate) fn prepare(cluster: &Cluster, random: &mut Random) -> Self {
        let machine = Rc::clone(random.pick(&cluster.machines()));
        Self {
            image: machine.image(),
            identity: machine.identity.get(),
            drives: drives_of(&machine),
            machine,
        }
    }

    /// Returns whether the image still fits the machine, and the other nodes have a quorum and all of its data. The
    /// scripts cover the cases that need an operator.
    fn is_harmless(&self, cluster: &Cluster) -> bool {
        let state = cluster.state();
        let node = self.machine.node(&state);
        let mut segments = state.volumes.values().flat_map(|volume| &volume.segments);
        let is_redundant = |drive: &Rc<_>| {
            cluster.with_oracle(|oracle, histories| oracle.is_redundant(drive, &state, histories))
                == Some(true)
        };
        state.feature_level >= FeatureLevel::V0_7
            && state.members.len() >= 3
            && node.is_some()
            && self.machine.identity.get() == self.identity
            && drives_of(&self.machine) == self.drives
            && segments.all(|segment| {
                let mut replicas = segment.replicas.values();
                replicas.any(|replica| replica.in_sync.is_some() && state.node_of(replica.pool) != node)
            })
            && self.machine.drives.borrow().iter().all(is_redundant)
    }

    /// Restores the machine under load, in a cluster that has converged. The others may crash with it.
    pub(crate) async fn run(self, cluster: &Rc<Cluster>, random: &mut Random) {
        cluster.world.sleep(DETECTED_ROLLBACK).await;
        host::submit(cluster, 12, random);
        cluster.world.sleep(Duration::from_micros(random.below(5_000))).await;
        if !self.is_harmless(cluster) {
            return;
        }
        let mut down = if random.coin() { cluster.machines() } else { vec![Rc::clone(&self.machine)] };
        down.retain(|machine| machine.process().is_some());
        for machine in &down {
            if random.coin() { cluster.kill(machine) } else { cluster.cut_power(machine) }
        }
        if cluster.settings.faults.damages_drives() {
            // The image may have damage that has been repaired since.
            for drive in self.machine.drives.borrow().iter() {
                for lane in 0..drive.layout.lanes() {
                    cluster.with_oracle(|oracle, all| oracle.lose_metadata(drive, &Scope::Lane(lane), all));
                }
            }
        }
        cluster.restore_image(&self.machine, self.image);
        while !down.is_empty() {
            cluster.world.sleep(Duration::from_millis(random.below(2_000))).await;
            cluster.start(&down.swap_remove(random.index(down.len())));
        }
    }
}
