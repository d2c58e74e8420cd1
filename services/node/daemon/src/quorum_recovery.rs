//! `ashlard control recover`: rebuilds the control plane from one surviving member after a permanent loss of quorum
//! (CONTROL C13).

use ashlar_control::ids::MemberId;
use ashlar_control::raft::{Position, SalvagedState};
use ashlar_control::state::State;
use ashlar_control_server::ControlPlaneError;
use ashlar_control_server::recovery;
use clap::Args;

use crate::cluster::{assigned_addresses, open_disk};
use crate::config::{ConfigArgs, ConfigError};
use crate::state_directory::{CONTROL_DIRECTORY, DirectoryError, StateDirectory};

/// Recover from a permanent loss of quorum by making this node the only one in the control plane
///
/// The node must be stopped. Without --yes, this only prints its Raft log position.
#[derive(Debug, Clone, Args)]
pub struct RecoverArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Perform the recovery. All other nodes are removed and must rejoin
    #[arg(long)]
    yes: bool,
    /// Recover even if other nodes still have a leader. Their control plane must not be used again
    #[arg(long)]
    force_new_cluster: bool,
}

/// Error recovering the control plane.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoverError {
    /// The configuration is unreadable or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node is running, or its state directory is unusable.
    #[error("{0}")]
    State(#[from] DirectoryError),
    /// The member's data could not be recovered, or the split-brain check failed.
    #[error(transparent)]
    Member(#[from] ControlPlaneError),
}

/// Performs the recovery, or a dry run without `--yes`. Returns instructions for the operator.
///
/// # Errors
/// See [`RecoverError`]. Nothing is changed on error.
pub fn run(args: &RecoverArgs) -> Result<String, RecoverError> {
    let config = args.config.source().load()?;
    // The lock prevents the node from starting during recovery.
    let _lock = StateDirectory::lock(&config.state_directory)?;
    let directory = config.state_directory.join(CONTROL_DIRECTORY);
    if !args.yes {
        return Ok(warning(&recovery::inspect(&directory, open_disk)?));
    }
    if !args.force_new_cluster
        && let Ok(salvage) = recovery::inspect(&directory, open_disk)
    {
        tokio::runtime::Runtime::new()
            .map_err(ControlPlaneError::from)?
            .block_on(recovery::check_cluster_down(&directory, &salvage))?;
    }
    // The member registers its other addresses when it starts.
    let cluster = config.with_addresses(&assigned_addresses::load(&config.state_directory)?).cluster;
    let address = cluster.advertised(&cluster.listen).remove(0);
    let backup = recovery::recover(&directory, open_disk, &address)?;
    Ok(format!(
        "Control plane recovered. Start ashlard on this node, then run `ashlar cluster status` to list \
         pending nodes.\n- On each surviving node, run `ashlar cluster join TOKEN --leave-current`.\n- For \
         each permanently lost node, run `ashlar node mark-lost NAME`.\nThe previous data is \
         saved in {}.\n",
        backup.display()
    ))
}

/// Returns the dry-run output: the member's log position and the consequences of recovery.
fn warning(salvage: &SalvagedState) -> String {
    let SalvagedState { identity, last: Position { index, term }, state } = salvage;
    let others: Vec<String> =
        state.members.keys().filter(|id| **id != identity.id).map(|id| name(state, *id)).collect();
    format!(
        "Node {} of cluster {}: last log entry is index {index}, term {term}.\nRecover only if a \
         majority of voters is permanently lost, and only on one node: the survivor with the highest term, \
         then the highest index. Entries that exist only on other nodes are lost, and all other nodes \
         ({}) are removed.\nNothing was changed. Run again with --yes to proceed.\n",
        name(state, identity.id),
        identity.cluster,
        if others.is_empty() { "none".to_owned() } else { others.join(", ") },
    )
}

/// Returns the name of a member's node, or its number.
fn name(state: &State, id: MemberId) -> String {
    let node = state.node_of_member(id).map(|(_, node)| node);
    node.map_or_else(|| id.to_string(), |node| node.name.clone())
}
