//! Validates the `[[pool]]`, `[[device]]`, `[rebuild]`, `[snapshots]` and `[state]` tables.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_proto::names::Name;
use ashlar_proto::size::parse_size;
use toml::Spanned;

use crate::document::{DeviceTable, PoolTable, RebuildTable, SnapshotsTable, StateTable};
use crate::validator::Validator;

const DEFAULT_STATE_DIRECTORY: &str = "/var/lib/ashlar";

/// Path prefix that selects an in-memory device. The size follows it.
const MEMORY_PREFIX: &str = "memory:";

/// Minimum size of an in-memory device. Smaller devices cannot be formatted.
const MEMORY_BYTES_MIN: u64 = 1 << 30;

/// Maximum size of an in-memory device, which bounds the size of its metadata tables.
const MEMORY_BYTES_MAX: u64 = 1 << 40;

/// Location of a `[[device]]`. The device's identity comes from its superblock.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeviceSource {
    /// Absolute path of a file or block device.
    Path(PathBuf),
    /// Process memory. The contents are lost on exit.
    Memory {
        bytes: u64,
        /// Whether all memory is allocated at startup.
        preallocate: bool,
    },
}

pub(super) fn settings(
    validator: &mut Validator<'_>,
    pools: &[Spanned<PoolTable>],
    devices: &[Spanned<DeviceTable>],
) -> BTreeMap<Name, Vec<DeviceSource>> {
    let mut settings: BTreeMap<Name, Vec<DeviceSource>> = BTreeMap::new();
    let mut names: BTreeMap<Name, Range<usize>> = BTreeMap::new();
    for pool in pools {
        let name = &pool.get_ref().name;
        let Some(parsed) = validator.accept(name.span(), Name::parse(name.get_ref())) else { continue };
        if let Some(before) = names.insert(parsed.clone(), name.span()) {
            let line = validator.line(before);
            validator.reject(name.span(), format!("pool {parsed} is already defined (line {line})"));
        }
        settings.insert(parsed, Vec::new());
    }
    let mut paths: BTreeMap<PathBuf, Range<usize>> = BTreeMap::new();
    for device in devices {
        let DeviceTable { path, pool, .. } = device.get_ref();
        let source = device_source(validator, device.get_ref());
        if let Some(DeviceSource::Path(device_path)) = &source
            && let Some(before) = paths.insert(device_path.clone(), path.span())
        {
            let line = validator.line(before);
            validator.reject(
                path.span(),
                format!("device {} is already defined (line {line})", device_path.display()),
            );
        }
        let Some(name) = validator.accept(pool.span(), Name::parse(pool.get_ref())) else { continue };
        match settings.get_mut(&name) {
            Some(sources) => sources.extend(source),
            None => validator.reject(pool.span(), format!("there is no [[pool]] with name = \"{name}\"")),
        }
    }
    for (name, span) in names {
        let is_in_pool = |device: &Spanned<DeviceTable>| device.get_ref().pool.get_ref() == name.as_str();
        if !devices.iter().any(is_in_pool) {
            validator.reject(
                span,
                format!("pool {name} has no devices; add at least one [[device]] with pool = \"{name}\""),
            );
        }
    }
    settings
}

/// Returns the class of each pool that sets one.
pub(super) fn classes(validator: &mut Validator<'_>, pools: &[Spanned<PoolTable>]) -> BTreeMap<Name, Name> {
    let class = |pool: &Spanned<PoolTable>| {
        let PoolTable { name, class } = pool.get_ref();
        let class = class.as_ref()?;
        let class = validator.accept(class.span(), Name::parse(class.get_ref()))?;
        // An invalid pool name has already been reported.
        Some((Name::parse(name.get_ref()).ok()?, class))
    };
    pools.iter().filter_map(class).collect()
}

fn device_source(validator: &mut Validator<'_>, table: &DeviceTable) -> Option<DeviceSource> {
    let path = &table.path;
    let preallocate = table.preallocate.as_ref().filter(|value| *value.get_ref());
    let text = path.get_ref();
    if let Some(size) = text.strip_prefix(MEMORY_PREFIX) {
        let bytes = validator.accept(path.span(), parse_size(size))?;
        if !(MEMORY_BYTES_MIN..=MEMORY_BYTES_MAX).contains(&bytes) {
            validator.reject(path.span(), format!("{text:?} is invalid; expected 1 GiB to 1 TiB of memory"));
            return None;
        }
        return Some(DeviceSource::Memory { bytes, preallocate: preallocate.is_some() });
    }
    if let Some(preallocate) = preallocate {
        validator.reject(preallocate.span(), format!("{text:?} is not an in-memory device; remove this key"));
    }
    if !text.starts_with('/') {
        let message = format!("{text:?} is invalid; expected an absolute path, or \"memory:10 GiB\"");
        validator.reject(path.span(), message);
        return None;
    }
    Some(DeviceSource::Path(PathBuf::from(text)))
}

/// Default delay in minutes before a missing device is rebuilt. Longer than a server or enclosure reboot.
const REBUILD_AFTER_MIN: u32 = 30;

/// Maximum rebuild delay in minutes (one week).
const REBUILD_AFTER_MIN_MAX: u32 = 7 * 24 * 60;

pub(super) fn rebuild_after(validator: &mut Validator<'_>, table: &RebuildTable) -> Option<Duration> {
    let enabled = table.enabled.as_ref().is_none_or(|enabled| *enabled.get_ref());
    let minutes = validator.integer(table.after_min.as_ref(), 0..=REBUILD_AFTER_MIN_MAX, REBUILD_AFTER_MIN);
    enabled.then_some(Duration::from_secs(u64::from(minutes) * 60))
}

/// Smallest limit for the snapshot index. Anything less is probably a number that lacks its unit.
const INDEX_BYTES_MIN: u64 = 1 << 20;

pub(super) fn index_bytes(validator: &mut Validator<'_>, table: &SnapshotsTable) -> Option<u64> {
    let text = table.index_memory.as_ref()?;
    let bytes = validator.accept(text.span(), parse_size(text.get_ref()))?;
    if bytes < INDEX_BYTES_MIN {
        validator.reject(text.span(), format!("{:?} is invalid; expected at least 1 MiB", text.get_ref()));
    }
    Some(bytes)
}

pub(super) fn state_directory(validator: &mut Validator<'_>, table: &StateTable) -> PathBuf {
    let Some(directory) = &table.directory else { return PathBuf::from(DEFAULT_STATE_DIRECTORY) };
    if !directory.get_ref().starts_with('/') {
        let message = format!("{:?} is invalid; expected an absolute path", directory.get_ref());
        validator.reject(directory.span(), message);
    }
    PathBuf::from(directory.get_ref())
}
