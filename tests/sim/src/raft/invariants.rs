//! Safety invariants, checked after each step of a member.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use ashlar_control::State;
use ashlar_control::ids::MemberId;
use ashlar_control::raft::Role;
use ashlar_control::revision::StateRevision;

use super::driver::SimMember;

/// The observed history against which the invariants are checked.
#[derive(Debug, Default)]
pub(crate) struct Invariants {
    leaders: BTreeMap<u64, MemberId>,
    /// The state checksum at each index, and the first member that reached it.
    states: BTreeMap<u64, (u64, MemberId)>,
    /// The last checked index of each member.
    checked: BTreeMap<MemberId, u64>,
    /// Numbers of the acknowledged commands.
    pub(crate) acknowledged: BTreeSet<usize>,
    /// The newest revision that a read has seen.
    pub(crate) revision: StateRevision,
}

/// The minimum that a read must observe: everything acknowledged before it started.
#[derive(Debug, Clone)]
pub(crate) struct ReadFloor {
    acknowledged: BTreeSet<usize>,
    revision: StateRevision,
}

/// Returns the name of the credential that command `number` adds. Its length makes snapshots span several chunks.
pub(crate) fn name(number: usize) -> String {
    format!("{number:0200}")
}

fn check_contains(state: &State, numbers: &BTreeSet<usize>) -> Result<(), String> {
    let names: BTreeSet<&str> = state.credentials.keys().map(String::as_str).collect();
    match numbers.iter().find(|number| !names.contains(name(**number).as_str())) {
        Some(number) => Err(format!("acknowledged command {number} was lost")),
        None => Ok(()),
    }
}

impl Invariants {
    pub(crate) fn check(&mut self, member: &SimMember) -> Result<(), String> {
        let id = member.identity().id;
        let status = member.status();
        if status.role == Role::Leader {
            let leader = *self.leaders.entry(status.term).or_insert(id);
            if leader != id {
                return Err(format!("members {leader} and {id} both lead in term {}", status.term));
            }
        }
        let index = member.applied().index;
        if self.checked.insert(id, index) == Some(index) {
            return Ok(());
        }
        member.state().check_invariants().map_err(|violation| violation.to_string())?;
        let rows = member.state().rows().expect("serialize rows");
        let hash = BuildHasherDefault::<DefaultHasher>::new()
            .hash_one(Vec::from_iter(rows.iter().map(|row| (&row.key, &row.value))));
        let (first, first_member) = *self.states.entry(index).or_insert((hash, id));
        if first != hash {
            return Err(format!("members {first_member} and {id} diverged at index {index}"));
        }
        Ok(())
    }

    pub(crate) fn floor(&self) -> ReadFloor {
        ReadFloor { acknowledged: self.acknowledged.clone(), revision: self.revision }
    }

    /// Checks that a completed read is linearizable.
    pub(crate) fn check_read(&mut self, member: &SimMember, floor: &ReadFloor) -> Result<(), String> {
        let revision = member.state().revision;
        if revision < floor.revision {
            return Err(format!("read saw revision {revision}, but an earlier read saw {}", floor.revision));
        }
        self.revision = self.revision.max(revision);
        check_contains(member.state(), &floor.acknowledged).map_err(|lost| format!("stale read: {lost}"))
    }

    /// Checks that the final state contains every acknowledged command.
    pub(crate) fn check_end(&self, state: &State) -> Result<(), String> {
        check_contains(state, &self.acknowledged)
    }
}
