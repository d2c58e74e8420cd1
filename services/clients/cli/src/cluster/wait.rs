//! `ashlar cluster wait`: blocks until a node is ready or control plane recovery is complete.

use ashlar_client::exit::Outcome;
use ashlar_client::output;
use ashlar_proto::readiness::{Readiness, node_readiness};
use ashlar_proto::v1::Cluster;
use clap::{Args, ValueEnum};

use crate::wait::WaitArgs;

/// Options of `ashlar cluster wait`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClusterWaitArgs {
    /// Condition to wait for
    #[arg(long = "for", value_enum, default_value = "ready")]
    condition: Condition,
    #[command(flatten)]
    wait: WaitArgs,
}

/// A cluster state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Condition {
    /// The cluster has a leader, and this node and its pools are registered.
    Ready,
    /// The cluster is ready, and no node or volume is pending after a control plane recovery or restore.
    Recovered,
}

fn recovery_readiness(cluster: Cluster) -> Readiness<Cluster> {
    if !cluster.pending_nodes.is_empty() {
        Readiness::Pending(format!("these nodes have not reported: {}", cluster.pending_nodes.join(", ")))
    } else if cluster.pending_volumes > 0 {
        let mut text = format!("{} volumes are pending; see `ashlar cluster check`", cluster.pending_volumes);
        for problem in &cluster.pending_volume_problems {
            text += &format!("\n  {problem}");
        }
        Readiness::Pending(text)
    } else {
        Readiness::Ready(cluster)
    }
}

/// Runs `ashlar cluster wait`.
pub(super) fn run(args: &ClusterWaitArgs) -> Outcome {
    let action = "waiting for the cluster";
    let cluster = args.wait.start().poll(action, async |channel| {
        Ok(match (node_readiness(channel).await?, args.condition) {
            (Readiness::Ready(cluster), Condition::Recovered) => recovery_readiness(cluster),
            (readiness, _) => readiness,
        })
    })?;
    let summary = match args.condition {
        Condition::Ready => "cluster is ready",
        Condition::Recovered => "cluster recovery is complete",
    };
    output::print_updated(&cluster, summary)
}
