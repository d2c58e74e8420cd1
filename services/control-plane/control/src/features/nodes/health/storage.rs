//! Conditions of devices and pools.

use crate::health::{Condition, Kind, Object};
use crate::ids::{DeviceId, PoolId};
use crate::nodes::{Device, Pool};
use crate::report::{DeviceReport, PoolUsage};
use crate::size::Size;
use crate::state::EXTENT_BYTES;
use crate::{ClusterView, State, snapshots, trash};

/// Free space below which a pool is nearly full. Leaves time to add a device.
pub(crate) const NEAR_FULL_FREE_PERCENT: u64 = 10;

/// Free space below which writes are about to fail.
pub(crate) const FULL_FREE_PERCENT: u64 = 3;

/// Describes how to extend a pool. Without `--pool`, the device may go to another.
fn add_device(state: &State, pool: PoolId) -> String {
    let Some(pool) = state.pools.get(&pool) else { return "add a device".to_owned() };
    let node = state.node_name(pool.node);
    format!("add a device with `ashlar device add --pool {} {node}:PATH`", pool.name)
}

pub(crate) fn read_only_remedy(device: DeviceId) -> String {
    format!(
        "if its backing storage is full or it was set read-only, correct that and it resumes by itself; otherwise run \
         `ashlar device replace {device} PATH`, which moves its data"
    )
}

pub(super) fn check(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    check_devices(view, found);
    check_pools(view, found);
}

fn is_detached(device: &Device, report: Option<&DeviceReport>) -> bool {
    device.is_missing
        || report.is_some_and(|report| {
            report.failure.is_some() && report.used_bytes == 0 && report.free_bytes == 0
        })
}

/// Returns whether a device is detached from a node that lacks the resources to open it. Its state is then unknown, and
/// the node's condition names it (CONTROL C16).
pub(crate) fn awaits_resources(view: ClusterView<'_>, id: DeviceId, device: &Device) -> bool {
    view.state.node_of(device.pool).and_then(|node| view.report(node)).is_some_and(|report| {
        report.summary.resource_shortage.is_some() && is_detached(device, report.summary.devices.get(&id))
    })
}

fn check_devices(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    for (id, device) in &view.state.devices {
        let node_report = view.state.node_of(device.pool).and_then(|node| view.report(node));
        let report = node_report.and_then(|node_report| node_report.summary.devices.get(id));
        let failure = report.and_then(|report| report.failure.as_deref());
        if (device.is_missing || failure.is_some()) && !awaits_resources(view, *id, device) {
            let mut remedy = format!(
                "reattach the device or, if it is permanently lost, run `ashlar device replace {id} PATH` with a new \
                 disk, or `ashlar device remove {id}` without one"
            );
            let mut in_pool = view
                .state
                .devices
                .iter()
                .filter(|(other_id, other)| *other_id != id && other.pool == device.pool);
            if let Some((old, _)) = in_pool.find(|(_, other)| other.draining.is_some() && !other.is_missing) {
                remedy += &format!(
                    "; to go back to the old device instead, run `ashlar device remove --cancel {old}`"
                );
            }
            let mut cause = failure.unwrap_or("missing").to_owned();
            if device.is_lost {
                cause += "; declared lost";
            }
            if let Some(start) = report.and_then(|report| report.rebuild_start) {
                cause += &format!("; for replicas that fit elsewhere, {start}");
            }
            found.push(Kind::DeviceMissing.on(Object::Device(*id), cause, remedy));
        }
        let Some(report) = report else { continue };
        if !report.warnings.is_empty() {
            let replace = format!("run `ashlar device replace {id} PATH`");
            let (kind, remedy) = match (report.is_failing, device.draining.is_some()) {
                (true, true) => {
                    (Kind::DeviceFailing, "it is being drained; replace the drive afterwards".to_owned())
                }
                (true, false) if report.is_read_only => (Kind::DeviceFailing, read_only_remedy(*id)),
                (true, false) => (Kind::DeviceFailing, replace),
                (false, _) => (
                    Kind::DeviceAtRisk,
                    format!(
                        "if it is hot, check its cooling; if it is too full, free space in its pool or add a \
                         device; if it is worn, {replace}"
                    ),
                ),
            };
            found.push(kind.on(Object::Device(*id), report.warnings.join("; "), remedy));
        }
        let shards = report.damaged_shards;
        if shards > 0 {
            found.push(Kind::DeviceMetadataLost.on(
                Object::Device(*id),
                format!(
                    "{shards} shards have uncertain blocks because metadata was unreadable or corrupt, or the device \
                     has returned with older contents"
                ),
                "blocks with another replica are repaired automatically; scrub the other volumes, follow the remedy of \
                 any VolumeDataLost condition, and then consider replacing the device",
            ));
        }
    }
}

/// A pool has at most one condition for its space, however many signs of a shortage there are.
pub(crate) fn check_pools(view: ClusterView<'_>, found: &mut Vec<Condition>) {
    let mut thick_shortages = snapshots::thick_shortages(view.state);
    for (&id, pool) in &view.state.pools {
        let signs = [
            unreserved_shortage(view, id),
            view.pool_usage(id).and_then(|usage| physical_shortage(pool, usage)),
            thick_shortages.remove(&id).map(|cause| (Kind::PoolNearFull, cause)),
        ];
        let worst = signs.into_iter().flatten().min_by_key(|(kind, _)| *kind != Kind::PoolFull);
        let Some((kind, mut cause)) = worst else { continue };
        let mut remedy = format!(
            "{}, delete snapshots, delete volumes with `--purge`, or run `fstrim` on their hosts",
            add_device(view.state, id)
        );
        let trash_bytes = trash::bytes_in_pool(view.state, id);
        if trash_bytes >= EXTENT_BYTES {
            cause += &format!("; the trash holds {}", Size(trash_bytes));
            remedy = format!("purge volumes that `ashlar trash list` shows, {remedy}");
        }
        found.push(kind.on(Object::Pool(id), cause, remedy));
    }
}

fn unreserved_shortage(view: ClusterView<'_>, id: PoolId) -> Option<(Kind, String)> {
    let shortage = snapshots::shortage(view, id)?;
    let mut cause = format!(
        "{} of {} of unreserved space is left",
        Size(shortage.free_bytes),
        Size(shortage.limit_bytes)
    );
    if shortage.largest.bytes > 0 {
        let name = view.state.volume_name(shortage.largest.volume);
        cause += &format!(", and volume {name} has taken the most, {}", Size(shortage.largest.bytes));
    }
    if shortage.is_full {
        cause += "; without it, writes to thin volumes fail, and overwrites after a snapshot wait";
        return Some((Kind::PoolFull, cause));
    }
    cause += "; policies take no additional snapshots";
    Some((Kind::PoolNearFull, cause))
}

/// Reserved writes lack space only in a pool that has shrunk.
fn physical_shortage(pool: &Pool, usage: PoolUsage) -> Option<(Kind, String)> {
    let total_bytes = usage.used_bytes.saturating_add(usage.free_bytes);
    let is_below = |percent| usage.free_bytes < total_bytes / 100 * percent;
    if !is_below(NEAR_FULL_FREE_PERCENT) {
        return None;
    }
    let is_full = is_below(FULL_FREE_PERCENT) && pool.provisioned_bytes > total_bytes;
    let kind = if is_full { Kind::PoolFull } else { Kind::PoolNearFull };
    Some((kind, format!("{} MiB of {} MiB are free", usage.free_bytes >> 20, total_bytes >> 20)))
}
