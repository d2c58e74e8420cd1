//! The arguments of a call as its audit record shows them: without secrets, and bounded in size.
//!
//! Numbers, flags and enums are never secret, so they are always recorded. Text is recorded only if [`TREATMENTS`]
//! says so. A new field therefore cannot leak, and a test fails until it is listed.

use ashlar_nvme::redact_host_nqn;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, Value as FieldValue};
use serde_json::{Map, Value};

/// How the value of a request field is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Treatment {
    /// As it is.
    Plain,
    /// In redacted form, because a full host NQN can give access to a volume.
    HostNqn,
    /// Without the parts that may hold credentials.
    Url,
    /// Only that it is set.
    Withheld,
    /// Not at all, nor anything within it.
    Omitted,
}

/// The names of the fields with text or bytes, at any depth, and of the messages that are not recorded.
const TREATMENTS: &[(Treatment, &[&str])] = &[
    (
        Treatment::Plain,
        &[
            "add_volumes",
            "address",
            "addresses",
            "backup_name",
            "class",
            "cluster_uid",
            "confirmation",
            "cron",
            "display_name",
            "failure_domain",
            "fallback_addresses",
            "filesystem",
            "foreign_readers",
            "from_address",
            "group_by",
            "host",
            "host_name",
            "key_id",
            "labels",
            "name",
            "new_names",
            "node",
            "node_name",
            "node_uid",
            "nodes",
            "owner_volume",
            "path",
            "paths",
            "pinned_node",
            "pool",
            "portals",
            "preferred_topology",
            "project",
            "projects",
            "reason",
            "region",
            "remove_volumes",
            "series",
            "series_renamed_to",
            "snapshot",
            "source",
            "source_cluster",
            "target",
            "time_zone",
            "to_address",
            "user",
            "volume",
            "volume_uid",
            "volumes",
        ],
    ),
    (Treatment::HostNqn, &["host_nqn", "host_nqns"]),
    (Treatment::Url, &["endpoint", "origin_url", "origin_urls", "server_url", "url"]),
    (
        Treatment::Withheld,
        &[
            "access_key_id",
            "boot_host_id",
            "ca_certificates",
            "code",
            "controller_key",
            "encryption_key",
            "host_key",
            "password",
            "secret",
            "secret_access_key",
            "session_token",
            "tls_key",
            "token",
            "webhook_url",
            "worker_key",
        ],
    ),
    // Data, public keys and opaque values.
    (
        Treatment::Omitted,
        &["certificate", "data", "disk", "page_token", "public_key", "ranges", "series_version"],
    ),
    // The status of a resource, which an update ignores.
    (
        Treatment::Omitted,
        &[
            "blocks",
            "conditions",
            "connected_host_nqns",
            "host_bindings",
            "keyed_host_nqns",
            "locality_status",
            "lost_ranges",
            "master_key_id",
            "origin",
            "population",
            "primary_node",
            "read_only_host_nqns",
            "replicas",
            "requested_scrub",
            "reservation",
            "reverting_to",
            "revoking_host_nqns",
            "scrub",
            "subsystem_nqn",
            "uid",
            "unrestored",
        ],
    ),
];

/// What stands for a withheld value.
const REDACTED: &str = "[redacted]";

/// Length at which a text is cut. It fits every valid name and NQN.
const TEXT_BYTES_MAX: usize = 256;

/// Size of the JSON text after which the other items of a list or map are only counted. Each has its own limit, so that
/// a caller cannot hide an argument behind a long list.
const LIST_BYTES_MAX: usize = 2048;

/// Returns `None` for a field that is missing from [`TREATMENTS`].
fn treatment(field: &FieldDescriptor) -> Option<Treatment> {
    let listed = TREATMENTS.iter().find(|(_, names)| names.contains(&field.name()));
    let has_text = field.is_map() || matches!(field.kind(), Kind::String | Kind::Bytes);
    match listed {
        Some((treatment, _)) => Some(*treatment),
        None if has_text => None,
        None => Some(Treatment::Plain),
    }
}

/// Returns the fields of a request that are set, as a JSON object.
pub(super) fn recorded(message: &DynamicMessage) -> Value {
    let mut fields = Map::new();
    for (field, value) in message.fields() {
        let value = match treatment(&field) {
            None | Some(Treatment::Omitted) => continue,
            Some(Treatment::Withheld) => Value::from(REDACTED),
            Some(Treatment::Plain) => convert(&field, value, str::to_owned),
            Some(Treatment::HostNqn) => convert(&field, value, |nqn| redact_host_nqn(nqn.trim())),
            Some(Treatment::Url) => convert(&field, value, redact_url),
        };
        fields.insert(field.name().to_owned(), value);
    }
    Value::Object(fields)
}

/// Converts the value of a field, or one of its items. `redact` is applied to text.
fn convert(field: &FieldDescriptor, value: &FieldValue, redact: fn(&str) -> String) -> Value {
    match value {
        FieldValue::Bool(flag) => Value::from(*flag),
        FieldValue::I32(number) => Value::from(*number),
        FieldValue::I64(number) => Value::from(*number),
        FieldValue::U32(number) => Value::from(*number),
        FieldValue::U64(number) => Value::from(*number),
        FieldValue::F32(number) => Value::from(*number),
        FieldValue::F64(number) => Value::from(*number),
        FieldValue::String(text) => shortened(redact(text)),
        FieldValue::Bytes(_) => Value::from(REDACTED),
        FieldValue::EnumNumber(number) => {
            let known = field.kind().as_enum().and_then(|values| values.get_value(*number));
            known.map_or(Value::from(*number), |value| Value::from(value.name()))
        }
        FieldValue::Message(message) => recorded(message),
        FieldValue::List(items) => limited(items.iter().map(|item| convert(field, item, redact))),
        FieldValue::Map(entries) => {
            let mut entries = Vec::from_iter(entries);
            entries.sort_by_key(|(key, _)| *key);
            limited(entries.into_iter().map(|(key, value)| {
                let key = key.as_str().unwrap_or_default();
                shortened(format!("{key}={}", redact(value.as_str().unwrap_or_default())))
            }))
        }
    }
}

/// Removes the user information and the query. No valid URL of a target has them, but refused calls are recorded too.
fn redact_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else {
        return if url.starts_with('/') { url } else { REDACTED }.to_owned();
    };
    let location = rest.split_once('?').map_or(rest, |(location, _)| location);
    match rest.rfind('@') {
        None => format!("{scheme}://{location}"),
        Some(at) => format!("{scheme}://{REDACTED}{}", location.get(at..).unwrap_or_default()),
    }
}

/// Cuts a text, and replaces its control characters, which take six bytes each in JSON.
fn shortened(text: String) -> Value {
    let end = text.floor_char_boundary(TEXT_BYTES_MAX);
    let ellipsis = if end < text.len() { "…" } else { "" };
    Value::from(text[..end].replace(char::is_control, "?") + ellipsis)
}

fn limited(mut items: impl ExactSizeIterator<Item = Value>) -> Value {
    let mut shown = Vec::new();
    let mut bytes = 0;
    while bytes < LIST_BYTES_MAX
        && let Some(item) = items.next()
    {
        bytes += item.to_string().len() + ",".len();
        shown.push(item);
    }
    if items.len() > 0 {
        shown.push(Value::from(format!("and {} more", items.len())));
    }
    Value::Array(shown)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashMap};

    use ashlar_proto::v1::{CreateVolumeRequest, RestoreBackupRequest, UpdateVolumeRequest, Volume};
    use prost::Message;
    use prost_reflect::{MapKey, MessageDescriptor};
    use serde_json::json;

    use super::*;
    use crate::audit::audited_method;

    /// Stands for every value that must not be logged. It is the secret part of an NQN.
    const SECRET: &str = "648a-4739-83f5-b6323569d949";

    fn audited_requests() -> Vec<MessageDescriptor> {
        let services = ashlar_proto::descriptor_pool().expect("decode descriptors").services();
        let methods = services.flat_map(|service| Vec::from_iter(service.methods()));
        let audited = methods.filter(|method| {
            audited_method(&format!("/{}/{}", method.parent_service().full_name(), method.name())).is_some()
        });
        audited.map(|method| method.input()).collect()
    }

    fn record(method: &str, request: &impl Message) -> Value {
        recorded(&ashlar_proto::decode_request(method, &request.encode_to_vec()).expect("decode request"))
    }

    /// Returns a message in which all texts are set, at any depth, and all lists of texts have `items` items.
    fn filled(descriptor: &MessageDescriptor, items: usize, text: &dyn Fn(&str) -> String) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let own_text = FieldValue::String(text(field.name()));
            let value = match field.kind() {
                _ if field.is_map() => {
                    let entry = |index: usize| (MapKey::String(index.to_string()), own_text.clone());
                    FieldValue::Map((0..items).map(entry).collect())
                }
                Kind::String if field.is_list() => FieldValue::List(vec![own_text; items]),
                Kind::String => own_text,
                Kind::Bytes if !field.is_list() => FieldValue::Bytes(SECRET.into()),
                Kind::Message(inner) if field.is_list() => {
                    FieldValue::List(vec![FieldValue::Message(filled(&inner, items, text)); 2])
                }
                Kind::Message(inner) => FieldValue::Message(filled(&inner, items, text)),
                _ => continue,
            };
            message.set_field(&field, value);
        }
        message
    }

    #[test]
    fn every_field_has_a_treatment() {
        let mut pending = audited_requests();
        let mut missing = BTreeSet::new();
        let mut unused = BTreeSet::from_iter(TREATMENTS.iter().flat_map(|(_, names)| *names).copied());
        while let Some(message) = pending.pop() {
            for field in message.fields() {
                unused.remove(field.name());
                match (treatment(&field), field.kind()) {
                    (None, _) => drop(missing.insert(field.full_name().to_owned())),
                    (Some(Treatment::Plain), Kind::Message(inner)) if !field.is_map() => pending.push(inner),
                    _ => {}
                }
            }
        }
        assert!(missing.is_empty(), "add these fields to TREATMENTS: {missing:#?}");
        assert!(unused.is_empty(), "no request has these fields: {unused:#?}");
    }

    #[test]
    fn nothing_that_is_named_like_a_secret_is_recorded() {
        let is_secret = |name: &str| {
            ["key", "secret", "token", "passw", "nqn", "host_id"].iter().any(|word| name.contains(word))
        };
        let text = |name: &str| match name {
            "key_id" => "public".to_owned(),
            "url" | "endpoint" => format!("https://user:a/{SECRET}@example.com/a?signature={SECRET}"),
            _ if is_secret(name) => format!("nqn.2014-08.org.nvmexpress:uuid:47c4e13d-{SECRET}"),
            _ => "public".to_owned(),
        };
        let records = audited_requests().into_iter().map(|request| recorded(&filled(&request, 1, &text)));
        let log = String::from_iter(records.map(|record| format!("{record}\n")));
        assert!(!log.contains(SECRET), "{log}");
        for expected in ["uuid:47c4e13d…", "https://[redacted]@example.com/a\"", r#""host_key":"[redacted]""#]
        {
            assert!(log.contains(expected), "{expected} in {log}");
        }
    }

    #[test]
    fn largest_records_fit_a_line_of_the_journal() {
        // journald splits lines at 48 KiB.
        for request in audited_requests() {
            let record = recorded(&filled(&request, 100, &|_| "\u{1}a".repeat(200))).to_string();
            assert!(record.len() < 24 << 10, "{}: {} bytes", request.name(), record.len());
        }
    }

    #[test]
    fn protection_of_a_copy_is_recorded_despite_a_long_list() {
        let volume = CreateVolumeRequest {
            host_nqns: vec!["n".repeat(223); 1024],
            allow_any_host: true,
            encrypted: Some(false),
            ..CreateVolumeRequest::default()
        };
        let request = RestoreBackupRequest { volume: Some(volume), ..RestoreBackupRequest::default() };
        let volume = &record("BackupService/RestoreBackup", &request)["volume"];
        assert_eq!(volume["encrypted"], false);
        assert_eq!(volume["allow_any_host"], true);
        assert_eq!(volume["host_nqns"][10], "and 1014 more");
    }

    #[test]
    fn update_is_recorded_with_any_mask() {
        // The JSON mapping of protobuf cannot represent the first path.
        let paths = vec!["labels.Env".to_owned(), "delete_protection".to_owned()];
        let labels = HashMap::from([("Env".to_owned(), "test".to_owned())]);
        let spec = Some(ashlar_proto::v1::VolumeSpec { labels, ..Default::default() });
        let request = UpdateVolumeRequest {
            volume: Some(Volume { name: "volumes/db".to_owned(), spec, ..Volume::default() }),
            update_mask: Some(prost_types::FieldMask { paths: paths.clone() }),
            ..Default::default()
        };
        let volume = json!({ "name": "volumes/db", "spec": { "labels": ["Env=test"] } });
        let expected = json!({ "volume": volume, "update_mask": { "paths": paths } });
        assert_eq!(record("VolumeService/UpdateVolume", &request), expected);
    }
}
