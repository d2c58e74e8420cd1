//! Enforces the limits that the schema declares for requests; see `ashlar/v1/limits.proto` (CONTROL C76).
//!
//! The check reads the encoded message. After decoding it would be too late: an empty item of a list takes two bytes on
//! the wire, but can take hundreds in memory.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::bytes::Bytes;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, Value};
use tonic::Status;

use crate::json::descriptor_pool;
use crate::reason::Reason;

/// Maximum size of any request message. The largest carry 1 MiB of an image or of a control plane backup.
pub const REQUEST_BYTES_MAX: usize = 2 << 20;

/// Bytes by which a request can exceed the sum of its limits. They leave room for the fields of a newer client, and let
/// a field that is somewhat too long fail with an error that names it.
const SLACK_BYTES: usize = 16 << 10;

/// Maximum size of a field's key, together with its length or its numeric value.
const FIELD_OVERHEAD_BYTES: usize = 15;

/// The prefix of the paths of the management API. Members trust each other, so their own API declares no limits.
const PATH_PREFIX: &str = "/ashlar.v1.";

/// The limits by method path.
static METHODS: LazyLock<BTreeMap<String, MethodLimits>> = LazyLock::new(|| {
    let mut methods = BTreeMap::new();
    for service in descriptor_pool().into_iter().flat_map(|pool| pool.services()) {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            if path.starts_with(PATH_PREFIX) {
                methods.insert(path, MethodLimits::new(method));
            }
        }
    }
    methods
});

/// The limits of the requests of one method.
#[derive(Debug)]
pub struct MethodLimits {
    method: MethodDescriptor,
    request: MessageLimits,
    request_bytes_max: usize,
}

impl MethodLimits {
    fn new(method: MethodDescriptor) -> Self {
        let request = MessageLimits::new(&method.input(), "", None);
        let request_bytes_max = (request.bytes_max() + SLACK_BYTES).min(REQUEST_BYTES_MAX);
        Self { method, request, request_bytes_max }
    }

    /// Looks up a method of the management API by its path, `/PACKAGE.SERVICE/METHOD`.
    pub fn find(path: &str) -> Option<&'static Self> {
        // A node that only members call never decodes the schema.
        if path.starts_with(PATH_PREFIX) { METHODS.get(path) } else { None }
    }

    pub fn method(&self) -> &MethodDescriptor {
        &self.method
    }

    /// Returns the maximum size of one encoded request message, at most [`REQUEST_BYTES_MAX`].
    pub fn request_bytes_max(&self) -> usize {
        self.request_bytes_max
    }

    /// Returns an encoded request without its unknown and output-only fields.
    ///
    /// # Errors
    /// Fails if a field exceeds a limit, or the encoding is malformed.
    pub(crate) fn filter(&self, request: &[u8]) -> Result<Bytes, Status> {
        self.request.filter(request).map(Bytes::from)
    }
}

/// The options of a field. A missing limit is 0, so that a field without one accepts nothing.
#[derive(Debug, Clone, Copy)]
struct Options {
    max_bytes: usize,
    max_items: usize,
    is_output_only: bool,
}

impl Options {
    fn of(field: &FieldDescriptor) -> Self {
        let mut options = Self { max_bytes: 0, max_items: 0, is_output_only: false };
        for (option, value) in field.options().extensions() {
            match (option.name(), value) {
                ("max_bytes", Value::U32(bytes)) => options.max_bytes = *bytes as usize,
                ("max_items", Value::U32(items)) => options.max_items = *items as usize,
                ("output_only", Value::Bool(is_set)) => options.is_output_only = *is_set,
                _ => {}
            }
        }
        options
    }
}

/// The limits of a message at one place in a request, by field number.
#[derive(Debug)]
struct MessageLimits(BTreeMap<usize, FieldLimits>);

#[derive(Debug)]
struct FieldLimits {
    /// The path from the request, such as `volume.spec.labels`.
    path: String,
    /// 1 unless the field is repeated. The occurrences of a message are merged, so several would multiply its limits.
    items_max: usize,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Number,
    /// A string or bytes.
    Text {
        bytes_max: usize,
    },
    Message(MessageLimits),
    OutputOnly,
}

impl FieldLimits {
    fn new(field: &FieldDescriptor, path: String, options: Options) -> Self {
        let content = match field.kind() {
            _ if options.is_output_only => Content::OutputOnly,
            Kind::String | Kind::Bytes => Content::Text { bytes_max: options.max_bytes },
            Kind::Message(message) => {
                // The fields of these messages cannot have options of their own.
                let is_foreign = message.is_map_entry() || message.package_name() == "google.protobuf";
                let inherited = is_foreign.then_some(options);
                Content::Message(MessageLimits::new(&message, &format!("{path}."), inherited))
            }
            _ => Content::Number,
        };
        let items_max = if field.is_list() || field.is_map() { options.max_items } else { 1 };
        Self { path, items_max, content }
    }

    fn bytes_max(&self) -> usize {
        let item_bytes = match &self.content {
            Content::Number => 0,
            Content::Text { bytes_max } => *bytes_max,
            Content::Message(message) => message.bytes_max(),
            Content::OutputOnly => return REQUEST_BYTES_MAX,
        };
        self.items_max.saturating_mul(item_bytes + FIELD_OVERHEAD_BYTES).min(REQUEST_BYTES_MAX)
    }

    fn refusal(&self, cause: &str) -> Status {
        Reason::InvalidField.status(format!("invalid {}: {cause}", self.path))
    }

    fn check_count(&self, count: usize) -> Result<(), Status> {
        match self.items_max {
            limit if count <= limit => Ok(()),
            1 => Err(self.refusal("it occurs more than once in the request")),
            limit => Err(self.refusal(&format!("it can have at most {limit} items"))),
        }
    }
}

impl MessageLimits {
    fn new(message: &MessageDescriptor, prefix: &str, inherited: Option<Options>) -> Self {
        let mut fields = BTreeMap::new();
        for field in message.fields() {
            let options = inherited.unwrap_or_else(|| Options::of(&field));
            let path = format!("{prefix}{}", field.name());
            fields.insert(field.number() as usize, FieldLimits::new(&field, path, options));
        }
        Self(fields)
    }

    fn bytes_max(&self) -> usize {
        self.0.values().map(FieldLimits::bytes_max).sum()
    }

    /// Recurses only as deep as the schema, whatever the input.
    fn filter(&self, mut input: &[u8]) -> Result<Vec<u8>, Status> {
        let mut output = Vec::new();
        let mut counts = BTreeMap::new();
        while !input.is_empty() {
            let field = WireField::read(&mut input).ok_or_else(malformed)?;
            let Some(limits) = self.0.get(&field.number) else { continue };
            let items = match (&limits.content, field.payload) {
                (Content::OutputOnly, _) => continue,
                // A packed list. Those of requests have enums, whose values take one byte each.
                (Content::Number, Some(packed)) => packed.len(),
                _ => 1,
            };
            let count = counts.entry(field.number).or_insert(0);
            *count += items;
            limits.check_count(*count)?;
            match (&limits.content, field.payload) {
                (Content::Text { bytes_max }, Some(text)) if text.len() > *bytes_max => {
                    let cause = format!("it has {} bytes, but can have at most {bytes_max}", text.len());
                    return Err(limits.refusal(&cause));
                }
                (Content::Message(message), Some(encoded)) => {
                    let filtered = message.filter(encoded)?;
                    output.extend_from_slice(field.key);
                    prost::encode_length_delimiter(filtered.len(), &mut output).map_err(|_| malformed())?;
                    output.extend_from_slice(&filtered);
                }
                // The decoder rejects a wire type that does not match the field.
                _ => {
                    output.extend_from_slice(field.key);
                    output.extend_from_slice(field.value);
                }
            }
        }
        Ok(output)
    }
}

/// gRPC's list of status codes assigns `Internal` to a message that cannot be parsed.
fn malformed() -> Status {
    Status::internal("failed to decode the request: it is not a valid Protobuf message")
}

/// One occurrence of a field in an encoded message.
struct WireField<'a> {
    number: usize,
    /// The encoded number and wire type.
    key: &'a [u8],
    /// All that follows the key.
    value: &'a [u8],
    /// The value without its length, if it is length-delimited.
    payload: Option<&'a [u8]>,
}

impl<'a> WireField<'a> {
    /// Removes the first field from `input`. Returns `None` if it is truncated, or a group, which proto3 does not have.
    fn read(input: &mut &'a [u8]) -> Option<Self> {
        const VARINT: usize = 0;
        const FIXED_64: usize = 1;
        const LENGTH_DELIMITED: usize = 2;
        const FIXED_32: usize = 5;

        let from_key = *input;
        let key = read_varint(input)?;
        let from_value = *input;
        let wire_type = key & 7;
        let length = match wire_type {
            VARINT => read_varint(input).map(|_| 0)?,
            FIXED_64 => 8,
            LENGTH_DELIMITED => read_varint(input)?,
            FIXED_32 => 4,
            _ => return None,
        };
        let payload = input.split_off(..length)?;
        Some(Self {
            number: key >> 3,
            key: &from_key[..from_key.len() - from_value.len()],
            value: &from_value[..from_value.len() - input.len()],
            payload: (wire_type == LENGTH_DELIMITED).then_some(payload),
        })
    }
}

fn read_varint(input: &mut &[u8]) -> Option<usize> {
    prost::decode_length_delimiter(input).ok()
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use prost_types::FieldMask;
    use tonic::Code;

    use super::*;
    use crate::v1::{CreateHostRequest, Replica, UpdateVolumeRequest, Volume, VolumeSpec};

    fn filter(method: &str, request: &[u8]) -> Result<Bytes, Status> {
        MethodLimits::find(&format!("{PATH_PREFIX}{method}")).expect("find method").filter(request)
    }

    fn filter_update(request: &[u8]) -> Result<Bytes, Status> {
        filter("VolumeService/UpdateVolume", request)
    }

    fn update(labels: usize, paths: usize) -> UpdateVolumeRequest {
        let labels = (0..labels).map(|number| (format!("k{number}"), "v".to_owned())).collect();
        let spec = Some(VolumeSpec { labels, ..VolumeSpec::default() });
        UpdateVolumeRequest {
            volume: Some(Volume {
                name: "volumes/db".to_owned(),
                size_bytes: u64::MAX,
                host_nqns: vec!["nqn.2026-01.test:a".to_owned()],
                spec,
                ..Volume::default()
            }),
            update_mask: Some(FieldMask { paths: vec!["spec.labels".to_owned(); paths] }),
            ..Default::default()
        }
    }

    fn unlimited_fields(message: &MessageLimits) -> Vec<String> {
        let mut paths = Vec::new();
        for field in message.0.values() {
            match &field.content {
                Content::OutputOnly => {}
                _ if field.items_max == 0 => paths.push(format!("{} needs max_items", field.path)),
                Content::Text { bytes_max: 0 } => paths.push(format!("{} needs max_bytes", field.path)),
                Content::Message(inner) => paths.extend(unlimited_fields(inner)),
                Content::Text { .. } | Content::Number => {}
            }
        }
        paths
    }

    #[test]
    fn every_field_of_every_request_has_a_limit() {
        assert!(!METHODS.is_empty());
        for (path, limits) in METHODS.iter() {
            assert_eq!(unlimited_fields(&limits.request), [""; 0], "{path}");
        }
    }

    #[test]
    fn field_without_a_limit_is_detected() {
        let pool = descriptor_pool().expect("decode descriptors");
        let response = pool.get_message_by_name("ashlar.v1.ListVolumesResponse").expect("find message");
        let paths = unlimited_fields(&MessageLimits::new(&response, "", None));
        assert_eq!(paths, ["volumes needs max_items", "next_page_token needs max_bytes"]);
    }

    #[test]
    fn request_at_its_limits_is_unchanged() {
        let request = update(64, 64).encode_to_vec();
        assert_eq!(filter_update(&request).expect("filter request"), request);
    }

    #[test]
    fn refusal_names_the_field_and_its_limit() {
        let mut long_name = update(0, 0);
        long_name.volume.get_or_insert_default().name = "x".repeat(513);
        for (request, message) in [
            (update(65, 1), "invalid volume.spec.labels: it can have at most 64 items"),
            (update(1, 65), "invalid update_mask.paths: it can have at most 64 items"),
            (long_name, "invalid volume.name: it has 513 bytes, but can have at most 512"),
        ] {
            let status = filter_update(&request.encode_to_vec()).expect_err(message);
            assert_eq!(Reason::from_status(&status), Some(Reason::InvalidField));
            assert_eq!(status.message(), message);
        }
    }

    #[test]
    fn list_cannot_exceed_its_limit_in_several_parts() {
        let merged = update(0, 64).encode_to_vec().repeat(2);
        assert_eq!(filter_update(&merged).expect_err("masks are merged").code(), Code::InvalidArgument);
        let packed = CreateHostRequest { generate: vec![1; 16], ..Default::default() }.encode_to_vec();
        filter("HostService/CreateHost", &packed).expect("filter request");
        filter("HostService/CreateHost", &packed.repeat(2)).expect_err("packed lists are concatenated");
    }

    #[test]
    fn unknown_and_output_only_fields_are_discarded() {
        const UNKNOWN_FIELD: &[u8] = b"\x7a\x03new";
        let mut request = update(1, 1);
        request.volume.get_or_insert_default().replicas = vec![Replica::default(); 10_000];
        let filtered = filter_update(&[&request.encode_to_vec(), UNKNOWN_FIELD].concat());
        assert_eq!(filtered.expect("filter request"), update(1, 1).encode_to_vec());
    }

    #[test]
    fn damaged_request_is_refused_or_stays_as_small() {
        let request = update(2, 2).encode_to_vec();
        for at in 0..request.len() {
            for byte in 0..=u8::MAX {
                let mut damaged = request.clone();
                damaged[at] = byte;
                assert!(filter_update(&damaged).unwrap_or_default().len() <= damaged.len());
            }
        }
        let truncated = filter_update(&request[..request.len() - 1]);
        assert_eq!(truncated.expect_err("the request is truncated").code(), Code::Internal);
    }
}
