//! Hosts that hold connections, and their links to the nodes (CONTROL C17, C18).
//!
//! They behave like Linux with the recommended connect options. A node's connections are updated whenever its agent
//! asks for them, so a suspended node accepts none.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use ashlar_agent::ConnectedHosts;
use ashlar_control::ids::VolumeId;
use ashlar_io::{Instant, World};
use ashlar_sim::Random;

use crate::cluster::{Cluster, Process, SimEnvironment};
use crate::host;
use crate::rpc::{timeout, wait_until};
use crate::trace::describe;

/// Time after which the target ends an association without traffic (NVME N7).
const KEEP_ALIVE_EXPIRY: Duration = Duration::from_millis(2_200);

/// A connection that the agent has seen this often cannot have raced with the removal of its export.
const ESTABLISHED_AFTER_POLLS: u32 = 5;

/// A host that uses every volume.
#[derive(Default)]
pub(crate) struct Host {
    pub(crate) nqn: String,
    /// Whether the host connects to nodes that are advertised after it has attached a volume.
    pub(crate) has_discovery: Cell<bool>,
    /// The machines to which the link is down.
    pub(crate) blocked: RefCell<BTreeSet<usize>>,
    /// The machines to which the host keeps reconnecting.
    controllers: RefCell<BTreeMap<VolumeId, BTreeSet<usize>>>,
}

impl Host {
    /// Adds a host that connects to the nodes that are advertised now.
    pub(crate) fn attach(cluster: &Cluster) -> Rc<Self> {
        let host = Rc::new(Self { nqn: format!("host{}", cluster.hosts.borrow().len()), ..Self::default() });
        cluster.hosts.borrow_mut().push(Rc::clone(&host));
        host
    }

    fn reaches(&self, volume: VolumeId, machine: usize) -> bool {
        !self.blocked.borrow().contains(&machine)
            && self.controllers.borrow().get(&volume).is_some_and(|machines| machines.contains(&machine))
    }
}

/// The associations on one node by volume and host, with their last traffic and the number of polls that saw them.
#[derive(Default)]
pub(crate) struct Associations(BTreeMap<(VolumeId, String), (Instant, u32)>);

impl Associations {
    /// Lets hosts connect, expires silent ones and returns the rest.
    pub(crate) fn poll(&mut self, cluster: &Cluster, node: &SimEnvironment) -> ConnectedHosts {
        let now = cluster.world.now();
        for host in cluster.hosts.borrow().iter() {
            for (&id, export) in node.exports.borrow().iter() {
                let is_known =
                    host.controllers.borrow().get(&id).map(|machines| machines.contains(&node.machine));
                if is_known.is_none_or(|is_known| !is_known && host.has_discovery.get()) {
                    host.controllers.borrow_mut().entry(id).or_default().extend(advertised(cluster, id));
                }
                // A simulated volume allows either all hosts or none.
                if export.admission.hosts.is_empty() {
                    self.0.remove(&(id, host.nqn.clone()));
                } else if host.reaches(id, node.machine) {
                    let association = self.0.entry((id, host.nqn.clone())).or_insert((now, 0));
                    *association = (now, association.1 + 1);
                }
            }
        }
        self.0.retain(|_, (last_traffic, _)| now.since(*last_traffic) < KEEP_ALIVE_EXPIRY);
        let mut connected = BTreeMap::<_, BTreeSet<_>>::new();
        self.0.keys().for_each(|(id, host)| _ = connected.entry(*id).or_default().insert(host.clone()));
        connected.into()
    }

    /// Ends the associations of a volume. Its hosts reconnect at the next poll.
    pub(crate) fn disconnect(&mut self, volume: VolumeId) {
        self.0.retain(|(id, _), _| *id != volume);
    }

    /// Ends the associations of a removed export, and checks that no host loses a path to an existing volume.
    pub(crate) fn close(&mut self, cluster: &Cluster, volume: VolumeId) {
        for ((_, host), (_, polls)) in self.0.extract_if(.., |(id, _), _| *id == volume) {
            if polls >= ESTABLISHED_AFTER_POLLS && !cluster.history(volume).may_be_deleted {
                cluster
                    .simulation
                    .fail(format!("volume {volume} was unexported while {host} was connected (C17)"));
            }
        }
    }
}

fn advertised(cluster: &Cluster, id: VolumeId) -> Vec<usize> {
    let state = cluster.state();
    let nodes = state.volumes.get(&id).map(|volume| state.advertised_nodes(id, volume)).unwrap_or_default();
    let machines = cluster.machines().into_iter();
    machines
        .filter(|machine| machine.node(&state).is_some_and(|node| nodes.contains(&node)))
        .map(|machine| machine.index)
        .collect()
}

/// Takes down the links of some or all hosts to a machine.
pub(crate) fn cut_links(cluster: &Cluster, machine: usize, random: &mut Random) {
    for host in cluster.hosts.borrow().iter().filter(|_| !random.one_in(3)) {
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

/// Returns the volume, the host's index and the machine of every working path of a host that cannot reach the primary.
pub(crate) fn stranded_paths(cluster: &Cluster) -> Vec<(VolumeId, usize, usize)> {
    let mut paths = Vec::new();
    for (index, host) in cluster.hosts.borrow().iter().enumerate() {
        let mut working = Vec::new();
        let mut served = BTreeSet::new();
        for process in cluster.machines().iter().filter_map(|machine| machine.process()) {
            let node = &process.environment;
            for (&id, export) in node.exports.borrow().iter() {
                if !export.admission.hosts.is_empty() && host.reaches(id, node.machine) {
                    working.push((id, index, node.machine));
                    served.extend(export.is_primary.then_some(id));
                }
            }
        }
        paths.extend(working.into_iter().filter(|(id, ..)| !served.contains(id)));
    }
    paths
}

/// Checks that every host with a working path reaches a primary, unless serving it would cut off another host.
pub(crate) fn check_served(cluster: &Cluster) -> Result<(), String> {
    let state = cluster.state();
    let processes = cluster.processes();
    let hosts = cluster.hosts.borrow();
    for (&id, volume) in
        state.volumes.iter().filter(|(_, it)| !it.hosts.is_empty() && it.history.population.is_none())
    {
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
            let mut result = Ok(());
            for path in host::optimized_paths(cluster) {
                result = result.and(path.verify(&mut cluster.simulation.random()).await);
            }
            match result {
                Ok(()) => return,
                Err(_) => cluster.world.sleep(Duration::from_millis(100)).await,
            }
        }
    };
    match timeout(&cluster.world, limit, progress).await {
        Some(()) => Ok(()),
        None => check_served(cluster).and(Err(format!("no I/O completed within {limit:?} (C18)"))),
    }
}
