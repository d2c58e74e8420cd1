//! The encoding of the node state in a device's catalog (docs/reference/on-disk-format.md).
//!
//! A backup is the whole state as JSON, which may be compressed, followed by one line for each later change. A mark may
//! precede it (SNAPSHOTS F8).

use std::io::Read as _;

use ashlar_store::format::catalog::capacity_bytes;
use ashlar_store::format::{Slot, Superblock};
use flate2::Compression;
use flate2::bufread::{GzDecoder, GzEncoder};
use serde::de::DeserializeOwned;
use serde_json::{Deserializer, Map, Value};

use super::rows::{ChangedRows, from_fields, set_row};
use super::schema::State;

/// Maximum size of a backup after decompression: 64 times the largest catalog.
const DECOMPRESSED_BYTES_MAX: u64 = 1 << 30;

/// First byte of the mark that precedes an outdated backup. The rest is the revision that did not fit.
const MARK_TAG: u8 = b'!';

const MARK_BYTES: usize = 1 + size_of::<u64>();

/// Returns the maximum size of a backup, which leaves space for a mark.
pub(crate) fn capacity(superblock: &Superblock) -> u64 {
    capacity_bytes(superblock.layout.catalog(Slot::Even)).saturating_sub(MARK_BYTES as u64)
}

/// Splits a catalog into the revision in its mark, if it has one, and the backup.
pub fn split_mark(catalog: &[u8]) -> (Option<u64>, &[u8]) {
    match catalog.split_first_chunk::<MARK_BYTES>() {
        Some(([MARK_TAG, revision @ ..], backup)) => (Some(u64::from_le_bytes(*revision)), backup),
        _ => (None, catalog),
    }
}

/// Returns `catalog` with a mark for `revision`, for which [`capacity`] has left space.
pub(crate) fn with_mark(catalog: &[u8], revision: u64) -> Vec<u8> {
    let (_, backup) = split_mark(catalog);
    [&[MARK_TAG][..], &revision.to_le_bytes(), backup].concat()
}

pub(crate) fn compress(json: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    GzEncoder::new(json, Compression::fast()).read_to_end(&mut bytes).expect("reading memory cannot fail");
    bytes
}

/// Returns the line that turns a backup of `old` into one of `new`.
pub(crate) fn encode_changes(old: &State, new: &State) -> serde_json::Result<Vec<u8>> {
    let mut rows = ChangedRows::default();
    rows.add(old, new)?;
    let mut line = rows.into_json()?;
    line.push(b'\n');
    Ok(line)
}

/// Decodes a backup without a mark, as a [`State`] or as a subset of its fields. Returns `None` if it is invalid
/// or has another schema version.
pub fn decode<T: DeserializeOwned>(mut backup: &[u8]) -> Option<T> {
    let mut fields: Map<String, Value> = if backup.starts_with(b"{") {
        let mut values = Deserializer::from_slice(backup).into_iter();
        let fields = values.next()?.ok()?;
        backup = backup.get(values.byte_offset()..)?;
        fields
    } else {
        let mut json = Vec::new();
        GzDecoder::new(&mut backup).take(DECOMPRESSED_BYTES_MAX).read_to_end(&mut json).ok()?;
        serde_json::from_slice(&json).ok()?
    };
    // The store pads with zeroes, which JSON never contains.
    for line in backup.split(|byte| matches!(byte, 0 | b'\n')).filter(|line| !line.is_empty()) {
        let rows: Map<String, Value> = serde_json::from_slice(line).ok()?;
        for (key, value) in rows {
            set_row(&mut fields, &key, value);
        }
    }
    from_fields(fields).ok()
}

#[cfg(test)]
mod tests {
    use ashlar_io::{NodeId, VolumeId};
    use ashlar_store::format::Layout;
    use uuid::Uuid;

    use super::*;
    use crate::state::VolumeRecord;

    #[test]
    fn mark_keeps_the_backup_and_always_fits() {
        let state = State::new(NodeId(Uuid::nil()));
        let json = serde_json::to_vec(&state).expect("encode state");
        assert_eq!(split_mark(&json), (None, &json[..]));
        let catalog = with_mark(&with_mark(&json, 7), 8);
        assert!(catalog.starts_with(b"!\x08\0") && catalog.len() == json.len() + MARK_BYTES);
        let (revision, backup) = split_mark(&catalog);
        assert_eq!(revision, Some(8));
        assert_eq!(decode::<State>(backup).as_ref(), Some(&state));
    }

    #[test]
    fn backup_of_another_schema_version_is_invalid() {
        let current = State::new(NodeId(Uuid::nil()));
        for version in [current.version - 1, current.version + 1] {
            let json = serde_json::to_vec(&State { version, ..current.clone() }).expect("encode state");
            assert_eq!(decode::<State>(&json), None);
        }
    }

    #[test]
    fn changes_apply_to_plain_and_compressed_states() {
        let record = |spec: &str| VolumeRecord { as_of: (1, 1), spec: spec.into() };
        let mut states = [(); 3].map(|()| State::new(NodeId(Uuid::nil())));
        states[0].volume_records.extend((0..1000).map(|id| (VolumeId(Uuid::from_u128(id)), record("a\nb"))));
        states[0].cluster = Some(Uuid::max());
        states[1].volume_records = states[0].volume_records.update(VolumeId(Uuid::nil()), record("changed"));
        states[1].added_devices.insert("/dev/a".into(), "pool".to_owned());
        states[2].volume_records = states[1].volume_records.without(&VolumeId(Uuid::from_u128(7)));
        let json = serde_json::to_vec(&states[0]).expect("encode state");
        for mut backup in [compress(&json), json] {
            for [old, new] in states.array_windows() {
                let changes = encode_changes(old, new).expect("encode changes");
                assert!(changes.len() < 500, "{} bytes", changes.len());
                backup.extend([0; 3].into_iter().chain(changes));
                assert_eq!(decode::<State>(&backup).as_ref(), Some(new));
            }
        }
    }

    #[test]
    fn compression_fits_three_records_with_1024_snapshots_on_a_device_of_1_gib() {
        let snapshot = |number: u128| {
            let id = Uuid::from_u128(number.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
            let created_ms = 1_800_000_000_000 + number as u64 * 3_600_017;
            serde_json::json!({
                "id": id, "name": format!("db-hourly-{created_ms}"), "state": "ready", "created_ms": created_ms,
                "bytes": 1 << 30, "group_size": 1, "schedule": "hourly",
            })
        };
        let mut state = State::new(NodeId(Uuid::nil()));
        for volume in 0..3 {
            let spec = serde_json::Value::from_iter((volume * 1024..).take(1024).map(snapshot)).to_string();
            state
                .volume_records
                .insert(VolumeId(Uuid::from_u128(volume)), VolumeRecord { as_of: (1, 1), spec: spec.into() });
        }
        let capacity = capacity_bytes(Layout::plan(1 << 18, 4).expect("plan layout").catalog(Slot::Even));
        let json = serde_json::to_vec(&state).expect("encode state");
        let compressed = compress(&json);
        assert!((compressed.len()..json.len()).contains(&(capacity as usize)), "{} bytes", compressed.len());
        assert_eq!(decode::<State>(&compressed[..compressed.len() - 1]), None);
        assert_eq!(decode::<State>(&json), Some(state.clone()));
        assert_eq!(decode::<State>(&compressed), Some(state));
    }
}
