//! Selects the address at which this node reaches each member that has several (CONTROL C52).
//!
//! Each round probes the addresses. Time is counted in rounds, so a stall of this node makes no address look dead. A
//! member's traffic moves when its address has been silent for 400 ms while another one still answers, which is sooner
//! than a lease or the failure detector expires. It moves back when a more preferred address has been stable for a
//! time that doubles with each return. If all addresses are silent, the fault is not in one network, and nothing moves.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::cluster::ControlMember;
use crate::ids::{DiskId, MemberId};
use crate::state::State;

/// Time between rounds.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// An address has failed when it has missed this many more probes than it has answered lately. This leaves time for one
/// TCP retransmission.
const FAILURE_ROUNDS: u32 = 4;

/// Rounds for which an address must have worked before it replaces a failed one. The addresses of a member that has
/// just started do not begin to answer at the same moment.
const WARM_UP_ROUNDS: u32 = 10;

/// While the selected address answers, less preferred ones are probed only once in this many rounds.
const STANDBY_ROUNDS: u64 = 10;

/// Rounds for which an address must be stable before traffic returns to it: 10 s at first, and at most 5 minutes.
const HOLD_ROUNDS_MIN: u32 = 100;
const HOLD_ROUNDS_MAX: u32 = 3_000;

/// Stable rounds after which earlier failures are forgotten: 10 minutes.
const FORGET_ROUNDS: u32 = 6_000;

/// Rounds of failure after which an address is reported. Several short failures add up.
const REPORT_ROUNDS: u32 = 20;

/// For each member with several addresses, by its first one: the selected address, and then the others that work.
pub type Routes = BTreeMap<String, Vec<String>>;

/// What is known about one address of a member.
#[derive(Debug, Clone)]
struct Path {
    address: String,
    /// Consecutive probes without an answer.
    missed: u32,
    /// Rises with each missed probe and falls with each answer, between 0 and [`FAILURE_ROUNDS`].
    suspicion: u32,
    /// Rounds since the last failure ended.
    stable_rounds: u32,
    /// The value of `stable_rounds` at which the address has recovered.
    hold_rounds: u32,
    /// Rounds since the last recovery in which this address had failed and another one worked.
    failed_rounds: u32,
}

impl Path {
    /// Creates a path that does not work until it has answered.
    fn new(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            missed: 0,
            suspicion: FAILURE_ROUNDS,
            stable_rounds: 0,
            hold_rounds: HOLD_ROUNDS_MIN,
            failed_rounds: 0,
        }
    }

    fn record_probe(&mut self, is_answered: bool) {
        if is_answered {
            self.missed = 0;
            self.suspicion = self.suspicion.saturating_sub(1);
        } else {
            self.missed = self.missed.saturating_add(1);
            self.suspicion = (self.suspicion + 1).min(FAILURE_ROUNDS);
        }
    }

    fn has_failed(&self) -> bool {
        self.suspicion == FAILURE_ROUNDS
    }

    fn is_warm(&self) -> bool {
        self.stable_rounds >= WARM_UP_ROUNDS
    }

    /// Returns whether the address has answered so recently that it was after any failure that is noticed now.
    fn is_working(&self) -> bool {
        self.is_warm() && self.missed <= 1
    }

    fn is_reported(&self) -> bool {
        self.failed_rounds >= REPORT_ROUNDS
    }

    fn has_recovered(&self) -> bool {
        self.stable_rounds >= self.hold_rounds && self.suspicion == 0
    }

    fn finish_round(&mut self, is_member_reachable: bool) {
        if self.has_failed() {
            self.stable_rounds = 0;
            self.failed_rounds = self.failed_rounds.saturating_add(is_member_reachable.into());
            return;
        }
        self.stable_rounds = self.stable_rounds.saturating_add(1);
        if self.stable_rounds >= FORGET_ROUNDS {
            self.hold_rounds = HOLD_ROUNDS_MIN;
        }
        if self.has_recovered() {
            self.failed_rounds = 0;
        }
    }
}

/// The paths to one member, in order of preference.
#[derive(Debug)]
struct PathSet {
    disk: DiskId,
    paths: Vec<Path>,
    /// Index into `paths`.
    selected: usize,
}

impl PathSet {
    /// Keeps what `previous` knows about the addresses that remain.
    fn new(member: &ControlMember, previous: Option<&Self>) -> Self {
        let known = previous.map_or(&[][..], |previous| &previous.paths[..]);
        let paths: Vec<Path> = member
            .addresses()
            .map(|address| {
                known
                    .iter()
                    .find(|path| path.address == *address)
                    .cloned()
                    .unwrap_or_else(|| Path::new(address))
            })
            .collect();
        let in_use = previous.map(|previous| &previous.paths[previous.selected].address);
        let selected = paths.iter().position(|path| Some(&path.address) == in_use).unwrap_or(0);
        Self { disk: member.disk, paths, selected }
    }

    fn probe(&mut self, mut needs_standbys: bool, probe: &mut impl FnMut(DiskId, &str) -> bool) {
        for (index, path) in self.paths.iter_mut().enumerate() {
            if index <= self.selected || path.suspicion > 0 || needs_standbys {
                path.record_probe(probe(self.disk, &path.address));
            }
            needs_standbys |= index == self.selected && path.suspicion > 0;
        }
        let is_reachable = self.paths.iter().any(Path::is_working);
        for path in &mut self.paths {
            path.finish_round(is_reachable);
        }
    }

    fn select(&mut self) {
        if let Some(index) = self.paths[..self.selected].iter().position(Path::has_recovered) {
            let path = &mut self.paths[index];
            path.hold_rounds = (path.hold_rounds * 2).min(HOLD_ROUNDS_MAX);
            self.selected = index;
        } else if self.paths[self.selected].has_failed()
            && let Some(index) = self.paths.iter().position(Path::is_working)
        {
            self.selected = index;
        }
    }

    fn route(&self) -> Vec<String> {
        let selected = &self.paths[self.selected];
        let others = self.paths.iter().filter(|path| path.is_warm() && path.address != selected.address);
        std::iter::once(selected).chain(others).map(|path| path.address.clone()).collect()
    }
}

/// One node's view of the addresses of the other members.
#[derive(Debug, Default)]
pub struct RouteSelector {
    /// By first address.
    members: BTreeMap<String, PathSet>,
    round: u64,
}

impl RouteSelector {
    /// Takes the members and their addresses from `state`.
    pub fn update(&mut self, state: &State, local: MemberId) {
        let previous = std::mem::take(&mut self.members);
        for (id, member) in &state.members {
            if *id == local || member.fallback_addresses.is_empty() || is_address_shared(state, *id, member) {
                continue;
            }
            let known = previous.get(&member.address).filter(|known| known.disk == member.disk);
            self.members.insert(member.address.clone(), PathSet::new(member, known));
        }
    }

    /// Returns whether no member has several addresses, so that rounds are unnecessary.
    pub fn is_idle(&self) -> bool {
        self.members.is_empty()
    }

    /// Runs one round. `probe` sends a probe to an address, and returns whether the member with the given disk ID has
    /// answered there since the previous call.
    pub fn run_round(&mut self, mut probe: impl FnMut(DiskId, &str) -> bool) {
        self.round += 1;
        for paths in self.members.values_mut() {
            paths.probe(self.round.is_multiple_of(STANDBY_ROUNDS), &mut probe);
            paths.select();
        }
    }

    /// Returns the addresses that [`Self::run_round`] probes, with the disk IDs of their members.
    pub fn probed(&self) -> impl Iterator<Item = (DiskId, &str)> {
        self.members
            .values()
            .flat_map(|set| set.paths.iter().map(move |path| (set.disk, path.address.as_str())))
    }

    /// Returns where new connections go. A member without an entry is reached at its first address.
    pub fn routes(&self) -> Routes {
        self.members.iter().map(|(first, paths)| (first.clone(), paths.route())).collect()
    }

    /// Returns the addresses that have failed while their member was reachable, and have not recovered yet.
    pub fn failed_addresses(&self) -> BTreeSet<String> {
        let paths = self.members.values().flat_map(|set| &set.paths);
        paths.filter(|path| path.is_reported()).map(|path| path.address.clone()).collect()
    }

    /// Returns those of [`Self::failed_addresses`] that answer again.
    pub fn recovering_addresses(&self) -> BTreeSet<String> {
        let paths = self.members.values().flat_map(|set| &set.paths);
        paths.filter(|path| path.is_reported() && path.is_warm()).map(|path| path.address.clone()).collect()
    }
}

/// Returns whether another node has the same first address, because it has rejoined or has moved there (CONTROL C7).
/// A route would divert that node's traffic.
fn is_address_shared(state: &State, id: MemberId, member: &ControlMember) -> bool {
    state.members.iter().any(|(other_id, other)| {
        *other_id != id && other.address == member.address && state.node_of_member(*other_id).is_some()
    })
}

#[cfg(test)]
mod tests;
