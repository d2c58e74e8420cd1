//! Drives that refuse writes for a while: to a few blocks, or to all (PROTOCOL S34, S35).

use std::rc::Rc;
use std::time::Duration;

use ashlar_io::World;
use ashlar_sim::Random;
use ashlar_sim::disk::Refusal;

use crate::cluster::{Cluster, Machine};
use crate::drive::Drive;
use crate::fault_classes::FaultClass;
use crate::host;
use crate::inventory::DATA;

/// Sometimes makes a drive refuse writes. Runs beside another fault.
pub(crate) async fn inject(cluster: &Rc<Cluster>, mut random: Random) {
    let mut classes = vec![FaultClass::UnwritableBlock, FaultClass::ReadOnlyDrive];
    classes.retain(|class| cluster.settings.faults.has(*class));
    // The other faults draw from copies of this generator and of its first forks.
    let mut random = random.fork().fork().fork();
    if classes.is_empty() || !random.one_in(3) {
        return;
    }
    let machine = random.pick(&cluster.machines()).clone();
    let drives = machine.drives.borrow().clone();
    let Some(drive) = drives.get(random.index(drives.len())) else { return };
    if drive.device.refuses_writes() || drive.is_broken.get() {
        return;
    }
    let max_ms = *random.pick(&[1_000, 5_000, 20_000]);
    let duration = Duration::from_millis(random.below(max_ms));
    host::submit(cluster, 8, &mut random);
    cluster.world.sleep(Duration::from_micros(random.below(5_000))).await;
    match random.pick(&classes) {
        FaultClass::UnwritableBlock => refuse_blocks(cluster, &machine, drive, duration, &mut random).await,
        _ => {
            cluster.simulation.cover("read-only drives");
            drive.device.set_refusal(Some(*random.pick(&Refusal::ALL)));
            cluster.world.sleep(duration).await;
            drive.device.set_refusal(None);
        }
    }
}

/// Makes a few recent data blocks or upcoming journal blocks unwritable.
async fn refuse_blocks(
    cluster: &Rc<Cluster>,
    machine: &Rc<Machine>,
    drive: &Drive,
    duration: Duration,
    random: &mut Random,
) {
    let inventory = drive.inventory.borrow().clone();
    let mut candidates = inventory.stored(&drive.device);
    candidates.retain(|at| inventory.get(*at).structure == DATA);
    // The oracle would not know that damage to the block after an unwritable one hits the last copy of its records.
    if !cluster.settings.faults.has(FaultClass::Metadata) && random.coin() {
        let lane = random.below(drive.layout.lanes().into()) as u32;
        let newest = inventory.newest_written(lane).sequence;
        candidates = Vec::from_iter((1..16).map(|ahead| drive.layout.journal_block(lane, newest + ahead)));
    }
    let count = *random.pick(&[1, 4, 12]);
    let picks = (0..count).filter_map(|_| candidates.get(random.index(candidates.len().min(64))).copied());
    drive.device.set_unwritable(picks);
    cluster.world.sleep(duration).await;
    let has_refused = !drive.device.take_refused_blocks().is_empty();
    drive.device.set_unwritable([]);
    // The data must not be only in memory.
    if machine.process().is_some() {
        cluster.kill(machine);
        cluster.start(machine);
    }
    if has_refused {
        cluster.simulation.cover("writes to unwritable blocks");
    }
}
