//! `ashlar pool`: capacity and contents of storage pools.

use ashlar_client::api::ApiArgs;
use ashlar_client::display::percent;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::named_volumes;
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::requests::fetch_nodes;
use ashlar_client::units::format_bytes;
use ashlar_proto::credential::Channel;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{GetCapacityRequest, GetCapacityResponse, Node, Pool, Volume, VolumeSpec};
use clap::{Args, Subcommand};
use serde_json::json;
use tonic::{Response, Status};

use crate::lookup::whole_id;
use crate::watch::{ListArgs, WatchArgs};

/// Unusable capacity is mentioned if it exceeds this fraction of the usable capacity.
const NOTED_CAPACITY_DIVISOR: u64 = 20;

/// Show storage pools and their capacity
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum PoolCommand {
    /// List pools
    List(ListArgs),
    /// Show a pool and the replicas in it
    Show(ShowArgs),
    /// Show the maximum size of a new volume
    QuerySize(QueryArgs),
}

/// Options of `ashlar pool query-size`.
#[derive(Debug, Clone, Args)]
pub(crate) struct QueryArgs {
    /// Number of replicas
    #[arg(long, value_name = "COUNT", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=3))]
    replicas: u32,
    /// Failure domain for replica placement: node, device or a topology key [default: node, or device in a one-node
    /// cluster]
    #[arg(long, value_name = "DOMAIN")]
    failure_domain: Option<String>,
    /// Only use pools of this class
    #[arg(long, value_name = "CLASS")]
    class: Option<String>,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar pool show`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShowArgs {
    /// Pool name (NODE/POOL) or ID
    #[arg(value_name = "POOL")]
    name: String,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar pool`.
pub(crate) fn run(command: &PoolCommand, format: Format) -> Outcome {
    match command {
        PoolCommand::List(args) => args.watch.show(|| list(&args.node, format)),
        PoolCommand::Show(args) => args.watch.show(|| show(args, format)),
        PoolCommand::QuerySize(args) => query_size(args, format),
    }
}

/// Fetches all nodes and volumes.
pub(crate) async fn nodes_and_volumes(channel: Channel) -> Result<(Vec<Node>, Vec<Volume>), Status> {
    let nodes = fetch_nodes(channel.clone()).await?.nodes;
    Ok((nodes, named_volumes(channel).await?))
}

/// Returns `NODE/POOL`, the form used in `Replica.pool`.
pub(crate) fn qualified_name(node: &Node, pool: &Pool) -> String {
    format!("{}/{}", node.display_name, pool.display_name)
}

fn list(node: &ApiArgs, format: Format) -> Outcome<String> {
    let action = "listing pools";
    let nodes = node.call(action, fetch_nodes)?.nodes;
    let mut pools =
        Vec::from_iter(nodes.iter().flat_map(|node| node.pools.iter().map(move |pool| (node, pool))));
    pools.sort_by_key(|(node, pool)| (&node.display_name, &pool.display_name));
    let capacity = mirror_capacity(node);
    if format == Format::Structured {
        let rendered = pools.into_iter().map(|(node, pool)| {
            let name = &node.display_name;
            let pool = output::message(pool)?;
            Ok(json!({ "node": name, "unreachable": node.unreachable, "pool": pool }))
        });
        let pools = rendered.collect::<Outcome<Vec<_>>>()?;
        let unusable = capacity.map(|all| all.unusable_bytes);
        return output::document(&json!({ "pools": pools, "unusable_bytes": unusable }));
    }
    let mut rows = table(&[
        Column::Id("pool"),
        Column::Text("class"),
        Column::Number("capacity"),
        Column::Number("provisioned"),
        Column::Number("available"),
        Column::Number("used"),
    ]);
    for (node, pool) in pools {
        rows.add_row([
            qualified_name(node, pool),
            pool.class.clone(),
            format_bytes(pool.capacity_bytes),
            format_bytes(pool.provisioned_bytes),
            // Capacity on an unreachable node cannot be used.
            if node.unreachable { "node unreachable".to_owned() } else { format_bytes(pool.available_bytes) },
            pool.used_bytes.map_or_else(|| "-".to_owned(), format_bytes),
        ]);
    }
    Ok(render_table(&rows) + &capacity.map(unusable_capacity_note).unwrap_or_default())
}

/// Returns the capacity for volumes with the default settings. A node outside a cluster or without a quorum cannot
/// tell.
fn mirror_capacity(node: &ApiArgs) -> Option<GetCapacityResponse> {
    let response = node.call("querying the capacity", async |channel| {
        let spec = VolumeSpec { replica_count: 2, ..VolumeSpec::default() };
        let request = GetCapacityRequest { spec: Some(spec) };
        VolumeServiceClient::new(channel).get_capacity(request).await
    });
    response.ok().map(Response::into_inner)
}

/// Returns a line about the capacity that mirrors cannot use, if it is worth mentioning.
fn unusable_capacity_note(capacity: GetCapacityResponse) -> String {
    let GetCapacityResponse { unusable_bytes, available_bytes, failure_domain, .. } = capacity;
    if unusable_bytes <= available_bytes / NOTED_CAPACITY_DIVISOR {
        return String::new();
    }
    let place = if failure_domain == "device" { "pool" } else { &failure_domain };
    format!(
        "{} in the largest {place} cannot hold mirrored volumes; add devices to another {place}\n",
        format_bytes(unusable_bytes)
    )
}

fn show(args: &ShowArgs, format: Format) -> Outcome<String> {
    let action = format!("getting pool {}", args.name);
    let (nodes, volumes) = args.node.call(&action, nodes_and_volumes)?;
    let mut pools = nodes.iter().flat_map(|node| node.pools.iter().map(move |pool| (node, pool)));
    let uid = whole_id(&action, &args.name, pools.clone().map(|(_, pool)| pool.uid.as_str()))?;
    let found = pools.find(|(node, pool)| pool.uid == uid || qualified_name(node, pool) == args.name);
    let (node, pool) = found.ok_or_else(|| {
        Failure::new(Exit::NotFound, &action, "pool not found")
            .hint("specify NODE/POOL, as in `ashlar pool list`")
    })?;
    let pool_name = qualified_name(node, pool);
    let in_pool = volumes.iter().filter_map(|volume| {
        let replica = volume.replicas.iter().find(|replica| replica.pool == pool_name)?;
        Some((volume, replica))
    });
    if format == Format::Structured {
        let replicas = in_pool.map(|(volume, replica)| {
            let replica = output::message(replica)?;
            Ok(json!({ "volume": volume.display_name, "replica": replica }))
        });
        let replicas = replicas.collect::<Outcome<Vec<_>>>()?;
        let pool = output::message(pool)?;
        return output::document(&json!({ "node": node.display_name, "pool": pool, "replicas": replicas }));
    }
    let mut replicas = table(&[Column::Text("volume"), Column::Number("in sync")]);
    for (volume, replica) in in_pool {
        let total = replica.segments_in_sync + replica.segments_resyncing + replica.segments_offline;
        replicas.add_row([volume.display_name.clone(), percent(replica.segments_in_sync, total)]);
    }
    let capacity = format_bytes(pool.capacity_bytes);
    let provisioned = format_bytes(pool.provisioned_bytes);
    Ok(format!(
        "pool {pool_name}, {}\nclass {}, {provisioned} of {capacity} provisioned\n\n{}",
        pool.uid,
        pool.class,
        render_table(&replicas)
    ))
}

fn query_size(args: &QueryArgs, format: Format) -> Outcome {
    let QueryArgs { replicas, failure_domain, class, node } = args;
    let spec = VolumeSpec {
        replica_count: *replicas,
        failure_domain: failure_domain.clone().unwrap_or_default(),
        class: class.clone().unwrap_or_default(),
        ..VolumeSpec::default()
    };
    let request = GetCapacityRequest { spec: Some(spec) };
    let GetCapacityResponse { max_volume_bytes: bytes, failure_domain, unusable_bytes, .. } =
        node.call("querying the maximum volume size", async |channel| {
            let response = VolumeServiceClient::new(channel).get_capacity(request).await?.into_inner();
            if response.max_volume_bytes == 0 {
                Err(Reason::NoSpace.status(response.reason))
            } else {
                Ok(response)
            }
        })?;
    match format {
        Format::Table => output::print(&format!("{}: --size {}m\n", format_bytes(bytes), bytes >> 20)),
        Format::Structured => output::print_document(&json!({
            "size_bytes": bytes,
            "unusable_bytes": unusable_bytes,
            "replica_count": replicas,
            "failure_domain": failure_domain,
            "class": class,
        })),
    }
}
