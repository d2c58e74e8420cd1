//! Reflection on API messages, and their JSON encoding: with proto field names, 64-bit integers as numbers, and default
//! values included.

use std::sync::LazyLock;

use prost::Name;
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use serde::ser::Error as _;
use serde_json::Value;

use crate::DESCRIPTORS;
use crate::limits::MethodLimits;

static POOL: LazyLock<Option<DescriptorPool>> = LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).ok());

/// Returns the decoded [`DESCRIPTORS`].
pub fn descriptor_pool() -> Option<&'static DescriptorPool> {
    POOL.as_ref()
}

/// Decodes a request of `method` (`Service/Method`). Returns `None` if the method is unknown, or the request is
/// malformed or exceeds a limit.
pub fn decode_request(method: &str, request: &[u8]) -> Option<DynamicMessage> {
    let limits = MethodLimits::find(&format!("/ashlar.v1.{method}"))?;
    DynamicMessage::decode(limits.method().input(), limits.filter(request).ok()?).ok()
}

/// Converts `message` to JSON.
///
/// # Errors
/// Fails if the type is not part of the API.
pub fn json<M: Name>(message: &M) -> serde_json::Result<Value> {
    let name = &M::full_name();
    let descriptor = POOL.as_ref().and_then(|pool| pool.get_message_by_name(name));
    let descriptor =
        descriptor.ok_or_else(|| serde_json::Error::custom(format!("unknown message type {name}")))?;
    let dynamic = DynamicMessage::decode(descriptor, message.encode_to_vec().as_slice());
    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .stringify_64_bit_integers(false)
        .skip_default_fields(false);
    dynamic
        .map_err(serde_json::Error::custom)?
        .serialize_with_options(serde_json::value::Serializer, &options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{Volume, VolumeHealth};

    #[test]
    fn json_uses_proto_field_names_and_numeric_integers() {
        let volume = Volume {
            display_name: "db".to_owned(),
            size_bytes: 1 << 40,
            health: VolumeHealth::Degraded.into(),
            ..Volume::default()
        };
        let value = json(&volume).expect("convert to JSON");
        assert_eq!(value["size_bytes"], 1_u64 << 40);
        assert_eq!(value["health"], "VOLUME_HEALTH_DEGRADED");
        assert_eq!(value["primary_epoch"], 0);
        assert!(json(&prost_types::Any::default()).is_err());
    }
}
