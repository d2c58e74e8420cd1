//! The condition of a node whose periodic scrubs do not keep up (CONTROL C43).
//!
//! A node scrubs one volume at a time. After a failover or a long downtime, all its volumes can be due at once, and a
//! node that keeps up needs up to an interval to get through them. Only a longer delay is reported.

use crate::health::{Condition, Kind, Object};
use crate::ids::NodeId;
use crate::report::{NodeReport, SCRUB_DELAY_H_MIN};
use crate::volumes::Volume;
use crate::{ClusterView, State, trash};

pub(crate) fn check_scrubs(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    for &node in view.state.nodes.keys() {
        found.extend(view.report(node).and_then(|report| condition(view.state, node, report)));
    }
}

/// Returns how many hours a pass takes at `bytes_per_s` if all blocks of the volume are written.
fn pass_h(volume: &Volume, bytes_per_s: u64) -> u64 {
    let replicas = volume.segments.iter().map(|segment| segment.replicas.len()).max().unwrap_or(0);
    volume.bytes.saturating_mul(replicas as u64) / bytes_per_s.max(1) / 3600
}

fn condition(state: &State, node: NodeId, report: &NodeReport) -> Option<Condition> {
    let schedule = report.summary.scrub_schedule?;
    let tolerated_h = schedule.interval_h.max(SCRUB_DELAY_H_MIN.into());
    let mut overdue = Vec::new();
    for (&id, observed) in &report.volumes {
        if let Some(delay_h) = observed.scrub_delay_h
            && let Some(volume) = state.volumes.get(&id)
            && volume.has_primary_on(node)
            && trash::trashed_volume(state, id).is_none()
            && u64::from(delay_h) > tolerated_h.saturating_add(pass_h(volume, schedule.bytes_per_s))
        {
            overdue.push((delay_h, id));
        }
    }
    let &(delay_h, id) = overdue.iter().max()?;
    let name = state.volume_name(id);
    let mut cause =
        format!("the scrub of volume {name} has been due for {} d without finishing", delay_h / 24);
    if overdue.len() > 1 {
        cause += &format!(", and those of {} more are overdue", overdue.len() - 1);
    }
    let remedy = format!(
        "raise `scrub.rate` or `scrub.interval_h` on this node, or reduce the load of the devices; `ashlar volume \
         scrub {name}` scrubs that volume first"
    );
    Some(Kind::ScrubOverdue.on(Object::Node(node), cause, remedy))
}
