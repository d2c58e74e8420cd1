//! The addresses at which other members are reached at present (CONTROL C52).
//!
//! Callers name a member by its first address. Raft streams, gRPC channels and replication sessions all look that up
//! here when they connect, and wait here for a reason to connect again.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ashlar_control::nodes::NODES_MAX;
use ashlar_control::routes::Routes;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Maximum number of remembered DNS names. The excess leaves room for those of former members.
const NAMES_MAX: usize = 8 * NODES_MAX as usize;

/// The latest choices of the node's [`ashlar_control::routes::RouteSelector`].
#[derive(Debug)]
pub struct RouteTable {
    routes: watch::Sender<Routes>,
    /// What each first address has last resolved to, unless it is that socket address as text.
    names: Mutex<BTreeMap<String, SocketAddr>>,
}

fn selected<'a>(routes: &'a Routes, first: &'a str) -> &'a str {
    routes.get(first).and_then(|route| route.first()).map_or(first, String::as_str)
}

impl RouteTable {
    pub(crate) fn new() -> Self {
        Self { routes: watch::Sender::new(Routes::new()), names: Mutex::default() }
    }

    /// Replaces all routes, and wakes those who wait if any has changed.
    pub fn publish(&self, routes: Routes) {
        if *self.routes.borrow() == routes {
            return;
        }
        let previous = self.routes.send_replace(routes.clone());
        for first in routes.keys() {
            let from = selected(&previous, first);
            let to = selected(&routes, first);
            if from != to {
                tracing::info!(from, to, "switching to another address of a node");
            }
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Routes> {
        self.routes.subscribe()
    }

    /// Returns the address to connect to in place of a member's `first` one.
    pub(crate) fn select(&self, first: &str) -> String {
        selected(&self.routes.borrow(), first).to_owned()
    }

    /// Waits until [`Self::select`] no longer returns `current`.
    pub(crate) async fn wait_for_switch(&self, first: &str, current: &str) {
        let mut changes = self.subscribe();
        while self.select(first) == current {
            changes.changed().await.expect("the table owns the sender");
        }
    }

    /// Resolves a member's first address to the socket address by which data cores name that member.
    pub async fn resolve(&self, first: &str) -> Option<SocketAddr> {
        let address = tokio::net::lookup_host(first).await.ok()?.next()?;
        if address.to_string() != first {
            let mut names = self.names.lock();
            if names.len() >= NAMES_MAX {
                names.pop_first();
            }
            names.insert(first.to_owned(), address);
        }
        Some(address)
    }

    /// Returns the addresses to try, in order, for the member that data cores know as `address`. Never empty.
    fn route(&self, address: SocketAddr) -> Vec<String> {
        let text = address.to_string();
        let routes = self.routes.borrow();
        let by_name = || {
            let names = self.names.lock();
            names.iter().filter(|(_, resolved)| **resolved == address).find_map(|(name, _)| routes.get(name))
        };
        routes.get(&text).or_else(by_name).cloned().unwrap_or_else(|| vec![text])
    }

    /// Returns the addresses to try for the member that data cores know as `address`, once they differ from `known`.
    pub async fn next_route(&self, address: SocketAddr, known: &[String]) -> Vec<String> {
        let mut changes = self.subscribe();
        loop {
            let route = self.route(address);
            if route != known {
                return route;
            }
            changes.changed().await.expect("the table owns the sender");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn data_cores_find_the_route_of_a_member_that_is_registered_by_name() {
        let table = RouteTable::new();
        let address = table.resolve("localhost:1").await.expect("resolve name");
        let direct = table.next_route(address, &[]).await;
        assert_eq!(direct, [address.to_string()]);
        let switch = async { table.publish([("localhost:1".to_owned(), vec!["b:1".to_owned()])].into()) };
        let (route, (), ()) = tokio::join!(
            biased;
            table.next_route(address, &direct),
            table.wait_for_switch("localhost:1", "localhost:1"),
            switch
        );
        assert_eq!(route, ["b:1"]);
        assert_eq!(table.select("localhost:1"), "b:1");
        assert_eq!(table.select("other:1"), "other:1");
    }
}
