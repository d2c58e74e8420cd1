//! `ashlar device list|show|add|remove|replace`: manages the devices of running nodes through the API.

use std::cmp::Reverse;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::devices::{Replacement, add_device, remove_device};
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Column, Format, Table, render_table, table};
use ashlar_client::units::format_bytes;
use ashlar_proto::device_path::DevicePath;
use ashlar_proto::short_id;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::{
    AddDeviceRequest, CancelDeviceRemovalRequest, Device, DeviceHealth, DeviceWriteCache, ListDevicesRequest,
    ListDevicesResponse,
};
use ashlar_store::format::Superblock;
use clap::Args;
use uuid::Uuid;

use super::summary::tearing_note;
use crate::lookup::whole_id;
use crate::operation;
use crate::wait::WaitArgs;
use crate::watch::{ListArgs, WatchArgs};

/// Options of `ashlar device show`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShowArgs {
    /// Device UUID, NODE:PATH, or a path on the contacted node
    device: String,
    #[command(flatten)]
    watch: WatchArgs,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar device add`.
#[derive(Debug, Clone, Args)]
pub(crate) struct AddArgs {
    /// Disks as NODE:PATH, which `ashlar device scan` lists. A path alone is a block device or file on the contacted
    /// node. Blank ones are formatted
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<String>,
    /// Pool to add the devices to, created if needed. By default, devices of one medium share a pool, or two pools
    /// that can mirror each other if this is the only node
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    #[command(flatten)]
    formatting: FormattingArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options for formatting a device that is being added.
#[derive(Debug, Clone, Copy, Args)]
struct FormattingArgs {
    /// Format a new device even if it is not blank, destroying its contents
    #[arg(long)]
    force: bool,
    /// Always log an overwrite even if the device reports power-fail atomic 4 KiB writes
    #[arg(long)]
    non_atomic_writes: bool,
    /// Number of lanes, each with its own journal and served by one core. Defaults to 4 to 16, by the device's size. A
    /// device that is already formatted must match
    #[arg(long, hide = true, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
    lanes: Option<u32>,
}

impl FormattingArgs {
    fn request(self, action: &str, disk: DevicePath<'_>, pool: &str) -> Outcome<AddDeviceRequest> {
        let Self { force, non_atomic_writes, lanes } = self;
        let path = std::path::absolute(disk.path).map_err(|error| Failure::file(action, &error))?;
        Ok(AddDeviceRequest {
            path: DevicePath { node: disk.node, path: &path.to_string_lossy() }.to_string(),
            pool: pool.to_owned(),
            force,
            non_atomic_writes,
            lanes: lanes.unwrap_or(0),
        })
    }
}

/// Options of `ashlar device replace`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ReplaceArgs {
    /// The device to replace: its UUID, NODE:PATH, or a path on the contacted node
    #[arg(value_name = "DEVICE")]
    old: String,
    /// Path of the new device, on the same node. A blank one is formatted
    #[arg(value_name = "PATH")]
    new: String,
    #[command(flatten)]
    formatting: FormattingArgs,
    /// Return without waiting for the old device to drain
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Options of `ashlar device remove`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RemoveArgs {
    /// Device UUID, NODE:PATH, or a path on the contacted node
    device: String,
    /// Cancel the removal or replacement of this device, and keep using it
    #[arg(long, conflicts_with = "no_wait")]
    cancel: bool,
    /// Return without waiting for the device to drain
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    node: ApiArgs,
}

fn fetch_all(node: &ApiArgs, action: &str, local_only: bool) -> Outcome<ListDevicesResponse> {
    let response = node.call(action, async |channel| {
        DeviceServiceClient::new(channel).list_devices(ListDevicesRequest { local_only }).await
    })?;
    Ok(response.into_inner())
}

/// Returns the UUID in the first superblock of a device, which may be in use.
fn read_uid(path: &str) -> Option<String> {
    let mut block = [0; ashlar_io::BLOCK_BYTES];
    File::open(path).ok()?.read_exact(&mut block).ok()?;
    Some(Superblock::decode(&block, 0).ok()?.device.to_string())
}

/// Returns the UUID of a device that is given by UUID, by `NODE:PATH`, or by any path to it on the contacted node.
fn resolve(node: &ApiArgs, action: &str, device: &str) -> Outcome<String> {
    if device.parse::<Uuid>().is_ok() {
        return Ok(device.to_owned());
    }
    if let DevicePath { node: Some(name), path } = DevicePath::parse(device) {
        let all = fetch_all(node, action, false)?.devices;
        let matches = all.into_iter().filter(|known| known.node == name && known.path == path);
        return only_match(matches.collect(), action, &format!("node {name}"));
    }
    let local = fetch_all(node, action, true)?.devices;
    // Another path to a device is recognized by the superblock. A stored link may have a different target by now.
    let is_local = node.endpoint.resolve()?.metadata().is_ok_and(|api| api.file_type().is_socket());
    let uid = if is_local { read_uid(device) } else { None };
    let path = std::path::absolute(device).ok();
    let is_match =
        |known: &Device| uid.as_ref() == Some(&known.uid) || path.as_deref() == Some(Path::new(&known.path));
    let matches = Vec::from_iter(local.into_iter().filter(is_match));
    if matches.is_empty() && short_id::is_short(device) {
        let all = fetch_all(node, action, false)?.devices;
        let uid = whole_id(action, device, all.iter().map(|known| known.uid.as_str()))?;
        if uid != device {
            return Ok(uid.to_owned());
        }
        return Err(Failure::new(
            Exit::NotFound,
            action,
            "no device has this ID or path; it may have been removed",
        )
        .hint("run `ashlar device list` to see all devices"));
    }
    only_match(matches, action, "the contacted node")
}

/// Returns the UUID of the one device that has a path on `owner`.
fn only_match(matches: Vec<Device>, action: &str, owner: &str) -> Outcome<String> {
    match matches.as_slice() {
        [found] => Ok(found.uid.clone()),
        [] => Err(Failure::new(Exit::NotFound, action, format!("no device of {owner} has this path"))
            .hint("run `ashlar device list` to see all devices")),
        // A missing device keeps its last path.
        _ => Err(Failure::usage(action, "several devices have had this path")
            .hint("specify the UUID that `ashlar device list` shows")),
    }
}

/// Runs `ashlar device list`.
pub(super) fn list(args: &ListArgs, format: Format) -> Outcome {
    let action = "listing devices";
    args.watch.show(|| {
        let response = fetch_all(&args.node, action, false)?;
        format.render(&response, |all| render_table(&device_table(&all.devices)))
    })
}

/// Runs `ashlar device show`.
pub(super) fn show(args: &ShowArgs, format: Format) -> Outcome {
    let action = format!("getting device {}", args.device);
    let uid = resolve(&args.node, &action, &args.device)?;
    args.watch.show(|| {
        let mut devices = fetch_all(&args.node, &action, false)?.devices.into_iter();
        let device = devices.find(|device| device.uid == uid).ok_or_else(|| {
            Failure::new(Exit::NotFound, &action, "device not found")
                .hint("run `ashlar device list` to see all devices")
        })?;
        format.render(&device, |device| render_table(&details(device)))
    })
}

/// Runs `ashlar device add`. Stops at the first failure; devices that were added stay in their pools.
pub(super) fn add(args: &AddArgs, format: Format) -> Outcome {
    let mut added = ListDevicesResponse::default();
    let mut disks = Vec::from_iter(args.paths.iter().map(|text| DevicePath::parse(text)));
    if args.pool.is_none() {
        // On a single node, each device goes to the smaller default pool, so this order leaves them most nearly equal.
        // It makes no difference for the disks of other nodes, whose sizes are unknown here.
        disks.sort_by_cached_key(|disk| Reverse(device_bytes(Path::new(disk.path))));
    }
    // One at a time, so that two nodes never format a disk that both can see.
    for disk in disks {
        let action = format!("adding device {disk}");
        let request = args.formatting.request(&action, disk, args.pool.as_deref().unwrap_or_default())?;
        let device = args.wait.start().call(&action, async |channel| add_device(channel, request).await)?;
        if format == Format::Table {
            output::print_success(&added_message(&device))?;
        }
        added.devices.push(device);
    }
    output::print(&format.render(&added, |_| String::new())?)
}

/// Returns the size of a file or block device. The node reports what is wrong with any other path.
fn device_bytes(path: &Path) -> Option<u64> {
    let kind = path.metadata().ok()?.file_type();
    if !kind.is_file() && !kind.is_block_device() {
        return None;
    }
    let mut file = File::open(path).ok()?;
    file.seek(SeekFrom::End(0)).ok()
}

fn added_message(device: &Device) -> String {
    let place = if device.node.is_empty() { String::new() } else { format!(" on node {}", device.node) };
    let cache = format_write_cache(device);
    let mut message =
        format!("device {} added to pool {}{place} (write cache: {cache})", device.uid, device.pool);
    if device.non_atomic_writes {
        let note = tearing_note(&device.path, device.drive.as_ref().and_then(|drive| drive.lba_format));
        message = format!("{message}\n{}", note.trim_end());
    }
    message
}

/// Runs `ashlar device remove`.
pub(super) fn remove(args: &RemoveArgs) -> Outcome {
    let action = format!("removing device {}", args.device);
    let uid = resolve(&args.node, &action, &args.device)?;
    if args.cancel {
        return cancel_removal(&uid, &args.node);
    }
    let all = fetch_all(&args.node, &action, false)?.devices;
    let before = all.iter().find(|device| device.uid == uid);
    args.node.call(&action, async |channel| remove_device(channel, &uid).await)?;
    output::print_success(&wait_for_removal(&uid, before, args.no_wait, &args.node)?)
}

fn cancel_removal(device: &str, node: &ApiArgs) -> Outcome {
    let action = format!("canceling the removal of device {device}");
    let request = CancelDeviceRemovalRequest { name: format!("devices/{device}") };
    node.call(&action, async |channel| {
        DeviceServiceClient::new(channel).cancel_device_removal(request).await
    })?;
    output::print_success(&format!(
        "removal of device {device} canceled\nany replacement stays in the pool until you remove it"
    ))
}

/// Runs `ashlar device replace`.
pub(super) fn replace(args: &ReplaceArgs) -> Outcome {
    let node = args.wait.per_request();
    let action = format!("replacing device {}", args.old);
    let uid = resolve(&node, &action, &args.old)?;
    let all = fetch_all(&node, &action, false)?.devices;
    let old = all.iter().find(|device| device.uid == uid).ok_or_else(|| {
        Failure::new(Exit::NotFound, &action, "device not found")
            .hint("run `ashlar device list` to see all devices")
    })?;
    let named = DevicePath::parse(&args.new);
    let disk = DevicePath::from_fields(&old.node, named.path);
    if named.node.is_some() && named.node != disk.node {
        return Err(Failure::usage(
            action,
            format!("the new device must be in the same pool, {}", pool_name(old)),
        )
        .hint("to move the data to another node, run `ashlar device add` and `ashlar device remove`"));
    }
    let action = format!("{action} with {disk}");
    let request = args.formatting.request(&action, disk, &old.pool)?;
    let replacement = Replacement { old, new: request, devices: &all, call_timeout: node.timeout };
    let timeout = node.timeout.saturating_mul(Replacement::CALLS_MAX);
    let new = node.endpoint.call(timeout, &action, async |channel| replacement.start(channel).await)?;
    let removed = wait_for_removal(&uid, Some(old), args.no_wait, &node)?;
    output::print_success(&format!("{}\n{removed}", added_message(&new)))
}

/// Waits for a device removal to complete, unless `no_wait` is set. Returns the message to print.
fn wait_for_removal(device: &str, before: Option<&Device>, no_wait: bool, node: &ApiArgs) -> Outcome<String> {
    let action = format!("removing device {device}");
    if no_wait {
        return Ok(format!("removal of device {device} started"));
    }
    operation::wait(node, &action, "draining", |operation| operation.device_uid == device)?;
    if fetch_all(node, &action, false)?.devices.iter().any(|other| other.uid == device) {
        return Err(Failure::new(Exit::Conflict, &action, "the removal was canceled"));
    }
    let readable =
        before.filter(|before| matches!(before.health(), DeviceHealth::Healthy | DeviceHealth::AtRisk));
    let data = match readable {
        Some(Device { used_bytes: 0, .. }) => "it held no data".to_owned(),
        Some(before) => format!("{} moved", format_bytes(before.used_bytes)),
        None => "its data is rebuilt from other replicas; see `ashlar operation list`".to_owned(),
    };
    Ok(format!("device {device} removed ({data})"))
}

/// Returns the device's pool name, as `NODE/POOL` in a cluster.
fn pool_name(device: &Device) -> String {
    if device.node.is_empty() { device.pool.clone() } else { format!("{}/{}", device.node, device.pool) }
}

fn details(device: &Device) -> Table {
    let mut details = table(&[Column::Text("field"), Column::Text("value")]);
    details.add_row(["device", &device.uid]);
    details.add_row(["pool", &pool_name(device)]);
    details.add_row(["path", &device.path]);
    details.add_row(["health", describe::device::health(device.health())]);
    if !device.reason.is_empty() {
        details.add_row(["reason", &device.reason]);
    }
    if let Some(since) = &device.missing_since {
        details.add_row(["missing since", &since.to_string()]);
    }
    if let Some(left) = describe::device::bytes_to_move(device) {
        details.add_row(["draining", &format!("{} left", format_bytes(left))]);
    }
    details.add_row(["used", &format_usage(device, device.used_bytes)]);
    details.add_row(["free", &format_usage(device, device.free_bytes)]);
    details.add_row(["write cache", format_write_cache(device)]);
    if device.non_atomic_writes {
        details.add_row(["writes", "overwrites are logged (device lacks atomic 4 KiB writes)"]);
    }
    if let Some(drive) = &device.drive {
        details.add_row(["model", &drive.model]).add_row(["serial", &drive.serial]);
        match &drive.smart {
            Some(smart) => details
                .add_row(["wear", &format!("{}%", smart.wear_percent)])
                .add_row(["spare", &format!("{}%", smart.spare_percent)])
                .add_row(["temperature", &format!("{} °C", smart.temperature_celsius)])
                .add_row(["media errors", &smart.media_errors.to_string()]),
            None => details.add_row(["SMART", "unknown (needs an NVMe drive and CAP_SYS_ADMIN)"]),
        };
    }
    details
}

fn format_overwrites(device: &Device) -> &'static str {
    match device.write_cache() {
        // Only an attached device reports either.
        DeviceWriteCache::Unspecified => "unknown",
        _ if device.non_atomic_writes => "twice",
        _ => "once",
    }
}

fn format_write_cache(device: &Device) -> &'static str {
    match device.write_cache() {
        DeviceWriteCache::Unspecified => "unknown",
        DeviceWriteCache::Volatile => "volatile",
        DeviceWriteCache::None => "none",
    }
}

/// Formats `bytes`, or returns "-" if the device's usage is unknown.
fn format_usage(device: &Device, bytes: u64) -> String {
    if describe::device::has_usage(device) { format_bytes(bytes) } else { "-".to_owned() }
}

/// Builds a table with one row per device.
fn device_table(devices: &[Device]) -> Table {
    let mut rows = table(&[
        Column::Id("device"),
        Column::Text("pool"),
        Column::Number("used"),
        Column::Number("free"),
        Column::Text("cache"),
        Column::Text("overwrites"),
        Column::Text("path"),
    ]);
    for device in devices {
        let path = match device.reason.as_str() {
            "" if device.removal.is_some() => format!("{} (draining)", device.path),
            "" => device.path.clone(),
            reason if device.removal.is_some() => format!("{} (draining; {reason})", device.path),
            reason => format!("{} ({reason})", device.path),
        };
        rows.add_row([
            device.uid.clone(),
            pool_name(device),
            format_usage(device, device.used_bytes),
            format_usage(device, device.free_bytes),
            format_write_cache(device).to_owned(),
            format_overwrites(device).to_owned(),
            path,
        ]);
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreported_write_cache_is_not_shown_as_protected() {
        assert_eq!(format_write_cache(&Device::default()), "unknown");
        let protected = Device { write_cache: DeviceWriteCache::None.into(), ..Device::default() };
        assert_eq!(format_write_cache(&protected), "none");
    }
}
