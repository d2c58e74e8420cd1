//! Decides on requests to join and to leave the cluster (CONTROL C7, C13).

use super::ClusterCommand;
use crate::ids::{DiskId, MemberId, NodeId};
use crate::raft::{Member, Role, Storage};
use crate::state::State;
use crate::volumes::Volume;
use crate::{ClusterView, Command, Rejection, failover, pki, replicas};

/// A node's request to become a member.
#[derive(Debug, Clone)]
pub struct JoinRequest {
    /// Hash of the join secret.
    pub token_hash: String,
    /// Identifies the node's control directory.
    pub disk: DiskId,
    /// The node's ID, if it has storage.
    pub node: Option<NodeId>,
    /// The node's configured name.
    pub name: String,
    /// The node's peer address.
    pub address: String,
}

/// A refused request to join or leave.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The token is unknown, expired or used.
    #[error("{}", Rejection::InvalidToken)]
    InvalidToken,
    /// The joining node presents the identity of a removed member.
    #[error("an earlier attempt added this node, which has since been removed; join with a new token")]
    Removed,
    /// The joining node could not register under its name.
    #[error(
        "node name {name} is already in use; set a unique one with `--name` or `cluster.name`, \
         restart ashlard and join again, or run `ashlar {}` first if this node is a replacement",
        if member.is_some() { format!("cluster remove {name}") } else { format!("node remove {name}") }
    )]
    NameTaken {
        name: String,
        /// The member of the node that has the name, unless it was removed.
        member: Option<MemberId>,
    },
    /// The joining node has the ID of one that is running elsewhere.
    #[error(
        "this node is a copy of node {name}, which is running at {address}; if this machine was cloned, stop \
         ashlard, delete its state directory and run `ashlar device format --force` on its devices; if the node has \
         moved here, stop the original first"
    )]
    Duplicate {
        /// The name of the original.
        name: String,
        /// Its peer address.
        address: String,
    },
    /// Removing the node would leave hosts with dead paths.
    #[error(
        "node {name} holds a replica of volume {volume}{}; run `ashlar node drain {name}` first, or stop the node if \
         data that only it holds may be lost",
        if *others == 0 { String::new() } else { format!(" and {others} more") }
    )]
    HoldsReplicas {
        /// The node's name.
        name: String,
        /// The name of one volume that needs its replica on the node.
        volume: String,
        /// Number of further such volumes.
        others: usize,
    },
    /// The node has no replica, but hosts depend on it.
    #[error("node {name} still serves volume {volume}; run `ashlar node drain {name}` first")]
    ServesVolume {
        /// The node's name.
        name: String,
        /// The name of one volume of which the node is the primary, or a host's last path.
        volume: String,
    },
    /// No other voter can take over the leadership.
    #[error("cannot remove the last reachable voter; add other nodes first")]
    LastVoter,
    /// The ID was never assigned.
    #[error("node number {0} not found")]
    NotFound(MemberId),
}

/// Returns the command to commit before the node is added as a learner.
///
/// # Errors
/// Fails if the node is a duplicate, the name is taken or the token is invalid, so that unauthenticated callers cannot
/// fill the log.
pub fn plan_join(state: &State, request: JoinRequest, now_ms: u64) -> Result<Command, MembershipError> {
    let JoinRequest { token_hash: hash, disk, node, name, address } = request;
    let token = state.tokens.get(&hash).ok_or(MembershipError::InvalidToken)?;
    let is_expired = token.expires_at_ms <= now_ms.max(state.now_ms);
    if is_expired || token.disk.is_some_and(|used_by| used_by != disk) {
        return Err(MembershipError::InvalidToken);
    }
    if let Some(node) = node
        && !state.is_down(node)
        && let Some(registered) = state.address(node)
        && registered != address
    {
        return Err(MembershipError::Duplicate { name: state.node_name(node), address: registered });
    }
    if let Some((_, other)) = state.nodes.iter().find(|(id, other)| other.name == name && Some(**id) != node)
    {
        let member = state.members.contains_key(&other.member).then_some(other.member);
        return Err(MembershipError::NameTaken { name, member });
    }
    Ok(Command::Cluster(ClusterCommand::UseToken { hash, disk }))
}

/// Checks that a joining node may use its disk ID and key. A token can be redeemed again by the same disk, in case the
/// response was lost; this check keeps that from admitting a second node, or a removed one (CONTROL C28).
///
/// # Errors
/// Fails if the disk ID is registered with another key, or belongs to a removed member.
pub fn check_join_key(state: &State, disk: DiskId, fingerprint: &str) -> Result<(), MembershipError> {
    match state.member_keys.iter().find(|(other, key)| **other == disk || key.fingerprint == fingerprint) {
        Some((other, key)) if *other != disk || key.fingerprint != fingerprint => {
            Err(MembershipError::InvalidToken)
        }
        Some(_) if pki::member_of_disk(state, disk).is_none() => Err(MembershipError::Removed),
        _ => Ok(()),
    }
}

/// Checks that the removal of a node's member may start.
///
/// # Errors
/// Fails if the node is reachable, and holds replicas. A drain gives those up safely (PROTOCOL R41).
pub fn check_removal(view: ClusterView<'_>, node: NodeId) -> Result<(), MembershipError> {
    let state = view.state;
    if !view.is_live(node) {
        return Ok(());
    }
    let name = state.node_name(node);
    let mut volumes = state.volumes.iter().filter(|(_, volume)| has_data_on(state, volume, node));
    if let Some((first, _)) = volumes.next() {
        let volume = state.volume_name(*first);
        return Err(MembershipError::HoldsReplicas { name, volume, others: volumes.count() });
    }
    if let Some((id, volume)) = state.volumes.iter().find(|(_, volume)| volume.has_primary_on(node)) {
        return Err(MembershipError::ServesVolume { name, volume: volume.display_name(*id) });
    }
    if let Some(path) = failover::replacement_paths(view, node).pop() {
        return Err(MembershipError::ServesVolume { name, volume: path.volume });
    }
    Ok(())
}

/// Whether `node` has a replica of the volume, other than on devices that are declared lost.
fn has_data_on(state: &State, volume: &Volume, node: NodeId) -> bool {
    let mut local = volume.all_replicas().filter(|replica| state.node_of(replica.pool) == Some(node));
    local.any(|replica| !replicas::is_gone(state, replica))
}

/// A step in removing a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemovalStep {
    /// Make this member the leader, and continue there.
    TransferLeadership(MemberId),
    /// Remove the member from the Raft group.
    RemoveMember,
    /// Remove the member's node.
    RemoveNode(NodeId),
}

/// Returns the next step in removing member `id`, or `None` when it is done. An interrupted removal can be resumed.
///
/// # Errors
/// Fails if the member never existed or is the last reachable voter.
pub fn next_removal_step<S: Storage>(
    leader: &Member<S>,
    id: MemberId,
) -> Result<Option<RemovalStep>, MembershipError> {
    let state = leader.state();
    if id == leader.identity().id && leader.status().role == Role::Leader {
        let successor = leader.transfer_candidate().ok_or(MembershipError::LastVoter)?;
        Ok(Some(RemovalStep::TransferLeadership(successor)))
    } else if state.members.contains_key(&id) {
        Ok(Some(RemovalStep::RemoveMember))
    } else if (MemberId(1)..=state.last_member).contains(&id) {
        Ok(state.node_of_member(id).map(|(node, _)| RemovalStep::RemoveNode(node)))
    } else {
        Err(MembershipError::NotFound(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::cluster::{ClusterCommand, ControlMember};
    use crate::fixture::{apply_ok, id};
    use crate::nodes::NodeCommand;
    use crate::pki::PkiCommand;

    #[test]
    fn copy_of_a_running_node_cannot_join_or_register() {
        let mut state = crate::fixture::cluster(0);
        let node = NodeId(id(2));
        for (member, address) in [(2, "original"), (4, "copy")] {
            let disk = DiskId(id(member.into()));
            let address = address.to_owned();
            state.members.insert(MemberId(member), ControlMember::new(disk, address));
        }
        apply_ok(
            &mut state,
            Command::Cluster(ClusterCommand::AddToken {
                hash: String::new(),
                expires_at_ms: 1,
                creator: None,
            }),
        );
        let join = |state: &State, address: &str| {
            let name = "other".to_owned();
            let address = address.to_owned();
            let request = JoinRequest {
                token_hash: String::new(),
                disk: DiskId(id(4)),
                node: Some(node),
                name,
                address,
            };
            plan_join(state, request, 0)
        };
        assert!(matches!(join(&state, "copy"), Err(MembershipError::Duplicate { .. })));
        assert!(join(&state, "original").is_ok(), "the node itself can join again");
        apply_ok(&mut state, Command::Node(NodeCommand::SetDown { node, is_down: true }));
        assert!(join(&state, "copy").is_ok(), "the node may have moved");
        let mut register = |member| {
            let name = "n2".to_owned();
            let instance = crate::ids::Instance(id(9));
            let member = MemberId(member);
            let addresses = Vec::new();
            let topology = Default::default();
            let command =
                Command::Node(NodeCommand::Register { node, name, instance, member, addresses, topology });
            crate::apply::execute(&mut state, &command).is_ok()
        };
        assert!(register(4));
        assert!(!register(2), "the original must not take the node back");
    }

    #[test]
    fn redeemed_token_admits_only_the_same_key_and_only_until_removal() {
        let mut state = State::new(id(0));
        let disk = DiskId(id(1));
        assert_eq!(check_join_key(&state, disk, "key"), Ok(()));
        state.members.insert(MemberId(1), ControlMember::new(disk, String::new()));
        let change = PkiCommand::RegisterKey { disk, fingerprint: "key".to_owned() };
        apply_ok(&mut state, Command::Pki(change));
        assert_eq!(check_join_key(&state, disk, "key"), Ok(()));
        assert_eq!(check_join_key(&state, disk, "other"), Err(MembershipError::InvalidToken));
        assert_eq!(check_join_key(&state, DiskId(id(2)), "key"), Err(MembershipError::InvalidToken));
        state.members.remove(&MemberId(1));
        assert_eq!(check_join_key(&state, disk, "key"), Err(MembershipError::Removed));
    }
}
