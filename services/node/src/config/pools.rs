//! `[[pool]]`, `[[device]]`, `[rebuild]` and `[state]`: what volumes are kept on.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_proto::size::parse_size;
use toml::Spanned;

use super::check::Check;
use super::document::{DeviceTable, PoolTable, RebuildTable, StateTable};
use super::{DevicePlace, Name, STATE_DIRECTORY};

/// What stands before the size of a device in memory.
const MEMORY: &str = "memory:";

/// Smallest device in memory, in bytes: less cannot be formatted.
const MEMORY_BYTES_MIN: u64 = 1 << 30;

/// Largest device in memory, in bytes: more than machines have, far less than makes the daemon's own tables large.
const MEMORY_BYTES_MAX: u64 = 1 << 40;

pub(super) fn settings(
    check: &mut Check<'_>,
    pools: &[Spanned<PoolTable>],
    devices: &[Spanned<DeviceTable>],
) -> BTreeMap<Name, Vec<DevicePlace>> {
    let mut settings: BTreeMap<Name, Vec<DevicePlace>> = BTreeMap::new();
    let mut names: BTreeMap<Name, Range<usize>> = BTreeMap::new();
    for pool in pools {
        let name = &pool.get_ref().name;
        let Some(parsed) = check.accept(name.span(), Name::parse(name.get_ref())) else { continue };
        if let Some(before) = names.insert(parsed.clone(), name.span()) {
            let line = check.line(before);
            check.refuse(name.span(), format!("pool {parsed} is there already (line {line})"));
        }
        settings.insert(parsed, Vec::new());
    }
    let mut paths: BTreeMap<PathBuf, Range<usize>> = BTreeMap::new();
    for device in devices {
        let DeviceTable { path, pool } = device.get_ref();
        let place = place(check, path);
        if let Some(DevicePlace::Path(there)) = &place
            && let Some(before) = paths.insert(there.clone(), path.span())
        {
            let line = check.line(before);
            check.refuse(path.span(), format!("device {} is there already (line {line})", there.display()));
        }
        let Some(name) = check.accept(pool.span(), Name::parse(pool.get_ref())) else { continue };
        match settings.get_mut(&name) {
            Some(places) => places.extend(place),
            None => check.refuse(pool.span(), format!("there is no [[pool]] with name = \"{name}\"")),
        }
    }
    for (name, place) in names {
        let named = |device: &Spanned<DeviceTable>| device.get_ref().pool.get_ref() == name.as_str();
        if !devices.iter().any(named) {
            check.refuse(
                place,
                format!("pool {name} has no device: give at least one [[device]] with pool = \"{name}\""),
            );
        }
    }
    settings
}

/// Classes by pool, of those that have one.
pub(super) fn classes(check: &mut Check<'_>, pools: &[Spanned<PoolTable>]) -> BTreeMap<Name, Name> {
    let class = |pool: &Spanned<PoolTable>| {
        let PoolTable { name, class } = pool.get_ref();
        let class = class.as_ref()?;
        let class = check.accept(class.span(), Name::parse(class.get_ref()))?;
        // What is wrong with a name was said.
        Some((Name::parse(name.get_ref()).ok()?, class))
    };
    pools.iter().filter_map(class).collect()
}

fn place(check: &mut Check<'_>, path: &Spanned<String>) -> Option<DevicePlace> {
    let text = path.get_ref();
    if let Some(size) = text.strip_prefix(MEMORY) {
        let bytes = check.accept(path.span(), parse_size(size))?;
        if !(MEMORY_BYTES_MIN..=MEMORY_BYTES_MAX).contains(&bytes) {
            check.refuse(
                path.span(),
                format!("{text:?} is not allowed; allowed are 1 GiB to 1 TiB of memory"),
            );
            return None;
        }
        return Some(DevicePlace::Memory { bytes });
    }
    if !text.starts_with('/') {
        let message = format!("{text:?} is not allowed; allowed is an absolute path, or \"memory:10 GiB\"");
        check.refuse(path.span(), message);
        return None;
    }
    Some(DevicePlace::Path(PathBuf::from(text)))
}

/// Minutes after which a missing device is given up, unless the file says otherwise: longer than a machine or a shelf
/// takes to start again, and copying begins.
const REBUILD_AFTER_MIN: u32 = 30;

/// Longest such time, in minutes: a week.
const REBUILD_AFTER_MIN_MAX: u32 = 7 * 24 * 60;

pub(super) fn rebuild_after(check: &mut Check<'_>, table: &RebuildTable) -> Option<Duration> {
    let enabled = table.enabled.as_ref().is_none_or(|enabled| *enabled.get_ref());
    let minutes = check.integer(table.after_min.as_ref(), 0..=REBUILD_AFTER_MIN_MAX, REBUILD_AFTER_MIN);
    enabled.then_some(Duration::from_secs(u64::from(minutes) * 60))
}

pub(super) fn state_directory(check: &mut Check<'_>, table: &StateTable) -> PathBuf {
    let Some(directory) = &table.directory else { return PathBuf::from(STATE_DIRECTORY) };
    if !directory.get_ref().starts_with('/') {
        let message = format!("{:?} is not allowed; allowed is an absolute path", directory.get_ref());
        check.refuse(directory.span(), message);
    }
    PathBuf::from(directory.get_ref())
}
