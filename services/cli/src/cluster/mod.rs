//! `ashlar cluster`: the control plane, from a node that takes part in it or is to.

mod backup;
mod check;

use std::time::Duration;

use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{
    Cluster, CreateClusterRequest, CreateJoinTokenRequest, FinalizeUpgradeRequest, GetClusterRequest,
    JoinClusterRequest, ListNodesRequest, Member, MemberRole, RemoveMemberRequest,
};
use clap::{Args, Subcommand};

use crate::api::NodeArgs;
use crate::exit::{Exit, Failure, Outcome};
use crate::output::{self, Column, Format, lines, table};
use crate::units::parse_duration;
use crate::watch::WatchArgs;

/// The cluster that a node is in, or is to be in
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Found a cluster with this node as its first member
    Init(PlainArgs),
    /// Print a token with which one other node can join
    Token(TokenArgs),
    /// Let this node join the cluster of a token
    Join(JoinArgs),
    /// Show who carries the control plane, who leads, and how many may fail
    #[command(visible_alias = "members")]
    Status(StatusArgs),
    /// Say what is not as it should be: members, nodes, clocks, volumes
    Check(PlainArgs),
    /// Let the cluster use what its new version brings. The version before can take part no more
    FinalizeUpgrade(PlainArgs),
    /// Remove a member for good
    Remove(RemoveArgs),
    /// Write everything that the cluster has decided to a file
    Backup(backup::BackupArgs),
    /// Found the cluster of a backup anew on this node, after the whole control plane was lost
    Restore(backup::RestoreArgs),
}

/// Only where the node is.
#[derive(Debug, Clone, Args)]
pub(crate) struct PlainArgs {
    #[command(flatten)]
    node: NodeArgs,
}

/// Options of `ashlar cluster status`.
#[derive(Debug, Clone, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: NodeArgs,
}

/// Options of `ashlar cluster token`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TokenArgs {
    /// How long the token can be used
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    ttl: Duration,
    #[command(flatten)]
    node: NodeArgs,
}

/// Options of `ashlar cluster join`.
#[derive(Debug, Clone, Args)]
pub(crate) struct JoinArgs {
    /// What `ashlar cluster token` printed on a member
    token: String,
    /// Give up the membership that this node has, if that cluster was lost or recovered without it
    #[arg(long)]
    leave_former: bool,
    #[command(flatten)]
    node: NodeArgs,
}

/// Options of `ashlar cluster remove`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RemoveArgs {
    /// Id of the member, as `ashlar cluster status` shows it
    #[arg(value_parser = member_id)]
    member: u64,
    #[command(flatten)]
    node: NodeArgs,
}

/// The id of a member.
fn member_id(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "members have numbers: `ashlar cluster status` shows them".to_owned())
}

/// Runs `ashlar cluster`.
pub(crate) fn run(command: &ClusterCommand, format: Format) -> Outcome {
    match command {
        ClusterCommand::Init(args) => init(&args.node, format),
        ClusterCommand::Token(args) => token(args, format),
        ClusterCommand::Join(args) => join(args),
        ClusterCommand::Status(args) => args.watch.show(|| status(&args.node, format)),
        ClusterCommand::Check(args) => check::run(&args.node, format),
        ClusterCommand::FinalizeUpgrade(args) => finalize_upgrade(&args.node, format),
        ClusterCommand::Remove(args) => remove(args),
        ClusterCommand::Backup(args) => backup::back_up(args),
        ClusterCommand::Restore(args) => backup::restore(args, format),
    }
}

fn init(node: &NodeArgs, format: Format) -> Outcome {
    let doing = "founding a cluster";
    let answer = node.ask(doing, async |channel| {
        LocalClusterServiceClient::new(channel).create_cluster(CreateClusterRequest {}).await
    })?;
    output::print(&show(doing, answer.into_inner().cluster, format)?)
}

fn finalize_upgrade(node: &NodeArgs, format: Format) -> Outcome {
    let doing = "finalizing the upgrade";
    let answer = node.ask(doing, async |channel| {
        ClusterServiceClient::new(channel).finalize_upgrade(FinalizeUpgradeRequest {}).await
    })?;
    let answer = answer.into_inner();
    match format {
        Format::Table => output::done(&format!(
            "the cluster has feature level {}: earlier versions can take part no more",
            answer.level
        )),
        Format::Json => output::print_message(doing, "ashlar.v1.FinalizeUpgradeResponse", &answer),
    }
}

fn status(node: &NodeArgs, format: Format) -> Outcome<String> {
    let doing = "looking at the cluster";
    let answer = node.ask(doing, async |channel| {
        ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await
    })?;
    show(doing, answer.into_inner().cluster, format)
}

fn token(args: &TokenArgs, format: Format) -> Outcome {
    let doing = "making a token to join with";
    let seconds = i64::try_from(args.ttl.as_secs()).unwrap_or(i64::MAX);
    let request = CreateJoinTokenRequest { ttl: Some(prost_types::Duration { seconds, nanos: 0 }) };
    let answer = args
        .node
        .ask(doing, async |channel| ClusterServiceClient::new(channel).create_join_token(request).await)?;
    let answer = answer.into_inner();
    match format {
        Format::Table => output::print(&format!("{}\n", answer.token)),
        Format::Json => output::print_message(doing, "ashlar.v1.CreateJoinTokenResponse", &answer),
    }
}

fn join(args: &JoinArgs) -> Outcome {
    let request = JoinClusterRequest { token: args.token.clone(), leave_former: args.leave_former };
    let answer = args.node.ask("joining a cluster", async |channel| {
        LocalClusterServiceClient::new(channel).join_cluster(request).await
    })?;
    output::done(&format!("this node is member {} of the cluster", answer.get_ref().member_id))
}

/// Removes a member. Who asks for one that is not there may mean a node that was one.
fn remove(args: &RemoveArgs) -> Outcome {
    let (doing, id) = (format!("removing member {}", args.member), args.member);
    let former = args.node.ask(&doing, async |channel| {
        let mut client = ClusterServiceClient::new(channel.clone());
        let cluster = client.get_cluster(GetClusterRequest {}).await?.into_inner().cluster;
        let members: Vec<u64> =
            cluster.unwrap_or_default().members.into_iter().map(|member| member.id).collect();
        if members.contains(&id) {
            client.remove_member(RemoveMemberRequest { member_id: id }).await?;
            return Ok(None);
        }
        let nodes = NodeServiceClient::new(channel).list_nodes(ListNodesRequest {}).await?.into_inner().nodes;
        // One that is heard is about to say as which member it runs now.
        let former = nodes.into_iter().filter(|node| node.silent && !members.contains(&node.member_id));
        Ok(Some(former.map(|node| node.display_name).collect::<Vec<_>>()))
    })?;
    let Some(former) = former else { return output::done(&format!("member {id} is removed")) };
    let absent = Failure::new(Exit::NotFound, doing, "the cluster has no such member now");
    Err(match former.as_slice() {
        [] => absent.next("`ashlar cluster status` shows all"),
        names => absent.next(format!(
            "`ashlar node remove` forgets nodes that are no members any more: {}",
            names.join(", ")
        )),
    })
}

fn show(doing: &str, cluster: Option<Cluster>, format: Format) -> Outcome<String> {
    let cluster = cluster.unwrap_or_default();
    match format {
        Format::Table => Ok(text(&cluster)),
        Format::Json => output::document(&output::message(doing, "ashlar.v1.Cluster", &cluster)?),
    }
}

fn text(cluster: &Cluster) -> String {
    let leads = match cluster.leader_id {
        0 => "nobody leads: nothing can be changed until most voters are reached; running I/O goes on"
            .to_owned(),
        leader => {
            let failures = match cluster.tolerated_failures {
                0 => "no failure".to_owned(),
                1 => "1 failure".to_owned(),
                many => format!("{many} failures"),
            };
            format!("member {leader} leads; the control plane tolerates {failures} now")
        }
    };
    let mut members = table(&[
        Column::Number("member"),
        Column::Text("node"),
        Column::Id("address"),
        Column::Text("role"),
        Column::Text("state"),
    ]);
    for member in &cluster.members {
        let role = match member.role() {
            MemberRole::Unspecified => "?",
            MemberRole::Voter if member.id == cluster.leader_id => "leader",
            MemberRole::Voter => "voter",
            MemberRole::Learner => "learner",
        };
        members.add_row([
            member.id.to_string(),
            member.node.clone(),
            member.address.clone(),
            role.to_owned(),
            state(cluster, member),
        ]);
    }
    let waits = match cluster.awaited_nodes.as_slice() {
        [] => String::new(),
        nodes => format!(
            "it has lost data, and decides nothing about {} volumes before these nodes say what they know: {}\n",
            cluster.undecided_volumes,
            nodes.join(", ")
        ),
    };
    let upgrade = match is_upgraded(cluster) {
        true => "",
        false => {
            "it is being upgraded: when all nodes have their new version, `ashlar cluster finalize-upgrade` allows what \
             that brings\n"
        }
    };
    format!("cluster {}\n{leads}\n{waits}{upgrade}\n{}", cluster.uid, lines(&members))
}

/// It uses all that the version brings which the member runs that answered.
fn is_upgraded(cluster: &Cluster) -> bool {
    cluster.level >= cluster.newest_level
}

/// Returns whether this is the member that the CLI contacted.
fn is_here(cluster: &Cluster, member: &Member) -> bool {
    member.id == cluster.asked
}

fn state(cluster: &Cluster, member: &Member) -> String {
    let how = match member.missing_entries {
        _ if member.silent => "silent".to_owned(),
        _ if member.differs => "differs from the leader".to_owned(),
        None if cluster.leader_id == 0 => "answers".to_owned(),
        None if member.id == cluster.leader_id && member.id == cluster.answered_by => "up to date".to_owned(),
        // Only the leader knows, and did not say.
        None => "?".to_owned(),
        Some(0) => "up to date".to_owned(),
        Some(missing) => format!("{missing} entries behind"),
    };
    let is_sound = !member.silent && !member.differs && member.missing_entries.unwrap_or(0) == 0;
    match is_here(cluster, member) {
        true if is_sound => "here".to_owned(),
        true => format!("here, {how}"),
        false => how,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::tests::{fits_and_names, long_name};

    #[test]
    fn long_names_fit_a_terminal() {
        let node = long_name("a");
        let address = format!("{}.example:4421", "n".repeat(50));
        let member = Member { id: 1, address: address.clone(), node: node.clone(), ..Member::default() };
        let cluster = Cluster {
            uid: "u".to_owned(),
            members: vec![member],
            awaited_nodes: vec![node.clone(); 3],
            ..Cluster::default()
        };
        fits_and_names(&text(&cluster), &[&node, &address]);
    }

    #[test]
    fn the_status_says_who_leads_and_who_is_missing() {
        let member = |id, role: MemberRole, missing_entries, silent| Member {
            id,
            address: format!("10.0.0.{id}:4421"),
            role: role.into(),
            missing_entries,
            silent,
            node: format!("n{id}"),
            ..Member::default()
        };
        let cluster = Cluster {
            uid: "u".to_owned(),
            leader_id: 2,
            answered_by: 2,
            tolerated_failures: 1,
            members: vec![
                member(1, MemberRole::Voter, Some(3), true),
                member(2, MemberRole::Voter, None, false),
                member(3, MemberRole::Learner, Some(7), false),
            ],
            ..Cluster::default()
        };
        let shown = text(&cluster);
        for expected in
            ["member 2 leads", "tolerates 1 failure now\n", "silent", "leader", "learner", "7 entries behind"]
        {
            assert!(shown.contains(expected), "{expected} in {shown}");
        }
        let row = |node: &str, cluster: &Cluster| {
            let shown = text(cluster);
            shown.lines().find(|line| line.contains(node)).expect("it has one").to_owned()
        };
        // Another member was asked, and had the leader answer.
        let asked = Cluster { asked: 3, ..cluster.clone() };
        assert!(row("n2", &asked).ends_with("up to date") && row("n3", &asked).contains("here, 7 entries"));
        assert!(text(&Cluster::default()).contains("nobody leads"));
        assert!(!shown.contains("finalize-upgrade"), "{shown}");
        let between = text(&Cluster { level: 1, newest_level: 2, ..cluster });
        assert!(between.contains("finalize-upgrade"), "{between}");
    }
}
