//! `ashlar cluster init`, `token`, `join` and `listen`: the commands that form a cluster.

use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_client::units::parse_span;
use ashlar_proto::credential::Channel;
use ashlar_proto::readiness::{Readiness, node_readiness};
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_proto::v1::local_cluster_service_client::LocalClusterServiceClient;
use ashlar_proto::v1::node_service_client::NodeServiceClient;
use ashlar_proto::v1::{
    CreateClusterRequest, CreateJoinTokenRequest, GetClusterRequest, JoinClusterRequest, ListNodesRequest,
    SetAddressesRequest, SetAddressesResponse,
};
use clap::Args;
use tonic::Status;

use crate::wait::WaitArgs;

/// Maximum of `--count`: the size of the largest cluster.
const TOKENS_MAX: i64 = 128;

/// What to do about a cluster on a loopback address.
const LOOPBACK_NOTE: &str = "ashlar: this cluster accepts no nodes from other machines; to open it, run \
    `ashlar cluster listen --address IP` on its node";

/// Options that select the addresses of a node.
#[derive(Debug, Clone, Args)]
struct AddressArgs {
    /// Address of this machine on which to serve other nodes and hosts. List up to four in order of preference
    #[arg(long, value_name = "IP", value_delimiter = ',', conflicts_with = "network")]
    address: Vec<String>,
    /// Use this machine's address in a network, such as 10.0.0.0/24. List up to four in order of preference
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    network: Vec<String>,
}

impl AddressArgs {
    fn requested(&self) -> Vec<String> {
        self.address.iter().chain(&self.network).cloned().collect()
    }
}

/// Options of `ashlar cluster init`.
#[derive(Debug, Clone, Args)]
pub(crate) struct InitArgs {
    #[command(flatten)]
    addresses: AddressArgs,
    /// Proceed even if the devices hold another cluster's replicas. They stay hidden and keep using space
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar cluster token`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TokenArgs {
    /// Print this many join commands, one for each new node. Without it, a pipe receives only the token
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=TOKENS_MAX))]
    count: Option<u8>,
    /// Token lifetime
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_span)]
    ttl: Duration,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar cluster join`.
#[derive(Debug, Clone, Args)]
pub(crate) struct JoinArgs {
    /// Join token from `ashlar cluster token`. A node without an address takes that of its route to the cluster
    token: String,
    #[command(flatten)]
    addresses: AddressArgs,
    /// Do not check that the nodes reach each other's portals. Use if a firewall admits only hosts there
    #[arg(long)]
    skip_portal_check: bool,
    /// Leave this node's current cluster. Use if that was lost, or recovered without this node
    #[arg(long)]
    leave_current: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar cluster listen`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListenArgs {
    #[command(flatten)]
    addresses: AddressArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

fn is_loopback(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

/// Runs `ashlar cluster init`.
pub(super) fn init(args: &InitArgs, format: Format) -> Outcome {
    let request = CreateClusterRequest { force: args.force, addresses: args.addresses.requested() };
    let waiter = args.wait.start();
    waiter.call("creating the cluster", async |channel| {
        LocalClusterServiceClient::new(channel).create_cluster(request).await
    })?;
    let cluster = waiter.poll("waiting for the new cluster to become ready", node_readiness)?;
    output::print(&format.render(&cluster, super::render)?)?;
    if format == Format::Table && cluster.members.iter().all(|member| is_loopback(&member.address)) {
        output::note(LOOPBACK_NOTE);
    }
    Ok(())
}

/// Runs `ashlar cluster token`.
pub(super) fn token(args: &TokenArgs, format: Format) -> Outcome {
    let seconds = i64::try_from(args.ttl.as_secs()).unwrap_or(i64::MAX);
    let mut responses = Vec::new();
    for _ in 0..args.count.unwrap_or(1) {
        let request = CreateJoinTokenRequest { ttl: Some(prost_types::Duration { seconds, nanos: 0 }) };
        let response = args.node.call("creating a join token", async |channel| {
            ClusterServiceClient::new(channel).create_join_token(request).await
        })?;
        responses.push(response.into_inner());
    }
    let first = responses.first().expect("the count is at least 1");
    // Scripts run `ashlar cluster join "$(ashlar cluster token)"`.
    if args.count.is_none() && (format != Format::Table || !std::io::stdout().is_terminal()) {
        return output::print_updated(first, &first.token);
    }
    if format != Format::Table {
        let tokens: Vec<_> = responses.iter().map(output::message).collect::<Outcome<_>>()?;
        return output::print_document(&serde_json::json!({ "tokens": tokens }));
    }
    for response in &responses {
        output::print(&format!("ashlar cluster join {}\n", shell_word(&response.token)))?;
    }
    if first.token.split_once('/').is_some_and(|(address, _)| is_loopback(address)) {
        output::note(&format!("{LOOPBACK_NOTE}, and create new tokens"));
    }
    Ok(())
}

/// Quotes a token that has an IPv6 address, whose brackets a shell would take for a pattern.
fn shell_word(token: &str) -> String {
    if token.contains('[') { format!("'{token}'") } else { token.to_owned() }
}

/// Runs `ashlar cluster join`.
pub(super) fn join(args: &JoinArgs) -> Outcome {
    let request = JoinClusterRequest {
        token: args.token.clone(),
        leave_current: args.leave_current,
        addresses: args.addresses.requested(),
        skip_portal_check: args.skip_portal_check,
    };
    let waiter = args.wait.start();
    let response = waiter.call("joining the cluster", async |channel| {
        LocalClusterServiceClient::new(channel).join_cluster(request).await
    })?;
    let id = response.get_ref().member_id;
    let cluster = waiter.poll("waiting for this node to become ready", node_readiness)?;
    let member = cluster.members.iter().find(|member| member.id == id);
    let address =
        member.map(|member| format!("; this node's address is {}", member.address)).unwrap_or_default();
    output::print_success(&format!("joined the cluster{address}"))
}

/// Runs `ashlar cluster listen`.
pub(super) fn listen(args: &ListenArgs) -> Outcome {
    let action = "setting this node's addresses";
    let addresses = args.addresses.requested();
    if addresses.is_empty() {
        return Err(
            Failure::usage(action, "no address given").hint("pass `--address IP` or `--network CIDR`")
        );
    }
    let waiter = args.wait.start();
    let response = waiter.call(action, async |channel| {
        LocalClusterServiceClient::new(channel).set_addresses(SetAddressesRequest { addresses }).await
    })?;
    let response = response.into_inner();
    waiter.poll("waiting for the cluster to use the new addresses", async |channel| {
        registration_readiness(channel, &response).await
    })?;
    let summary = format!(
        "nodes connect to {}; hosts connect to {}",
        response.cluster_addresses.join(", "),
        response.portals.join(", ")
    );
    output::print_updated(&response, &summary)
}

/// Checks that the contacted node has registered `expected` and is ready, unless it is in no cluster.
async fn registration_readiness(
    channel: Channel,
    expected: &SetAddressesResponse,
) -> Result<Readiness<()>, Status> {
    if let Err(status) = ClusterServiceClient::new(channel.clone()).get_cluster(GetClusterRequest {}).await
        && Reason::from_status(&status) == Some(Reason::NotInCluster)
    {
        return Ok(Readiness::Ready(()));
    }
    let cluster = match node_readiness(channel.clone()).await? {
        Readiness::Ready(cluster) => cluster,
        Readiness::Pending(reason) => return Ok(Readiness::Pending(reason)),
    };
    let nodes =
        NodeServiceClient::new(channel).list_nodes(ListNodesRequest::default()).await?.into_inner().nodes;
    let id = cluster.contacted_id;
    let has_portals = nodes.iter().any(|node| node.member_id == id && node.addresses == expected.portals);
    let has_addresses = cluster.members.iter().any(|member| {
        let addresses = std::iter::once(&member.address).chain(&member.fallback_addresses);
        member.id == id && addresses.eq(&expected.cluster_addresses)
    });
    if has_portals && has_addresses {
        return Ok(Readiness::Ready(()));
    }
    Ok(Readiness::Pending("the node has not registered them yet".to_owned()))
}
