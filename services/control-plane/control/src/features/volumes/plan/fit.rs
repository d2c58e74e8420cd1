//! Finds out how much of a request would fit, after it was refused for lack of capacity.
//!
//! Smaller variants of the request are planned and applied to a copy of the state. The answer therefore respects every
//! rule that the request itself is subject to, such as failure domains, pool classes, the pools of a clone's source and
//! the quota of its project.

use std::fmt;

use crate::apply::execute;
use crate::ids::IdGenerator;
use crate::nodes::{Device, Pool};
use crate::operator::{Request, plan};
use crate::size::Size;
use crate::state::{EXTENT_BYTES, State};
use crate::volumes::{Source, VolumePatch};
use crate::{ClusterView, Command, projects, snapshots};

/// Seeds the IDs of trial plans, which are never committed. Tests use small seeds, whose IDs may be taken.
const TRIAL_SEED: u64 = u64::MAX;

/// More than any volume needs, and little enough for sums not to overflow.
const AMPLE_BYTES: u64 = 1 << 54;

/// The variants of a refused request that would succeed. It is displayed as the start of an error message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fit {
    /// Whether larger pools would let the request succeed. Otherwise its class, zones or pin are the cause.
    lacks_capacity: bool,
    /// `None` if the request has no size.
    size: Option<SizeFit>,
    /// The largest lower replica count with which the requested size fits.
    replica_count: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SizeFit {
    /// The largest size in bytes, with the requested replica count.
    AtMost(u64),
    /// Not even the smallest volume fits.
    NoVolume,
    /// Not even a clone with the size of its snapshot, in bytes, fits.
    NoClone(u64),
    /// The volume has to keep its size, in bytes.
    NoGrowth(u64),
}

impl fmt::Display for Fit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.lacks_capacity { "not enough capacity; " } else { "too few eligible pools; " })?;
        match self.size {
            Some(SizeFit::AtMost(bytes)) => write!(f, "a size of at most {} would fit", Size(bytes))?,
            Some(SizeFit::NoVolume) => f.write_str("no volume with these settings would fit")?,
            Some(SizeFit::NoClone(bytes)) => {
                write!(f, "not even the snapshot's size of {} would fit", Size(bytes))?
            }
            Some(SizeFit::NoGrowth(bytes)) => {
                write!(f, "no more than the current size of {} would fit", Size(bytes))?
            }
            None => {}
        }
        let Some(count) = self.replica_count else { return Ok(()) };
        let replicas = if count == 1 { "replica" } else { "replicas" };
        match self.size {
            Some(SizeFit::AtMost(_)) => write!(f, ", or the requested size with {count} {replicas}"),
            Some(_) => write!(f, ", but the requested size would with {count} {replicas}"),
            None => write!(f, "at most {count} {replicas} would fit"),
        }
    }
}

/// Returns what would fit instead of `request`, or `None` if nothing can be said about its size or replica count.
pub fn what_fits(view: ClusterView<'_>, request: &Request) -> Option<Fit> {
    let size = largest_size(view, request);
    let mut lower_counts = (1..replica_count(view.state, request).unwrap_or(0)).rev();
    let replica_count = lower_counts.find(|count| succeeds(view, &with_replica_count(request, *count)));
    (size.is_some() || replica_count.is_some()).then(|| Fit {
        lacks_capacity: lacks_capacity(view, request),
        size,
        replica_count,
    })
}

/// Returns a request's command and the state after it, without regard to quotas.
fn try_request(view: ClusterView<'_>, request: &Request) -> Option<(Command, State)> {
    let command = plan(view, request, &mut IdGenerator::new(TRIAL_SEED)).ok()?;
    let mut after = view.state.clone();
    execute(&mut after, &command).ok()?;
    Some((command, after))
}

fn succeeds(view: ClusterView<'_>, request: &Request) -> bool {
    try_request(view, request)
        .is_some_and(|(command, mut after)| projects::check_limits(view.state, &mut after, &command).is_ok())
}

fn lacks_capacity(view: ClusterView<'_>, request: &Request) -> bool {
    let mut roomy = view.state.clone();
    for (id, pool) in view.state.pools.iter().filter(|(_, pool)| pool.capacity_bytes > 0) {
        roomy.pools.insert(*id, Pool { capacity_bytes: AMPLE_BYTES, ..pool.clone() });
    }
    for (id, device) in &view.state.devices {
        roomy.devices.insert(*id, Device { capacity_bytes: AMPLE_BYTES, ..device.clone() });
    }
    try_request(ClusterView { state: &roomy, ..view }, request).is_some()
}

/// Searches in whole extents, by bisection. That takes at most 24 plans for the largest volume.
fn largest_size(view: ClusterView<'_>, request: &Request) -> Option<SizeFit> {
    let requested_bytes;
    let min_bytes;
    let otherwise;
    match request {
        Request::CreateVolume { new, .. } => {
            if let Source::Snapshot { snapshot, .. } = new.source {
                let (_, _, snapshot) = snapshots::find_ready(view.state, snapshot).ok()?;
                min_bytes = snapshot.bytes;
                otherwise = SizeFit::NoClone(snapshot.bytes);
            } else {
                min_bytes = EXTENT_BYTES;
                otherwise = SizeFit::NoVolume;
            }
            requested_bytes = new.bytes.unwrap_or(min_bytes);
        }
        Request::UpdateVolume { volume, patch } => {
            let current_bytes = view.state.volumes.get(volume)?.bytes;
            requested_bytes = patch.bytes?;
            min_bytes = current_bytes + 1;
            otherwise = SizeFit::NoGrowth(current_bytes);
            let others = VolumePatch { bytes: None, ..patch.clone() };
            if !succeeds(view, &Request::UpdateVolume { volume: *volume, patch: others }) {
                // Another of its changes is the cause.
                return None;
            }
        }
        _ => return None,
    }
    let mut best = otherwise;
    let mut extents = min_bytes.div_ceil(EXTENT_BYTES)..requested_bytes.div_ceil(EXTENT_BYTES);
    while !extents.is_empty() {
        let middle = extents.start.midpoint(extents.end);
        if succeeds(view, &with_size(request, middle * EXTENT_BYTES)) {
            best = SizeFit::AtMost(middle * EXTENT_BYTES);
            extents.start = middle + 1;
        } else {
            extents.end = middle;
        }
    }
    Some(best)
}

/// Returns the replica count that a request asks for, explicitly or by default.
fn replica_count(state: &State, request: &Request) -> Option<u32> {
    match request {
        Request::CreateVolume { new, .. } => Some(new.resolve_spec(state).replica_count),
        Request::UpdateVolume { patch, .. } => patch.spec.replica_count,
        _ => None,
    }
}

fn with_size(request: &Request, bytes: u64) -> Request {
    let mut request = request.clone();
    match &mut request {
        Request::CreateVolume { new, .. } => new.bytes = Some(bytes),
        Request::UpdateVolume { patch, .. } => patch.bytes = Some(bytes),
        _ => {}
    }
    request
}

fn with_replica_count(request: &Request, count: u32) -> Request {
    let mut request = request.clone();
    match &mut request {
        Request::CreateVolume { new, .. } => new.spec.replica_count = Some(count),
        Request::UpdateVolume { patch, .. } => patch.spec.replica_count = Some(count),
        _ => {}
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{SEGMENT_BYTES, cluster, id, new_volume, nodes, view};
    use crate::ids::{PoolId, VolumeId};
    use crate::projects::{DEFAULT_PROJECT, Project};
    use crate::volumes::{NewVolume, SpecPatch};

    /// Explains a refusal in a cluster whose three pools have `free_mib`. Volume 1 has 64 MiB in the first two.
    fn explain(free_mib: [u64; 3], request: &Request) -> String {
        let mut state = cluster(1);
        for (number, mib) in (1..).zip(free_mib) {
            let pool = state.pools.get_mut(&PoolId(id(number))).expect("pool exists");
            pool.capacity_bytes = pool.provisioned_bytes + (mib << 20);
        }
        let live_nodes = nodes([1, 2, 3]);
        let view = view(&state, &live_nodes);
        assert!(!succeeds(view, request));
        let text = what_fits(view, request).map(|fit| fit.to_string()).unwrap_or_default();
        text.trim_start_matches("not enough capacity; ").to_owned()
    }

    #[test]
    fn capacity_is_not_blamed_for_a_class_that_no_pool_has() {
        let spec = SpecPatch { class: Some(Some("tape".to_owned())), ..SpecPatch::default() };
        let new = NewVolume { spec, ..new_volume(2, SEGMENT_BYTES) };
        let create = Request::CreateVolume { volume: VolumeId(id(2)), new };
        assert_eq!(
            explain([100; 3], &create),
            "too few eligible pools; no volume with these settings would fit"
        );
    }

    #[test]
    fn size_that_would_fit_respects_the_quota() {
        let mut state = cluster(0);
        state.projects.insert(DEFAULT_PROJECT.to_owned(), Project { quota_bytes: Some(40 << 20) });
        let create =
            Request::CreateVolume { volume: VolumeId(id(1)), new: new_volume(1, 999 * SEGMENT_BYTES) };
        let fit = what_fits(view(&state, &nodes([1, 2, 3])), &create).expect("a size fits");
        assert_eq!(fit.to_string(), "not enough capacity; a size of at most 20 MiB would fit");
    }

    fn update(patch: VolumePatch) -> Request {
        Request::UpdateVolume { volume: VolumeId(id(1)), patch }
    }

    #[test]
    fn new_volume_could_be_smaller_or_have_fewer_replicas() {
        let new = NewVolume {
            spec: SpecPatch { replica_count: Some(3), ..SpecPatch::default() },
            ..new_volume(2, 2 * SEGMENT_BYTES)
        };
        let create = Request::CreateVolume { volume: VolumeId(id(2)), new };
        assert_eq!(explain([40, 40, 40], &create), "a size of at most 40 MiB would fit");
        assert_eq!(
            explain([200, 200, 100], &create),
            "a size of at most 100 MiB would fit, or the requested size with 2 replicas"
        );
        assert_eq!(
            explain([200, 0, 0], &create),
            "too few eligible pools; no volume with these settings would fit, but the requested size would with 1 \
             replica"
        );
    }

    #[test]
    fn resize_reports_the_total_size() {
        let resize = update(VolumePatch { bytes: Some(10 * SEGMENT_BYTES), ..VolumePatch::default() });
        assert_eq!(explain([100, 100, 0], &resize), "a size of at most 164 MiB would fit");
        assert_eq!(explain([100, 0, 0], &resize), "no more than the current size of 64 MiB would fit");
    }

    #[test]
    fn replica_count_is_blamed_if_no_size_helps() {
        let more = VolumePatch::from(SpecPatch { replica_count: Some(3), ..SpecPatch::default() });
        let more_and_larger = VolumePatch { bytes: Some(2 * SEGMENT_BYTES), ..more.clone() };
        for request in [update(more), update(more_and_larger)] {
            assert_eq!(explain([100, 100, 60], &request), "at most 2 replicas would fit");
        }
    }
}
