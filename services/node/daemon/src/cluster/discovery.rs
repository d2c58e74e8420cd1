//! Populates the discovery log with the portals of all other nodes that export a volume (NVME N13).
//!
//! Every node has a local copy of the cluster state (decision 11), so discovery works without a Raft leader.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::failover;
use ashlar_control::hosts::{self, Mechanism};
use ashlar_control::ids::{MemberId, VolumeId};
use ashlar_control::nodes::Node;
use ashlar_control::recovery::Revision;
use ashlar_control::state::State;
use ashlar_control::volumes::{Volume, subsystem};
use ashlar_control_server::ControlPlane;
use ashlar_data_path::volume_opener::VolumeOpener;
use ashlar_nvme::ids::Nqn;
use ashlar_target::Target;
use ashlar_target::inventory::{Permission, RemoteSubsystem};
use imbl::OrdMap;

use super::security::{DiscoveryKeys, host_access, requirement};

/// Minimum time between two updates of the discovery log.
const BATCH_DELAY: Duration = Duration::from_millis(250);

/// Number of PORTIDs reserved per node, covering both advertised and unadvertised portals.
pub(super) const PORT_IDS: u16 = 128;

/// Number of PORTID ranges. A member uses the range given by its ID modulo this.
const PORT_ID_RANGES: u64 = 512;

/// Returns the PORTID offset of a member's node, which makes PORTIDs stable and unique in the cluster.
fn port_id_base(member: MemberId) -> u16 {
    (member.0 % PORT_ID_RANGES) as u16 * PORT_IDS
}

/// Keeps the discovery log up to date until the task is aborted.
pub(super) async fn run(plane: Arc<ControlPlane>, target: Target<VolumeOpener>, keys: Rc<DiscoveryKeys>) {
    let mut published: Option<DiscoveryView> = None;
    loop {
        // Keeps the last entries if the member has stopped.
        let last_revision = published.as_ref().map(|published| published.revision);
        let (revision, state) = plane.next_state(last_revision, BATCH_DELAY).await;
        let Some(local) = plane.identity() else { continue };
        keys.update(revision, &state).await;
        let current = DiscoveryView::new(revision, state, local.id, published.as_ref());
        let has_changed = match &published {
            Some(published) => published.local != current.local || published.remote != current.remote,
            None => true,
        };
        if has_changed {
            let remote = current.remote.iter().map(|(nqn, export)| (nqn.clone(), export.clone())).collect();
            if let Err(error) = target.set_remote_subsystems(remote, port_id_base(local.id)).await {
                tracing::debug!(%error, "failed to update remote discovery entries");
                continue;
            }
        }
        published = Some(current);
    }
}

/// Remote discovery entries and the cluster state they were derived from.
struct DiscoveryView {
    revision: Revision,
    local: MemberId,
    state: State,
    /// Subsystems exported by other nodes.
    remote: OrdMap<Nqn, RemoteSubsystem>,
}

impl DiscoveryView {
    /// Derives the entries for `state`, recomputing only volumes that changed since `before` where possible.
    fn new(revision: Revision, state: State, local: MemberId, before: Option<&DiscoveryView>) -> Self {
        let owners =
            |state: &State| state.pools.iter().map(|(id, pool)| (*id, pool.node)).collect::<Vec<_>>();
        let is_reusable = |published: &&DiscoveryView| {
            published.local == local
                && published.state.nodes == state.nodes
                && owners(&published.state) == owners(&state)
        };
        let (changed, mut remote) = match before.filter(is_reusable) {
            Some(published) => (state.changed_volumes(&published.state), published.remote.clone()),
            None => (state.volumes.keys().chain(state.adoptions.keys()).copied().collect(), OrdMap::new()),
        };
        if let Some(before) = before {
            for (nqn, _) in changed.iter().filter_map(|id| visible_volume(&before.state, *id)) {
                remote.remove(&nqn);
            }
        }
        for id in changed {
            let Some((nqn, volume)) = visible_volume(&state, id) else { continue };
            let export = remote_export(&state, id, volume, local);
            if !export.portals.is_empty() {
                remote.insert(nqn, export);
            }
        }
        Self { revision, local, state, remote }
    }
}

/// Returns a volume and its NQN, unless it is hidden (CONTROL C35). It may be awaiting adoption.
fn visible_volume(state: &State, id: VolumeId) -> Option<(Nqn, &Volume)> {
    Some((Nqn::parse(&subsystem(id)).ok()?, state.visible_volume(id)?))
}

/// Returns a volume's allowed hosts and its portals on nodes other than `local`.
fn remote_export(state: &State, id: VolumeId, volume: &Volume, local: MemberId) -> RemoteSubsystem {
    let others =
        failover::advertised_nodes(state, id, volume).into_iter().filter_map(|id| state.nodes.get(&id));
    // Hosts try each entry only once, so a node that returns must cause a change event.
    let portals = others.filter(|node| node.member != local && !node.is_down).flat_map(portals).collect();
    let admission = hosts::admission(state, volume, None);
    // The discovery log does not show permissions.
    let hosts = host_access(&admission.hosts, |_| Permission::ReadOnly);
    RemoteSubsystem { hosts, portals, tls: requirement(&admission, Mechanism::Tls) }
}

/// Returns a node's portal addresses with the same PORTIDs that the node assigns itself.
fn portals(node: &Node) -> impl Iterator<Item = (SocketAddr, u16)> + '_ {
    let first = port_id_base(node.member) + 1;
    (first..).zip(&node.addresses).filter_map(|(port_id, address)| Some((address.parse().ok()?, port_id)))
}
