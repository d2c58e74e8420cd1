//! Faults of the links between hosts and nodes, and the check that hosts are still served (CONTROL C18).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::VolumeId;
use ashlar_io::World;
use ashlar_sim::Random;

use crate::cluster::{Cluster, Process};
use crate::host;
use crate::rpc::{timeout, wait_until};
use crate::trace::describe;

/// Takes down the links of some or all hosts to a machine.
pub(crate) fn cut_links(cluster: &Cluster, machine: usize, random: &mut Random) {
    for host in cluster.hosts.borrow().iter() {
        if random.one_in(3) {
            continue;
        }
        cluster.simulation.note(format!("cut the link of {} to n{machine}", host.nqn));
        host.blocked.borrow_mut().insert(machine);
    }
}

/// Restores all links and lets every host connect to all advertised nodes.
pub(crate) fn heal(cluster: &Cluster) {
    for host in cluster.hosts.borrow().iter() {
        host.blocked.take();
        host.has_discovery.set(true);
    }
}

/// The connection of a host to a volume through one machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VolumePath {
    pub(crate) volume: VolumeId,
    /// Index into the hosts of the cluster.
    pub(crate) host: usize,
    machine: usize,
}

/// Returns every working path of a host that cannot reach the primary.
pub(crate) fn stranded_paths(cluster: &Cluster) -> Vec<VolumePath> {
    let mut paths = Vec::new();
    for (index, host) in cluster.hosts.borrow().iter().enumerate() {
        let mut working = Vec::new();
        let mut served = BTreeSet::new();
        for process in cluster.machines().iter().filter_map(|machine| machine.process()) {
            let node = &process.environment;
            for (&id, export) in node.exports.borrow().iter() {
                let is_admitted = !export.admission.hosts.is_empty() && host.refused_boot(export).is_none();
                if is_admitted && host.reaches(id, node.machine) {
                    working.push(VolumePath { volume: id, host: index, machine: node.machine });
                    if export.is_primary {
                        served.insert(id);
                    }
                }
            }
        }
        paths.extend(working.into_iter().filter(|path| !served.contains(&path.volume)));
    }
    paths
}

/// Checks that every host with a working path reaches a primary, unless serving it would cut off another host.
pub(crate) fn check_served(cluster: &Cluster) -> Result<(), String> {
    let state = cluster.state();
    let processes = cluster.processes();
    let hosts = cluster.hosts.borrow();
    for (&id, volume) in &state.volumes {
        if !volume.grants.has_hosts() || volume.contents.awaits_population() {
            continue;
        }
        let hosts_of = |process: &Rc<Process>| -> BTreeSet<&str> {
            let node = &process.environment;
            let reaching = hosts
                .iter()
                .filter(|host| node.exports.borrow().contains_key(&id) && host.reaches(id, node.machine));
            reaching.map(|host| host.nqn.as_str()).collect()
        };
        let is_primary = |process: &&Rc<Process>| {
            process.agent.get().and_then(|agent| agent.open_epoch(id)) == Some(volume.primary_epoch)
        };
        let served = processes.iter().find(is_primary).map(hosts_of).unwrap_or_default();
        if let Some(more) =
            processes.iter().map(hosts_of).find(|other| other.is_superset(&served) && *other != served)
        {
            return Err(format!(
                "{:?} stalled despite a working path (C18): {}",
                &more - &served,
                describe(&state, id)
            ));
        }
    }
    Ok(())
}

/// Checks that [`check_served`] holds within `limit`, and that the primaries have completed I/O by then.
pub(crate) async fn check_progress(cluster: &Rc<Cluster>, limit: Duration) -> Result<(), String> {
    let progress = async {
        loop {
            wait_until(&cluster.world, || check_served(cluster).is_ok()).await;
            let mut has_failed = false;
            for path in host::optimized_paths(cluster) {
                has_failed |= path.verify(&mut cluster.simulation.random()).await.is_err();
            }
            if !has_failed {
                return;
            }
            cluster.world.sleep(Duration::from_millis(100)).await;
        }
    };
    if timeout(&cluster.world, limit, progress).await.is_some() {
        return Ok(());
    }
    check_served(cluster)?;
    Err(format!("no I/O completed within {limit:?} (C18)"))
}
