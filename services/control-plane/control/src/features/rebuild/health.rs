//! Conditions for redundancy that is restored late, slowly or not at all.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::outlook::MASS_FAILURE_FILL_PERCENT_MAX;
use super::{RebuildOutlook, RebuildStart};
use crate::health::{Condition, Kind, Object};
use crate::ids::PoolId;
use crate::placement::{self, Eligibility, Purpose, ReplicaRequest, Requirements};
use crate::rebalance::BackgroundPriority;
use crate::report::ResyncReport;
use crate::size::Size;
use crate::volumes::{Replica, Volume};
use crate::{ClusterView, gray_failure};

const HOUR_S: u64 = 3600;

/// The longest acceptable time to restore redundancy.
const ETA_MAX_S: u64 = 12 * HOUR_S;

/// Rates are not judged until a resync has been running for this long.
const AGE_MIN_S: u64 = 30;

/// Maximum number of nodes that one condition names.
const NAMED_NODES_MAX: usize = 5;

pub(crate) fn check_health(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    check_duration(view, found);
    check_spare_capacity(view, found);
    check_withheld(view, found);
}

fn check_duration(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let reports = view.state.nodes.keys().filter_map(|node| view.report(*node));
    let ResyncReport { remaining_bytes, bytes_per_s, age_s } =
        reports.map(|report| report.summary.resyncs).sum();
    if age_s < AGE_MIN_S {
        return;
    }
    let remaining_bytes = remaining_bytes.saturating_add(waiting_bytes(view));
    if remaining_bytes <= bytes_per_s.saturating_mul(ETA_MAX_S) {
        return;
    }
    let pace = match remaining_bytes.checked_div(bytes_per_s) {
        Some(eta_s) => format!("which takes {} hours at {}/s", eta_s / HOUR_S, Size(bytes_per_s)),
        None => "and nothing has been copied yet".to_owned(),
    };
    let first_step = match view.state.background_priority {
        BackgroundPriority::Recovery => "limit the I/O of busy volumes",
        _ => "run `ashlar operation priority recovery`",
    };
    found.push(Kind::RebuildSlow.on(
        Object::Cluster,
        format!("restoring redundancy needs about {} more, {pace}", Size(remaining_bytes)),
        format!(
            "{first_step}, raise any `--resync-limit`, and check the network and `ashlar operation list`"
        ),
    ));
}

fn check_spare_capacity(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let mut shortfalls =
        Vec::from_iter(view.rebuild_outlook().into_iter().flat_map(|outlook| &outlook.shortfalls));
    if shortfalls.is_empty() {
        return;
    }
    shortfalls.sort_by_key(|(_, bytes)| Reverse(**bytes));
    let named = shortfalls.iter().take(NAMED_NODES_MAX);
    let mut parts = Vec::from_iter(
        named.map(|(node, bytes)| format!("{} of node {}", Size(**bytes), view.state.node_name(**node))),
    );
    if shortfalls.len() > parts.len() {
        parts.push(format!("and those of {} more", shortfalls.len() - parts.len()));
    }
    found.push(Kind::SpareCapacityLow.on(
        Object::Cluster,
        format!(
            "if a node were lost, there would be no space to rebuild this much of its replicas: {}",
            parts.join(", ")
        ),
        "add devices or nodes, or delete volumes or snapshots; `ashlar pool list` shows the available space",
    ));
}

fn check_withheld(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let bytes = view.rebuild_outlook().map_or(0, |outlook| outlook.withheld_bytes);
    if bytes == 0 {
        return;
    }
    let mut down = view.down_nodes();
    down.extend(view.state.nodes.keys().filter(|node| gray_failure::is_flapping(view.state, **node)));
    let cause = format!(
        "{} nodes are down or flapping, and rebuilding another {} of their replicas would fill pools beyond \
         {MASS_FAILURE_FILL_PERCENT_MAX}%",
        down.len(),
        Size(bytes)
    );
    let remedy = "restore the nodes or add capacity; to use the remaining space, run `ashlar node rebuild NAME`, or \
        `ashlar node drain NAME` if it is flapping";
    found.push(
        Kind::RebuildWithheld
            .on(Object::Cluster, cause, remedy)
            .caused_by(down.into_iter().map(Object::Node)),
    );
}

/// The rebuilds that wait for the rebuild delay.
pub(crate) struct PendingRebuilds<'a> {
    view: ClusterView<'a>,
    outlook: &'a RebuildOutlook,
    eligibility: Eligibility<'a>,
}

impl<'a> PendingRebuilds<'a> {
    /// Returns `None` if the leader has reported none.
    pub(crate) fn new(view: ClusterView<'a>) -> Option<Self> {
        let outlook = view.rebuild_outlook().filter(|outlook| !outlook.pending.is_empty())?;
        Some(Self { view, outlook, eligibility: Eligibility::new(view, Purpose::Rebuild) })
    }

    /// Returns when the first of a volume's rebuilds starts, unless its replica has nowhere to go, as with three on
    /// three nodes. That is checked only for the first, because it takes a visit of every pool.
    pub(crate) fn next_start(&self, volume: &Volume) -> Option<RebuildStart> {
        let starts = &self.outlook.pending;
        let pending = (0_u64..).zip(&volume.segments).flat_map(|(index, segment)| {
            let absent = segment.replicas.values().filter(|replica| replica.in_sync.is_none());
            absent.filter_map(move |replica| Some((*starts.get(&replica.pool)?, index, replica.pool)))
        });
        let (start, index, pool) = pending.min()?;
        self.has_destination(volume, index, pool).then_some(start)
    }

    /// Returns whether another pool could take the replica that segment `index` has in the pool `lost`.
    fn has_destination(&self, volume: &Volume, index: u64, lost: PoolId) -> bool {
        let Some(segment) = volume.segments.get(index as usize) else { return false };
        let requirements = Requirements::for_rebuild(volume, self.view.state.pools.get(&lost));
        let request = ReplicaRequest::new(requirements, volume.segment_space(index));
        let others = segment.replicas.values().filter(|other| other.pool != lost);
        let others = Vec::from_iter(others.filter_map(|other| self.eligibility.location(other.pool)));
        self.eligibility.locations().iter().filter(|to| to.id != lost && !to.is_closed()).any(|to| {
            let free_bytes = placement::available_bytes(self.view, to.id);
            !self.eligibility.verdict(&request, to, free_bytes, others.iter().copied()).is_refused()
        })
    }
}

/// Estimates the rebuilds that have not started. A segment is assumed to be as full as the pool of its source.
fn waiting_bytes(view: ClusterView<'_>) -> u64 {
    let fill = |replica: &Replica| {
        let provisioned_bytes = view.state.pools.get(&replica.pool)?.provisioned_bytes.max(1);
        Some((view.pool_usage(replica.pool)?.used_bytes as f64 / provisioned_bytes as f64).min(1.0))
    };
    let mut fills = BTreeMap::new();
    let mut bytes = 0.0;
    for volume in view.state.volumes.values() {
        for (index, segment) in (0..).zip(&volume.segments) {
            let live = || segment.replicas.values().filter(|replica| view.is_pool_live(replica.pool));
            let missing = (volume.spec.replica_count as usize).saturating_sub(live().count());
            if missing == 0 {
                continue;
            }
            let Some(source) = live().find(|replica| replica.in_sync.is_some()) else { continue };
            let fill = *fills.entry(source.pool).or_insert_with(|| fill(source));
            bytes += missing as f64 * volume.segment_space(index) as f64 * fill.unwrap_or(1.0);
        }
    }
    bytes as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{cluster, id, nodes, report_usage, view};
    use crate::ids::NodeId;

    #[test]
    fn eta_includes_the_rebuilds_that_have_not_started() {
        let mut state = cluster(2);
        let mut reports = report_usage(&mut state, 1, 32 << 20);
        let mut causes = |live_nodes, remaining_bytes, age_s| {
            let mut report = reports.latest(NodeId(id(1))).expect("node has reported").0.clone();
            report.summary.resyncs = ResyncReport { remaining_bytes, bytes_per_s: 512, age_s };
            reports.insert(NodeId(id(1)), report);
            let mut found = Vec::new();
            check_health(ClusterView { reports: &reports, ..view(&state, live_nodes) }, &mut found);
            Vec::from_iter(found.into_iter().map(|condition| condition.cause))
        };
        let all = nodes([1, 2]);
        let one = nodes([1]);
        assert!(causes(&all, 4 << 20, 60).is_empty());
        assert!(causes(&all, 1 << 30, 5).is_empty());
        assert!(causes(&all, 1 << 30, 60)[0].contains("582 hours"));
        assert!(causes(&one, 4 << 20, 60)[0].contains("36 MiB"));
    }
}
