//! Finds members whose registered addresses are out of date (CONTROL C7).
//!
//! Registering a new address takes a quorum, which cannot form if too many members have moved. Members therefore also
//! exchange addresses directly, starting from the configured seeds. Only the address that a member names for itself is
//! used for Raft messages. Addresses learned from third parties may be stale, and are merely contacted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_io::Bug;

use super::member::Member;
use super::storage::Storage;
use crate::ids::MemberId;
use crate::nodes::NODES_MAX;

/// Time between rounds of address exchanges.
pub const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of referrals contacted per round: an old and a new address for each node.
const REFERRALS_MAX: usize = 2 * NODES_MAX as usize;

/// The addresses that one process has learned outside the replicated state.
#[derive(Debug, Default)]
pub struct AddressBook {
    hints: BTreeMap<MemberId, String>,
    referrals: BTreeSet<String>,
}

impl AddressBook {
    /// Records the address that a member has named for itself.
    pub fn add_hint(&mut self, member: MemberId, address: String) {
        self.hints.insert(member, address);
    }

    /// Returns the address that a member last named for itself.
    pub fn hint(&self, member: MemberId) -> Option<String> {
        self.hints.get(&member).cloned()
    }

    /// Records a peer's [`AddressBook::known`] addresses for the next round.
    pub fn add_referrals(&mut self, addresses: impl IntoIterator<Item = String>) {
        for address in addresses {
            if self.referrals.len() < REFERRALS_MAX {
                self.referrals.insert(address);
            }
        }
    }

    /// Returns the registered addresses and the hints of all other members.
    pub fn known<S: Storage>(&self, local: &Member<S>) -> BTreeSet<String> {
        let others = local.state.members.iter().filter(|(id, _)| **id != local.identity.id);
        let listed =
            others.flat_map(|(id, member)| self.hint(*id).into_iter().chain([member.address.clone()]));
        // A member that has yet to receive the state may be the only one that the seeds lead to.
        let newer =
            self.hints.iter().filter(|(id, _)| **id > local.state.last_member && **id != local.identity.id);
        listed.chain(newer.map(|(_, address)| address.clone())).collect()
    }

    /// Returns the addresses to contact in this round. `seeds` are the resolved seed addresses.
    pub fn next_round<S: Storage>(&mut self, local: &Member<S>, seeds: Vec<String>) -> BTreeSet<String> {
        let mut addresses = std::mem::take(&mut self.referrals);
        if local.state.has_bug(Bug::IgnoreSeeds) {
            return BTreeSet::new();
        }
        addresses.extend(self.known(local).into_iter().chain(seeds));
        if local.status().leader.is_some() {
            let up = local.state.nodes.values().filter(|node| !node.is_down);
            for member in up.filter_map(|node| local.state.members.get(&node.member)) {
                addresses.remove(&member.address);
            }
        }
        addresses
    }
}

impl<S: Storage> Member<S> {
    /// Returns whether addresses should be exchanged, because the leader or some node may have moved.
    pub fn is_missing_peers(&self) -> bool {
        self.status().leader.is_none() || self.state.nodes.values().any(|node| node.is_down)
    }
}
