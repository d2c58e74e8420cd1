//! Divides the connections of a target among projects and hosts, so that none can lock the others out (NVME N27).
//!
//! A connection is charged to its project, to its source address within the project, and to its host NQN at that
//! address. The address is a level of its own, because one machine can have many NQNs. Each level takes from the room
//! that the level above has left, and stops when both of these hold:
//!
//! - It has half of what the others leave, as with the tables of the control plane.
//! - Only a reserve is left, a sixteenth of the limit. A host that is alone can thus have thirteen sixteenths.
//!
//! Where several projects have subsystems, the first rule alone stops a project. Shares only refuse new connections.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ashlar_auth::dhchap::Parties;
use ashlar_nvme::Nqn;

use crate::inventory::Inventory;

/// The reserve of each level is the limit divided by this.
const RESERVE_DIVISOR: usize = 16;

/// Why a connection was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionShortage {
    #[error("all {0} NVMe connections are in use")]
    Total(usize),
    #[error("project {project} has used up its share of the {limit} NVMe connections")]
    Project { project: String, limit: usize },
    #[error("the host at {address} has used up its share of the {limit} NVMe connections")]
    Host { address: IpAddr, limit: usize },
    #[error("the host at {0} has used up its share of the NVMe controllers")]
    Controllers(IpAddr),
}

/// The project of an account is `None` for discovery.
#[derive(Debug, PartialEq, Eq, Hash)]
enum Account {
    Total,
    Project(Option<String>),
    Address(Option<String>, IpAddr),
    Host(Option<String>, IpAddr, Option<Nqn>),
}

/// What a new connection is charged for.
pub(crate) struct Claim {
    /// `None` if the Connect has invalid names.
    pub(crate) parties: Option<Parties>,
    pub(crate) address: IpAddr,
    /// The file descriptors that the queue needs.
    pub(crate) cost: usize,
}

/// A connection's part of its accounts. It can be dropped on any core.
#[derive(Debug)]
pub(crate) struct Charge {
    balances: [Arc<AtomicUsize>; 4],
    cost: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        for balance in &self.balances {
            balance.fetch_sub(self.cost, Ordering::Relaxed);
        }
    }
}

/// The accounts, on the accepting core. Only that core raises a balance, so a check cannot race with another.
#[derive(Default)]
pub(crate) struct ConnectionShares {
    balances: RefCell<HashMap<Account, Arc<AtomicUsize>>>,
    /// The number of accounts at which the unused ones are removed.
    sweep_at: Cell<usize>,
}

/// Returns how much of `outer` may still be taken by an account that has `held`.
fn room(outer: usize, held: usize, reserve: usize) -> usize {
    outer.saturating_sub(reserve).max(outer.saturating_sub(held).div_ceil(2))
}

impl ConnectionShares {
    /// Charges a connection to its accounts, if each has room within a total of `limit`.
    pub(crate) fn charge(
        &self,
        inventory: &Inventory,
        claim: Claim,
        limit: usize,
    ) -> Result<Charge, ConnectionShortage> {
        let Claim { parties, address, cost } = claim;
        let subsystem = parties.as_ref().and_then(|parties| inventory.subsystems.get(&parties.subsystem));
        let project = subsystem.map(|subsystem| subsystem.project.clone());
        let balances = self.balances([
            Account::Total,
            Account::Project(project.clone()),
            Account::Address(project.clone(), address),
            Account::Host(project.clone(), address, parties.map(|parties| parties.host)),
        ]);
        let [total, of_project, of_address, of_host] =
            balances.each_ref().map(|balance| balance.load(Ordering::Relaxed));
        let free = limit.saturating_sub(total);
        let reserve = limit / RESERVE_DIVISOR;
        let host_room = |project_room| room(room(project_room, of_address, reserve), of_host, reserve);
        let mut project_room = room(free, of_project, limit);
        // The subsystems are searched only under pressure, when the result matters.
        if host_room(project_room) < cost
            && inventory.subsystems.values().all(|other| Some(&other.project) == project.as_ref())
        {
            project_room = room(free, of_project, reserve);
        }
        if host_room(project_room) < cost {
            return Err(match project {
                _ if free < cost => ConnectionShortage::Total(limit),
                Some(project) if project_room < cost => ConnectionShortage::Project { project, limit },
                _ => ConnectionShortage::Host { address, limit },
            });
        }
        for balance in &balances {
            balance.fetch_add(cost, Ordering::Relaxed);
        }
        Ok(Charge { balances, cost })
    }

    fn balances(&self, accounts: [Account; 4]) -> [Arc<AtomicUsize>; 4] {
        let mut all = self.balances.borrow_mut();
        if all.len() >= self.sweep_at.get() {
            all.retain(|_, balance| Arc::strong_count(balance) > 1);
            self.sweep_at.set(2 * all.len());
        }
        accounts.map(|account| Arc::clone(all.entry(account).or_default()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::inventory::{HostAccess, Subsystem};

    const LIMIT: usize = 1600;

    fn nqn(name: &str) -> Nqn {
        Nqn::parse(&format!("nqn.2014-08.org.example:{name}")).expect("parse NQN")
    }

    /// A target in which each project has a subsystem of the same name.
    struct Fixture {
        inventory: Inventory,
        shares: ConnectionShares,
    }

    impl Fixture {
        fn new(projects: &[&str]) -> Self {
            let mut inventory = Inventory::default();
            for project in projects {
                let subsystem = Subsystem {
                    nqn: nqn(project),
                    serial: "1".to_owned(),
                    model: "m".to_owned(),
                    project: (*project).to_owned(),
                    hosts: HostAccess::any_read_write(),
                    security: Arc::default(),
                    namespaces: BTreeMap::new(),
                };
                inventory.subsystems.insert(nqn(project), Arc::new(subsystem));
            }
            Self { inventory, shares: ConnectionShares::default() }
        }

        fn connect(&self, project: &str, address: u32, host: u32) -> Result<Charge, ConnectionShortage> {
            let parties = Some(Parties { host: nqn(&host.to_string()), subsystem: nqn(project) });
            let address = IpAddr::V4(address.into());
            self.shares.charge(&self.inventory, Claim { parties, address, cost: 1 }, LIMIT)
        }
    }

    fn fill(connect: impl Fn(u32) -> Result<Charge, ConnectionShortage>) -> Vec<Charge> {
        (0..).map_while(|number| connect(number).ok()).collect()
    }

    #[test]
    fn lone_host_leaves_only_the_reserves() {
        let fixture = Fixture::new(&["lab"]);
        let held = fill(|_| fixture.connect("lab", 1, 1));
        assert_eq!(held.len(), LIMIT / 16 * 13);
        assert!(matches!(fixture.connect("lab", 1, 1), Err(ConnectionShortage::Host { .. })));
        assert!(fixture.connect("lab", 1, 2).is_ok());
        drop(held);
        assert_eq!(fill(|_| fixture.connect("lab", 1, 1)).len(), LIMIT / 16 * 13);
    }

    #[test]
    fn host_with_many_nqns_leaves_room_for_other_addresses() {
        let fixture = Fixture::new(&["lab"]);
        let held = fill(|number| fixture.connect("lab", 1, number));
        assert_eq!(held.len(), LIMIT / 16 * 14);
        assert!(fixture.connect("lab", 2, 1).is_ok());
    }

    #[test]
    fn project_with_many_hosts_leaves_a_quarter_to_the_next() {
        let fixture = Fixture::new(&["lab", "shop"]);
        let lab = fill(|number| fixture.connect("lab", number, number));
        assert_eq!(lab.len(), LIMIT / 2);
        assert!(matches!(fixture.connect("lab", 0, 0), Err(ConnectionShortage::Project { .. })));
        assert_eq!(fill(|number| fixture.connect("shop", number, number)).len(), LIMIT / 4);
    }

    #[test]
    fn unused_accounts_are_removed() {
        let fixture = Fixture::new(&["lab"]);
        for number in 0..100 {
            assert!(fixture.connect("lab", number, number).is_ok());
        }
        assert_eq!(fixture.shares.balances.borrow().len(), 4);
    }
}
