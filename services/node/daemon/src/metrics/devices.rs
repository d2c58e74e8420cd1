//! Device and pool metrics.

use std::collections::BTreeMap;
use std::fmt;

use ashlar_volume::status::DeviceStatus;
use prometheus_client::encoding::DescriptorEncoder;

use super::encoding::{Descriptor, Labels, counters, gauges, infos};
use super::latency;

const POOL: Descriptor = Descriptor::count("pool", "ID and name of a pool.");
const DEVICE: Descriptor = Descriptor::count("device", "Current or last known path of a device.");
const SPACE: Descriptor = Descriptor::bytes("device_space", "Used and free space on a device.");
const METADATA: Descriptor =
    Descriptor::count("device_metadata_io", "Journal writes and other metadata I/O operations.");
const METADATA_ERRORS: Descriptor = Descriptor::count(
    "device_metadata_errors",
    "Copies of metadata that were corrupt, unreadable or unwritable.",
);
const WRITES: Descriptor =
    Descriptor::count("device_writes", "Data writes, by the method that makes them crash-safe.");
const LOG_BACKLOG: Descriptor =
    Descriptor::bytes("device_write_log_backlog", "Logged data that waits to be written in place.");
const INDEX: Descriptor =
    Descriptor::bytes("snapshot_index", "Memory of the snapshot index: in use, and needed for all of it.");
const INDEX_LOADS: Descriptor = Descriptor::count(
    "snapshot_index_loads",
    "Number of times that the index of a shard was read from its device.",
);
const MOVED: Descriptor =
    Descriptor::bytes("device_moved", "Data that shard moves have copied off a device.");
const FAILED: Descriptor =
    Descriptor::count("device_failed", "1 if the device is missing or one of its lanes has stopped.");
const DRIVE: Descriptor = Descriptor::count("drive", "Model and serial number of the drive behind a device.");
const WARNING: Descriptor =
    Descriptor::count("drive_critical_warning", "Critical Warning bits of a drive's SMART log.");
const WEAR: Descriptor =
    Descriptor::count("drive_wear_ratio", "Used part of a drive's rated endurance. Can exceed 1.");
const SPARE: Descriptor =
    Descriptor::count("drive_spare_ratio", "Remaining part of a drive's spare capacity.");
const TEMPERATURE: Descriptor =
    Descriptor::count("drive_temperature_celsius", "Composite temperature of a drive.");
const MEDIA_ERRORS: Descriptor =
    Descriptor::count("drive_media_errors", "Unrecovered errors in a drive's lifetime.");
const ERRORS: Descriptor = Descriptor::count("device_errors", "Failed device operations.");
const LATENCY: Descriptor = Descriptor::seconds("device_latency", "Latency of device operations.");

/// A device with its `device` and `pool` labels.
type LabeledDevice<'a> = (Labels<'a, 2>, &'a DeviceStatus);

/// Expands each device into one series per value of a third label.
fn by_label<'a, T, I: IntoIterator<Item = (&'a str, T)>>(
    devices: &'a [LabeledDevice<'a>],
    label: &'static str,
    values: impl Fn(&'a DeviceStatus) -> I + 'a,
) -> impl Iterator<Item = (Labels<'a, 3>, T)> {
    devices.iter().flat_map(move |([device, pool], status)| {
        values(status).into_iter().map(move |(value, count)| ([*device, *pool, (label, value)], count))
    })
}

pub(super) fn encode(
    encoder: &mut DescriptorEncoder<'_>,
    devices: &[DeviceStatus],
) -> Result<(), fmt::Error> {
    let pools: BTreeMap<String, String> =
        devices.iter().map(|device| (device.pool_id.to_string(), device.pool.clone())).collect();
    infos(encoder, &POOL, pools.iter().map(|(id, name)| [("pool", id.clone()), ("name", name.clone())]))?;
    let paths = devices.iter().map(|device| {
        [("device", device.id.clone()), ("pool", device.pool_id.to_string()), ("path", device.path.clone())]
    });
    infos(encoder, &DEVICE, paths)?;
    let ids: Vec<String> = devices.iter().map(|device| device.pool_id.to_string()).collect();
    let labeled: Vec<LabeledDevice<'_>> = devices
        .iter()
        .zip(&ids)
        .map(|(device, pool)| ([("device", device.id.as_str()), ("pool", pool.as_str())], device))
        .collect();
    // Omit missing devices so that they do not appear full.
    let present: Vec<LabeledDevice<'_>> =
        labeled.iter().filter(|(_, device)| device.missing_since_s.is_none()).copied().collect();
    let space =
        by_label(&present, "state", |device| [("used", device.used_bytes), ("free", device.free_bytes)]);
    gauges(encoder, &SPACE, space)?;
    let metadata = by_label(&labeled, "kind", |device| {
        [("journal", device.journal_writes), ("other", device.metadata_writes)]
    });
    counters(encoder, &METADATA, metadata)?;
    let bad_copies = labeled.iter().map(|(labels, device)| (*labels, device.bad_metadata_copies));
    counters(encoder, &METADATA_ERRORS, bad_copies)?;
    let writes = by_label(&labeled, "method", |device| {
        [
            ("fresh", device.fresh_writes),
            ("record_first", device.record_first_writes),
            ("logged", device.logged_writes),
        ]
    });
    counters(encoder, &WRITES, writes)?;
    let backlog = present.iter().map(|(labels, device)| (*labels, device.log_backlog_bytes));
    gauges(encoder, &LOG_BACKLOG, backlog)?;
    let index = by_label(&present, "state", |device| {
        [("cached", device.index.cached_bytes), ("full", device.index.full_bytes)]
    });
    gauges(encoder, &INDEX, index)?;
    counters(encoder, &INDEX_LOADS, labeled.iter().map(|(labels, device)| (*labels, device.index.loads)))?;
    counters(encoder, &MOVED, labeled.iter().map(|(labels, device)| (*labels, device.moved_bytes)))?;
    let failed = labeled.iter().map(|(labels, device)| (*labels, u64::from(device.failure.is_some())));
    gauges(encoder, &FAILED, failed)?;
    encode_drives(encoder, &labeled)?;
    let errors = by_label(&labeled, "operation", |device| {
        device.operations.iter().map(|counts| (counts.operation.name(), counts.failed))
    });
    counters(encoder, &ERRORS, errors)?;
    let latencies = by_label(&labeled, "operation", |device| {
        device.operations.iter().map(|counts| (counts.operation.name(), counts.latency))
    });
    latency::encode(encoder, &LATENCY, latencies)
}

fn encode_drives(
    encoder: &mut DescriptorEncoder<'_>,
    devices: &[LabeledDevice<'_>],
) -> Result<(), fmt::Error> {
    let drives =
        || devices.iter().filter_map(|(labels, device)| Some((*labels, *device, device.drive.as_ref()?)));
    let identities = drives().map(|(_, device, drive)| {
        [("device", device.id.clone()), ("model", drive.model.clone()), ("serial", drive.serial.clone())]
    });
    infos(encoder, &DRIVE, identities)?;
    let logs = || drives().filter_map(|(labels, _, drive)| Some((labels, drive.smart?)));
    gauges(encoder, &WARNING, logs().map(|(labels, log)| (labels, u64::from(log.critical_warning))))?;
    gauges(encoder, &WEAR, logs().map(|(labels, log)| (labels, f64::from(log.wear_percent) / 100.0)))?;
    gauges(encoder, &SPARE, logs().map(|(labels, log)| (labels, f64::from(log.spare_percent) / 100.0)))?;
    gauges(encoder, &TEMPERATURE, logs().map(|(labels, log)| (labels, i64::from(log.temperature_celsius))))?;
    counters(encoder, &MEDIA_ERRORS, logs().map(|(labels, log)| (labels, log.media_errors)))
}
