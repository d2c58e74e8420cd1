//! Runs a process's [`RouteSelector`] when there are two subnets (CONTROL C52).
//!
//! A probe is answered if the subnet works in both directions and the member is running. It does not wait in queues,
//! because in production the acknowledgments of all connections count as answers.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;

use ashlar_agent::Environment;
use ashlar_control::ids::DiskId;
use ashlar_control::raft::Envelope;
use ashlar_control::routes::{PROBE_INTERVAL, RouteSelector, Routes};
use ashlar_io::World;
use ashlar_io::sync::Notify;
use ashlar_sim::network::Subnet;

use crate::cluster::{Cluster, Process};
use crate::rpc::address;

/// The addresses at which one process reaches the others.
#[derive(Default)]
pub(crate) struct RouteTable {
    selector: RefCell<RouteSelector>,
    routes: RefCell<Routes>,
    pub(crate) changed: Notify,
}

impl RouteTable {
    /// Returns the network address to use in place of a member's `first` one.
    pub(crate) fn select(&self, first: SocketAddr) -> usize {
        let routes = self.routes.borrow();
        if routes.is_empty() {
            return first.port().into();
        }
        routes.get(&first.to_string()).map_or(first.port().into(), |route| port(&route[0]))
    }

    pub(crate) fn failed_addresses(&self) -> BTreeSet<String> {
        self.selector.borrow().failed_addresses()
    }
}

fn port(address: &str) -> usize {
    address.parse::<SocketAddr>().expect("simulated addresses are not names").port().into()
}

impl Cluster {
    /// Returns the subnet on which machine `from` opens connections to machine `to`.
    pub(crate) fn selected_subnet(&self, from: usize, to: usize) -> Subnet {
        let Some(process) = self.machine(from).process() else { return Subnet::First };
        Subnet::of(process.environment.routes.select(address(&self.network, to)))
    }

    fn answers_probe(&self, from: usize, disk: DiskId, address: &str) -> bool {
        let address = port(address);
        let Some(to) = self.network.resolve(address) else { return false };
        let is_member = self.processes().iter().any(|process| {
            process.environment.machine == to
                && process.environment.identity().is_some_and(|identity| identity.disk == disk)
        });
        let subnet = Subnet::of(address);
        is_member && self.network.is_open_on(subnet, from, to) && self.network.is_open_on(subnet, to, from)
    }

    pub(crate) async fn select_routes(self: Rc<Self>, process: Rc<Process>) {
        let environment = &process.environment;
        let table = &environment.routes;
        loop {
            process.world.sleep(PROBE_INTERVAL).await;
            let mut selector = table.selector.borrow_mut();
            if let Some(member) = environment.raft.member()
                && member.state().members.contains_key(&member.identity().id)
            {
                selector.update(member.state(), member.identity().id);
            }
            selector.run_round(|disk, address| self.answers_probe(environment.machine, disk, address));
            let previous = table.routes.replace(selector.routes());
            if previous != *table.routes.borrow() {
                table.changed.notify_all();
                self.greet_rerouted(&process, &previous);
            }
        }
    }

    /// Sends a keepalive to each member that is reached at another address than in `previous`, like the Raft transport.
    fn greet_rerouted(&self, process: &Process, previous: &Routes) {
        let environment = &process.environment;
        let Some(local) = environment.raft.member() else { return };
        let routes = environment.routes.routes.borrow();
        let mut greetings = Vec::new();
        for (id, member) in &local.state().members {
            let selected = |routes: &Routes| {
                port(routes.get(&member.address).map_or(&member.address, |route| &route[0]))
            };
            if selected(previous) != selected(&routes) {
                let subnet = Subnet::of(selected(&routes));
                self.simulation
                    .note(format!("machine {} reaches member {id} on {subnet:?}", environment.machine));
                greetings.push(Envelope { to: *id, ..local.keepalive() });
            }
        }
        drop(local);
        for greeting in greetings {
            environment.raft.report_rerouted(greeting.to);
            self.send(environment.machine, greeting);
        }
    }
}
