//! A simulated operator that reconciles the Raft membership.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_control::ids::{DiskId, MemberId};
use ashlar_control::raft::MemberChange;
use ashlar_control::state::ControlMember;

use crate::member::world::{PendingRequest, World, control_member, disk_id};

impl World {
    /// Takes one step toward making the given disks the voters. Returns true once they are.
    pub(crate) fn reconcile_voters(&mut self, disks: &[u64]) -> Result<bool, String> {
        let Some(id) = self.leader() else { return Ok(false) };
        let member = self.machines.get_mut(&id).and_then(|machine| machine.member.as_mut());
        let member = member.expect("member is the leader");
        let current: BTreeMap<DiskId, MemberId> =
            member.state().members.iter().map(|(id, member)| (member.disk, *id)).collect();
        let desired: BTreeSet<DiskId> = disks.iter().map(|disk| disk_id(*disk)).collect();
        let missing: Vec<ControlMember> = disks
            .iter()
            .filter(|disk| !current.contains_key(&disk_id(**disk)))
            .map(|disk| control_member(*disk))
            .collect();
        let surplus: BTreeSet<MemberId> =
            current.iter().filter(|(disk, _)| !desired.contains(disk)).map(|(_, id)| *id).collect();
        let voters = member.voters();
        let learners: BTreeSet<MemberId> =
            current.values().copied().filter(|id| !voters.contains(id) && !surplus.contains(id)).collect();
        let change = if !missing.is_empty() {
            MemberChange::Add(missing)
        } else if !learners.is_empty() {
            MemberChange::Promote(learners)
        } else if let Some(other) = voters.iter().find(|voter| !surplus.contains(voter))
            && surplus.contains(&id)
        {
            member.transfer_leadership(*other);
            return Ok(false);
        } else if !surplus.is_empty() {
            MemberChange::Remove(surplus)
        } else {
            return Ok(true);
        };
        if let Ok(ticket) = member.change_members(&change) {
            self.pending.insert((id, ticket), PendingRequest::Other);
        }
        // Start newly added members with their assigned IDs.
        let added: Vec<(DiskId, MemberId)> = current
            .iter()
            .filter(|(_, id)| !self.machines.contains_key(id))
            .map(|(disk, id)| (*disk, *id))
            .collect();
        added.into_iter().for_each(|(disk, id)| self.add_machine(id, disk));
        self.process(id)?;
        Ok(false)
    }

    /// Shuts down machines that are no longer members.
    pub(crate) fn stop_removed_members(&mut self) {
        let Some(leader) = self.leader() else { return };
        let member = self.machines[&leader].member.as_ref().expect("member is the leader");
        let current: BTreeSet<MemberId> = member.state().members.keys().copied().collect();
        self.machines.retain(|id, _| current.contains(id));
    }
}
