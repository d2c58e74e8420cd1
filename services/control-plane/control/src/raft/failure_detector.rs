//! Failure detector. Timeouts are counted in local ticks, so a stall of this member does not make peers look dead
//! (CONTROL C1).

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{Message, MessageType};

use super::member::{Member, Role};
use super::storage::Storage;
use crate::ids::{MemberId, NodeId};
use crate::report::FollowerStatus;

/// Multiplies the failure timeout of a leader that is itself slow.
const SLOW_LEADER_FACTOR: usize = 3;

/// Up to this many members, all get every heartbeat and every node report.
const SMALL_CLUSTER_MEMBERS: usize = 5;

/// Heartbeats skipped after each one that a learner of a larger cluster answers.
const SKIPPED_HEARTBEATS: usize = 2;

/// Ticks for which the timeouts of a member are suspended when its traffic moves to another address. On a full link the
/// handshakes take several slow round trips, and TCP repeats a lost SYN only after a second.
const REROUTE_TICKS: usize = 15;

impl<S: Storage> Member<S> {
    /// Advances every member's time since last contact by one tick.
    pub(super) fn tick_failure_detector(&mut self) {
        // A new member has no state yet, but must notice when its leader falls silent.
        let leader = self.raft_leader();
        let members = &self.state.members;
        self.ticks_since_contact.retain(|id, ticks| {
            *ticks += 1;
            members.contains_key(id) || leader == Some(*id)
        });
        for id in members.keys().copied().chain(leader) {
            self.ticks_since_contact.entry(id).or_insert(0);
        }
        for (member, ticks) in std::mem::take(&mut self.rerouting) {
            self.restart_timeouts(member);
            if ticks > 1 {
                self.rerouting.insert(member, ticks - 1);
            }
        }
    }

    /// Keeps the next tick from counting toward the timeouts, because this node is behind with reading its sockets. Its
    /// peers are then not silent, but unheard. A timeout that has expired stays so.
    pub fn report_transport_lag(&mut self) {
        let reachable = self.ticks_since_contact.keys().copied().filter(|member| self.is_reachable(*member));
        for member in Vec::from_iter(reachable) {
            self.ticks_since_contact.entry(member).and_modify(|ticks| *ticks = ticks.saturating_sub(1));
        }
        let raft = &mut self.node.raft;
        raft.election_elapsed = raft.election_elapsed.saturating_sub(1);
    }

    /// Resets the timers after winning an election, since followers do not monitor each other. Timers of the previous
    /// leader and of nodes known to be down keep running, so that failover does not wait for a second timeout.
    pub(super) fn reset_failure_detector(&mut self) {
        let previous_leader = self.previous_leader.take();
        let down = self.state.nodes.values().filter(|node| node.is_down).map(|node| node.member);
        let known: BTreeSet<MemberId> = down.chain(previous_leader).collect();
        self.ticks_since_contact.retain(|member, _| known.contains(member));
        self.digest.diverged.clear();
    }

    /// Restores a peer's timer to `previous_ticks` if it requests a vote while this member leads. Such a peer cannot
    /// receive from the leader (a one-way partition), so the request does not count as contact.
    pub(super) fn discount_vote_request(&mut self, message: &Message, previous_ticks: Option<usize>) {
        let kind = MessageType::from_i32(message.msg_type);
        let is_vote_request =
            matches!(kind, Some(MessageType::MsgRequestPreVote | MessageType::MsgRequestVote));
        if is_vote_request && self.status().role == Role::Leader {
            self.ticks_since_contact.insert(MemberId(message.from), previous_ticks.unwrap_or(0));
        }
    }

    /// Suspends the timeouts of `member`, because another of its addresses has answered probes and is being connected
    /// (CONTROL C52). One that has expired stays so.
    pub fn report_rerouted(&mut self, member: MemberId) {
        self.report_unreachable(member);
        if self.is_reachable(member) {
            self.restart_timeouts(member);
            self.rerouting.insert(member, REROUTE_TICKS);
        }
    }

    fn restart_timeouts(&mut self, member: MemberId) {
        self.ticks_since_contact.insert(member, 0);
        if self.raft_leader() == Some(member) {
            self.node.raft.election_elapsed = 0;
        } else if let Some(progress) = self.node.raft.mut_prs().get_mut(member.0) {
            progress.recent_active = true;
        }
    }

    pub(super) fn idle_ticks(&self, member: MemberId) -> usize {
        self.ticks_since_contact.get(&member).copied().unwrap_or(0)
    }

    /// Returns whether `member` sent a message recently. Without a leader, peers send only election messages, so the
    /// timeout is twice the longest election interval.
    pub(super) fn has_recent_contact(&self, member: MemberId) -> bool {
        member == self.identity.id || self.idle_ticks(member) < self.settings.election_ticks * 4
    }

    /// Returns whether the cluster has so many members that its idle traffic is worth reducing.
    pub(super) fn is_in_large_cluster(&self) -> bool {
        self.state.members.len() > SMALL_CLUSTER_MEMBERS
    }

    /// Returns for how many ticks after a contact `member` gets no heartbeats. Skipping them reduces the idle load of a
    /// large cluster's leader.
    fn ticks_without_heartbeats(&self, member: MemberId) -> Option<usize> {
        let is_sparse =
            self.is_in_large_cluster() && self.node.raft.prs().conf().learners().contains(&member.0);
        is_sparse.then_some(SKIPPED_HEARTBEATS * self.settings.heartbeat_ticks)
    }

    /// Returns whether a message is a heartbeat that would tell neither side anything new. That includes those for a
    /// linearizable read, which only voters confirm.
    pub(super) fn is_redundant_heartbeat(&self, message: &Message) -> bool {
        let raft = &self.node.raft;
        let to = MemberId(message.to);
        message.get_msg_type() == MessageType::MsgHeartbeat
            && self.ticks_without_heartbeats(to).is_some_and(|ticks| self.idle_ticks(to) <= ticks)
            && raft
                .prs()
                .get(to.0)
                .is_some_and(|progress| progress.committed_index >= raft.raft_log.last_index())
    }

    /// Returns whether this node's own measurements suggest that it delays or loses the messages of healthy peers.
    fn is_locally_slow(&self) -> bool {
        let local =
            self.state.node_of_member(self.identity.id).and_then(|(node, _)| self.reports().latest(node));
        local.is_some_and(|(report, _)| report.summary.measurements.suggests_slow_node())
    }

    /// Returns whether this member, as the leader, has had contact with another `member` within the failure timeout.
    fn is_reachable(&self, member: MemberId) -> bool {
        // Every member may be unresponsive for equally long.
        let skipped = self.ticks_without_heartbeats(member).unwrap_or(0);
        let ticks = self.idle_ticks(member).saturating_sub(skipped);
        let timeout = self.settings.election_ticks;
        ticks < timeout || (ticks < timeout * SLOW_LEADER_FACTOR && self.has_extended_timeout(member))
    }

    fn has_extended_timeout(&self, member: MemberId) -> bool {
        // A longer timeout must not bring back a node that is already down.
        self.is_locally_slow()
            && self.state.node_of_member(member).is_some_and(|(node, _)| !self.state.is_down(node))
    }

    /// Returns the reachable nodes, or `None` if this member is not the leader.
    pub fn live_nodes(&self) -> Option<BTreeSet<NodeId>> {
        self.check_leader().ok()?;
        Some(
            self.state
                .nodes
                .iter()
                .filter(|(_, node)| self.is_live_member(node.member))
                .map(|(id, _)| *id)
                .collect(),
        )
    }

    fn is_live_member(&self, id: MemberId) -> bool {
        id == self.identity.id || (self.node.raft.prs().get(id.0).is_some() && self.is_reachable(id))
    }

    /// Returns whether this member and the reachable followers form a quorum. A leader that has lost its quorum keeps
    /// its role for up to an election timeout.
    pub fn reaches_quorum(&self) -> bool {
        let progress = self.node.raft.prs();
        let is_leader = self.status().role == Role::Leader;
        let voters = progress.conf().voters().ids();
        let followers = voters.iter().filter(|id| is_leader && self.is_reachable(MemberId(*id)));
        progress.has_quorum(&followers.chain([self.identity.id.0]).collect())
    }

    /// Returns the status of the other members. Empty unless this member is the leader.
    pub fn followers(&self) -> BTreeMap<MemberId, FollowerStatus> {
        if self.status().role != Role::Leader {
            return BTreeMap::new();
        }
        let last = self.last_index();
        let others = self.node.raft.prs().iter().filter(|(id, _)| **id != self.identity.id.0);
        let mut followers = BTreeMap::new();
        for (&id, progress) in others {
            let id = MemberId(id);
            let status = FollowerStatus {
                lag_entries: last.saturating_sub(progress.matched),
                is_reachable: self.is_reachable(id),
                diverged: self.digest.diverged.contains(&id),
            };
            followers.insert(id, status);
        }
        followers
    }
}
