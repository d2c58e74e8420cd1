//! `ashlar cluster remove`: removes a node from the control plane.

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output;
use ashlar_client::requests::fetch_nodes;
use ashlar_proto::short_id;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{GetClusterRequest, Member, Node, RemoveMemberRequest, RemoveNodeRequest};
use clap::Args;

use crate::lookup::find_node;

/// The fewest nodes that keep a quorum when any one of them fails.
const FAULT_TOLERANT_NODES_MIN: usize = 3;

/// Options of `ashlar cluster remove`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RemoveArgs {
    /// Node name or ID, or its number in `ashlar cluster status`
    #[arg(value_name = "NODE")]
    name: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar cluster remove`.
pub(super) fn run(RemoveArgs { name, node }: &RemoveArgs) -> Outcome {
    let action = format!("removing node {name} from the cluster");
    let cluster = node.call(&action, async |channel| {
        ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await
    })?;
    let members = cluster.into_inner().cluster.unwrap_or_default().members;
    let nodes = node.call(&action, fetch_nodes)?.nodes;
    let member = select(&action, name, &members, &nodes)?;
    let request = RemoveMemberRequest { member_id: member.id };
    node.call(&action, async |channel| ClusterServiceClient::new(channel).remove_member(request).await)?;
    if members.len() == FAULT_TOLERANT_NODES_MIN {
        output::note(
            "ashlar: warning: with two nodes, the control plane tolerates no failure; join a third with a token from \
             `ashlar cluster token`",
        );
    }
    let removed = format!("node {} removed", super::node_name(member));
    // A reachable node is refused while volumes need it, and may be the contacted one, which can no longer answer.
    let dead = nodes.iter().find(|known| known.member_id == member.id && known.unreachable);
    match dead.map_or(Ok(()), |dead| remove_record(node, &action, dead)) {
        Ok(()) => output::print_success(&removed),
        Err(failure) => output::print_success(&format!(
            "{removed} from the control plane, but it remains in `ashlar node list`\nwarning: {}",
            failure.reason()
        )),
    }
}

/// Removes the record of a node if the removal of its member has left it behind. The error says why that happened.
fn remove_record(api: &ApiArgs, action: &str, node: &Node) -> Outcome {
    if api.call(action, fetch_nodes)?.nodes.iter().all(|other| other.uid != node.uid) {
        return Ok(());
    }
    let request = RemoveNodeRequest { name: node.name.clone() };
    match api.call(action, async |channel| NodeServiceClient::new(channel).remove_node(request).await) {
        Err(failure) if failure.exit() != Exit::NotFound => Err(failure),
        _ => Ok(()),
    }
}

/// Returns the member that `text` names. A number is always a member ID, because a member may have no node yet.
fn select<'a>(action: &str, text: &str, members: &'a [Member], nodes: &[Node]) -> Outcome<&'a Member> {
    let with_id = |id: u64| members.iter().find(|member| member.id == id);
    let not_in_cluster = || Failure::new(Exit::NotFound, action, "it is not in the control plane");
    let id = match text.parse::<u64>() {
        Ok(id) if !short_id::is_short(text) => id,
        _ => {
            let node = find_node(action, nodes, text)?;
            let hint = format!("if it is permanently lost, run `ashlar node remove {}`", node.display_name);
            return with_id(node.member_id).ok_or_else(|| not_in_cluster().hint(hint));
        }
    };
    if let Some(node) = nodes.iter().find(|node| node.display_name == text && node.member_id != id) {
        return Err(Failure::usage(action, format!("the node named {text} has number {}", node.member_id))
            .hint(format!("specify the ID of the node to remove; this one has {}", node.uid)));
    }
    with_id(id).ok_or_else(|| {
        // Skip reachable nodes: they are about to register their new member ID.
        let former = nodes.iter().filter(|node| node.unreachable && with_id(node.member_id).is_none());
        let names = Vec::from_iter(former.map(|node| node.display_name.as_str())).join(", ");
        not_in_cluster().hint(if names.is_empty() {
            "run `ashlar cluster status` to see all nodes".to_owned()
        } else {
            format!("use `ashlar node remove` for nodes that have left it: {names}")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_selected_by_name_id_or_number_but_never_by_a_guess() {
        let node = |member_id: u64, name: &str| Node {
            display_name: name.to_owned(),
            uid: format!("7000000{member_id}-3b1a-4c58-9e27-6a41f8d2b903"),
            member_id,
            ..Node::default()
        };
        let nodes = [node(1, "a"), node(2, "2"), node(3, "1"), node(4, "left")];
        let members = [1, 2, 3, 5].map(|id| Member { id, ..Member::default() });
        let id = |text| {
            select("removing", text, &members, &nodes).map(|found| found.id).map_err(|error| error.exit())
        };
        assert_eq!(["a", "2", "3", "70000003", "5"].map(id), [1, 2, 3, 3, 5].map(Ok));
        assert_eq!(id("1"), Err(Exit::Usage));
        assert_eq!(["left", "4", "b"].map(id), [Err(Exit::NotFound); 3]);
    }
}
