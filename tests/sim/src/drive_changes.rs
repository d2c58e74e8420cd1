//! Changes that an operator or a controller makes to drives that are in use (PROTOCOL S30, S31).

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::Random;

use crate::cluster::Cluster;
use crate::drive::Drive;
use crate::fault_classes::FaultClass;

/// Largest single enlargement: about eight slabs.
const ADDED_BLOCKS_MAX: u64 = 32_768;

/// Sometimes changes one drive, those of one machine, or all. Runs beside another fault, at a random point of it.
pub(crate) async fn inject(cluster: &Cluster, mut random: Random) {
    let mut classes = vec![FaultClass::CacheMode, FaultClass::Growth];
    classes.retain(|class| cluster.settings.faults.has(*class));
    if classes.is_empty() {
        return;
    }
    // The other faults draw from copies of this generator and of its first fork.
    let mut random = random.fork().fork();
    if random.coin() {
        return;
    }
    pause(cluster, &mut random).await;
    let drives = pick_drives(cluster, &mut random);
    match random.pick(&classes) {
        FaultClass::CacheMode => {
            cluster.simulation.cover("changes of the cache mode");
            for _ in 0..random.between(1, 3) {
                let is_on = random.coin();
                for drive in &drives {
                    drive.device.set_cache(is_on);
                }
                pause(cluster, &mut random).await;
            }
        }
        _ => {
            cluster.simulation.cover("drives enlarged");
            for drive in drives.iter().filter(|drive| drive.inventory.borrow().has_front_superblock()) {
                let blocks_max = *random.pick(&[2, ADDED_BLOCKS_MAX]);
                drive.enlarge(random.between(1, blocks_max));
            }
        }
    }
}

async fn pause(cluster: &Cluster, random: &mut Random) {
    let max_ms = *random.pick(&[1, 300, 3_000]);
    cluster.world.sleep(Duration::from_millis(random.below(max_ms))).await;
}

fn pick_drives(cluster: &Cluster, random: &mut Random) -> Vec<Rc<Drive>> {
    let mut machines = cluster.machines();
    let scope = random.below(3);
    if scope > 0 {
        machines = vec![Rc::clone(random.pick(&machines))];
    }
    let mut drives = Vec::from_iter(machines.iter().flat_map(|machine| machine.drives.borrow().clone()));
    if scope > 1 && !drives.is_empty() {
        drives = vec![Rc::clone(random.pick(&drives))];
    }
    drives
}
