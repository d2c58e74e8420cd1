//! `ashlar cluster`: control plane membership, status and upgrades.

mod backup;
mod ca;
mod remove;
mod setup;
mod wait;

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::requests::fetch_health;
use ashlar_proto::readiness::node_readiness;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::{Cluster, FinalizeUpgradeRequest, GetClusterRequest, Member, RecoverClusterRequest};
use clap::{Args, Subcommand};

use crate::health;
use crate::wait::WaitArgs;
use crate::watch::ListArgs;

/// Create, join and maintain a cluster
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster on this node, and wait until it is ready
    Init(setup::InitArgs),
    /// Create single-use tokens with which other nodes join
    Token(setup::TokenArgs),
    /// Join this node to a cluster, and wait until it is ready
    Join(setup::JoinArgs),
    /// Set the addresses on which this node serves other nodes and hosts, without a restart
    Listen(setup::ListenArgs),
    /// Wait until this node is ready, or until control plane recovery is complete
    Wait(wait::ClusterWaitArgs),
    /// Show the control plane's nodes, leader and fault tolerance
    Status(ListArgs),
    /// Check the health of the control plane, nodes, clocks, devices and volumes
    Check(ApiArgs),
    /// Finalize an upgrade: enable new features and prevent rollback
    FinalizeUpgrade(ApiArgs),
    /// Permanently remove a node from the cluster, and revoke its key
    Remove(remove::RemoveArgs),
    /// Replace the cluster CA and all node certificates, and wait until the previous CA is retired
    RotateCa(WaitArgs),
    /// Back up the control plane state to a file
    Backup(backup::BackupArgs),
    /// Restore the control plane from a backup, on this node alone
    Restore(backup::RestoreArgs),
    /// Recover a cluster from its devices, after all nodes have lost their state directories
    Recover(RecoverArgs),
}

/// Options of `ashlar cluster recover`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RecoverArgs {
    /// Cluster to recover. Required if this node has belonged to more than one
    #[arg(long, value_name = "UUID")]
    cluster: Option<String>,
    /// Leave this node's current cluster, for example after a mistaken `cluster init`
    #[arg(long)]
    leave_current: bool,
    /// Recover even if another node still has a control plane. That one must never be used again
    #[arg(long)]
    force_new_cluster: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs `ashlar cluster`.
pub(crate) fn run(command: &ClusterCommand, format: Format) -> Outcome {
    match command {
        ClusterCommand::Init(args) => setup::init(args, format),
        ClusterCommand::Token(args) => setup::token(args, format),
        ClusterCommand::Join(args) => setup::join(args),
        ClusterCommand::Listen(args) => setup::listen(args),
        ClusterCommand::Wait(args) => wait::run(args),
        ClusterCommand::Status(args) => args.watch.show(|| status(&args.node, format)),
        ClusterCommand::Check(args) => health::check(args, format),
        ClusterCommand::FinalizeUpgrade(args) => finalize_upgrade(args),
        ClusterCommand::Remove(args) => remove::run(args),
        ClusterCommand::RotateCa(args) => ca::rotate(args),
        ClusterCommand::Backup(args) => backup::back_up(args),
        ClusterCommand::Restore(args) => backup::restore(args, format),
        ClusterCommand::Recover(args) => recover(args, format),
    }
}

fn recover(args: &RecoverArgs, format: Format) -> Outcome {
    let action = "recovering the cluster";
    let request = RecoverClusterRequest {
        leave_current: args.leave_current,
        force_new_cluster: args.force_new_cluster,
        cluster_uid: args.cluster.clone().unwrap_or_default(),
    };
    let waiter = args.wait.start();
    waiter.call(action, async |channel| {
        LocalClusterServiceClient::new(channel).recover_cluster(request).await
    })?;
    let cluster = waiter.poll("waiting for the recovered cluster to become ready", node_readiness)?;
    output::note(
        "ashlar: devices store no backup targets; once the volumes are back, `ashlar cluster check` names \
         those whose backups have stopped",
    );
    output::print(&format.render(&cluster, render)?)
}

fn finalize_upgrade(node: &ApiArgs) -> Outcome {
    let action = "finalizing the upgrade";
    let response = node.call(action, async |channel| {
        ClusterServiceClient::new(channel).finalize_upgrade(FinalizeUpgradeRequest {}).await
    })?;
    let level = response.get_ref().feature_level;
    let summary =
        format!("upgrade finalized at feature level {level}; versions without that level cannot join");
    output::print_updated(response.get_ref(), &summary)
}

fn status(node: &ApiArgs, format: Format) -> Outcome<String> {
    let action = "getting cluster status";
    let response = node.call(action, async |channel| {
        ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await
    })?;
    let cluster = response.into_inner().cluster.unwrap_or_default();
    let health = fetch_health(node)?;
    if format == Format::Table {
        return Ok(format!("{}\n{}", render(&cluster), health::render_summary(&health)));
    }
    let mut document = output::message(&cluster)?;
    document["health"] = output::message(&health)?;
    output::document(&document)
}

/// Returns the name of a member's node, or its number until the node has registered.
fn node_name(member: &Member) -> String {
    if member.node.is_empty() { member.id.to_string() } else { member.node.clone() }
}

fn render(cluster: &Cluster) -> String {
    let leadership = match cluster.leader_id {
        0 => "no leader: changes are blocked until a majority of voters is reachable".to_owned(),
        leader => {
            let failures = match cluster.tolerated_failures {
                0 => "no failures".to_owned(),
                1 => "1 failure".to_owned(),
                count => format!("{count} failures"),
            };
            let member = cluster.members.iter().find(|member| member.id == leader);
            let name = member.map_or_else(|| leader.to_string(), node_name);
            format!("leader: node {name}; the control plane tolerates {failures}")
        }
    };
    let mut members = table(&[
        Column::Number("number"),
        Column::Text("node"),
        Column::Id("address"),
        Column::Text("role"),
        Column::Text("state"),
    ]);
    for member in &cluster.members {
        members.add_row([
            member.id.to_string(),
            member.node.clone(),
            [std::slice::from_ref(&member.address), &member.fallback_addresses[..]].concat().join(" "),
            describe::node::role(cluster, member).to_owned(),
            member_state(cluster, member),
        ]);
    }
    let recovery = match cluster.pending_nodes.as_slice() {
        [] => String::new(),
        nodes => format!(
            "recovery in progress: changes to {} volumes are blocked until these nodes report: {}\n",
            cluster.pending_volumes,
            nodes.join(", ")
        ),
    };
    let upgrade = if is_upgraded(cluster) {
        ""
    } else {
        "upgrade in progress: run `ashlar cluster finalize-upgrade` once all nodes are upgraded\n"
    };
    format!("cluster {}\n{leadership}\n{recovery}{upgrade}\n{}", cluster.uid, render_table(&members))
}

/// Returns whether the cluster is at the highest feature level that the responding member supports.
fn is_upgraded(cluster: &Cluster) -> bool {
    cluster.feature_level >= cluster.max_feature_level
}

/// Returns whether this is the member that the CLI contacted.
fn is_contacted(cluster: &Cluster, member: &Member) -> bool {
    member.id == cluster.contacted_id
}

fn member_state(cluster: &Cluster, member: &Member) -> String {
    let state = match member.lag_entries {
        _ if member.unreachable => "unreachable".to_owned(),
        _ if member.diverged => "diverged from leader".to_owned(),
        None if cluster.leader_id == 0 => "reachable".to_owned(),
        None if member.id == cluster.leader_id && member.id == cluster.responder_id => {
            "up to date".to_owned()
        }
        // Lag is reported only by the leader.
        None => "?".to_owned(),
        Some(0) => "up to date".to_owned(),
        Some(lag) => format!("{lag} entries behind"),
    };
    let is_healthy = !member.unreachable && !member.diverged && member.lag_entries.unwrap_or(0) == 0;
    if !is_contacted(cluster, member) {
        state
    } else if is_healthy {
        "this node".to_owned()
    } else {
        format!("this node, {state}")
    }
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::MemberRole;

    use super::*;
    use crate::width_checks::{assert_fits_with_names, long_name};

    #[test]
    fn long_names_fit_a_terminal() {
        let node = long_name("a");
        let address = format!("{}.example:4421", "n".repeat(50));
        let member = Member { id: 1, address: address.clone(), node: node.clone(), ..Member::default() };
        let cluster = Cluster {
            uid: "u".to_owned(),
            members: vec![member],
            pending_nodes: vec![node.clone(); 3],
            ..Cluster::default()
        };
        assert_fits_with_names(&render(&cluster), &[&node, &address]);
    }

    #[test]
    fn status_shows_leader_and_member_states() {
        let member = |id, role: MemberRole, lag_entries, unreachable| Member {
            id,
            address: format!("10.0.0.{id}:4421"),
            role: role.into(),
            lag_entries,
            unreachable,
            node: format!("n{id}"),
            ..Member::default()
        };
        let cluster = Cluster {
            uid: "u".to_owned(),
            leader_id: 2,
            responder_id: 2,
            tolerated_failures: 1,
            members: vec![
                member(1, MemberRole::Voter, Some(3), true),
                member(2, MemberRole::Voter, None, false),
                member(3, MemberRole::Learner, Some(7), false),
            ],
            ..Cluster::default()
        };
        let rendered = render(&cluster);
        for expected in [
            "leader: node n2",
            "tolerates 1 failure\n",
            "unreachable",
            " leader ",
            "learner",
            "7 entries behind",
        ] {
            assert!(rendered.contains(expected), "{expected} in {rendered}");
        }
        let row = |node: &str, cluster: &Cluster| {
            let rendered = render(cluster);
            rendered.lines().rfind(|line| line.contains(node)).expect("find the node's row").to_owned()
        };
        // Member 3 was contacted and forwarded the request to the leader.
        let forwarded = Cluster { contacted_id: 3, ..cluster.clone() };
        assert!(row("n2", &forwarded).ends_with("up to date"));
        assert!(row("n3", &forwarded).contains("this node, 7 entries"));
        assert!(render(&Cluster::default()).contains("no leader"));
        assert!(!rendered.contains("finalize-upgrade"), "{rendered}");
        let upgrading = render(&Cluster { feature_level: 1, max_feature_level: 2, ..cluster });
        assert!(upgrading.contains("finalize-upgrade"), "{upgrading}");
    }
}
