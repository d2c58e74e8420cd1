//! The audit log: one record for every management call that a read-only role may not make (CONTROL C29).
//!
//! The middleware wraps all three listeners and takes its decision from the role table, so a new method is audited
//! without code of its own. It records only the request fields in [`FIELDS`], and neither responses nor error messages,
//! so a new field that carries a secret cannot reach the log.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ashlar_control::state::CredentialRole;
use ashlar_nvme::redact_host_nqn;
use ashlar_proto::reason::Reason;
use ashlar_telemetry::grpc::code_name;
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tonic::service::Routes;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo, UdsConnectInfo};
use tonic::{Code, Status};

use crate::roles;

/// The log target of audit records. They are written at every log level.
pub const AUDIT_TARGET: &str = "audit";

/// The request fields that are recorded, at any depth. They identify what a call acts on, and are never secret.
const FIELDS: &[&str] = &[
    "name",
    "display_name",
    "member_id",
    "node",
    "node_name",
    "addresses",
    "allow_any_host",
    "path",
    "role",
    "update_mask",
    "force",
    "purge",
    "delete_protection",
    "retention_seconds",
    "max_volumes",
    "priority",
    "volume",
    "volumes",
    "add_volumes",
    "remove_volumes",
    "shared",
    "snapshot",
    "source",
    "target",
    "offset_bytes",
    "length_bytes",
    "series",
    "backup_name",
    "adopts_series",
];

/// Fields that are recorded in redacted form, because a full host NQN can give access to a volume.
const HOST_FIELDS: &[&str] = &["host_nqn", "host_nqns"];

/// The method that hosts poll. Its successful calls are not recorded, because they would displace all others.
const POLLED_METHOD: &str = "AttachmentService/GetAttachment";

/// Size of the largest request whose fields are recorded. Only a restore legitimately exceeds it.
const REQUEST_BYTES_MAX: usize = 64 << 10;

/// The compression flag and the length that precede a gRPC message.
const MESSAGE_PREFIX_BYTES: usize = 5;

/// Records of rejected anonymous calls per second. A flood must not displace other records from the log's queue.
const ANONYMOUS_PER_SECOND_MAX: u32 = 10;

static ANONYMOUS: Mutex<RateLimit> = Mutex::new(RateLimit { since: None, admitted: 0, suppressed: 0 });

/// The authenticated caller of a request. The authorization layer sets it.
#[derive(Debug, Clone, Default)]
struct Principal(Arc<OnceLock<String>>);

/// Names the caller in the audit record of `request`, if it has one.
pub(crate) fn set_principal(request: &Request, name: impl FnOnce() -> String) {
    if let Some(Principal(principal)) = request.extensions().get() {
        principal.get_or_init(name);
    }
}

#[derive(Debug)]
struct RateLimit {
    since: Option<Instant>,
    admitted: u32,
    suppressed: u64,
}

impl RateLimit {
    /// Returns `None` to suppress a record, or else the number suppressed since the previous one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now.duration_since(since) >= Duration::from_secs(1)) {
            self.since = Some(now);
            self.admitted = 0;
        }
        if self.admitted == ANONYMOUS_PER_SECOND_MAX {
            self.suppressed += 1;
            return None;
        }
        self.admitted += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// A call in progress. It is logged when dropped, so that a call whose client disconnects is recorded too.
struct Record {
    method: &'static str,
    principal: Principal,
    source: String,
    /// The request body, as far as the handler has read it.
    body: Arc<Mutex<Vec<u8>>>,
    /// `Cancelled` until the handler has responded.
    code: Code,
    reason: Option<Reason>,
}

impl Drop for Record {
    fn drop(&mut self) {
        if self.method == POLLED_METHOD && self.code == Code::Ok {
            return;
        }
        let principal = self.principal.0.get();
        let mut suppressed = 0;
        if principal.is_none() && self.code != Code::Ok {
            let Some(count) = ANONYMOUS.lock().admit(Instant::now()) else { return };
            suppressed = count;
        }
        tracing::info!(
            target: AUDIT_TARGET,
            method = self.method,
            principal = principal.map_or("anonymous", String::as_str),
            source = self.source,
            request = %recorded_fields(self.method, &self.body.lock()),
            outcome = code_name(self.code),
            reason = self.reason.map(Reason::text),
            suppressed = (suppressed > 0).then_some(suppressed),
            "API call"
        );
    }
}

/// Returns the name of the method at `path` if its calls are audited.
fn audited_method(path: &str) -> Option<&'static str> {
    let (name, _, roles) = roles::lookup(path)?;
    if roles.contains(&CredentialRole::Viewer) { None } else { Some(name) }
}

/// Returns the first gRPC message of a body without its prefix, or `None` if it is incomplete.
fn first_message(body: &[u8]) -> Option<&[u8]> {
    let (prefix, rest) = body.split_first_chunk::<MESSAGE_PREFIX_BYTES>()?;
    let [_compression, length @ ..] = *prefix;
    rest.get(..u32::from_be_bytes(length) as usize)
}

/// Returns the [`FIELDS`] of the first message of a body as a JSON object, which is empty if that is incomplete.
fn recorded_fields(method: &str, body: &[u8]) -> Value {
    let request = first_message(body).and_then(|message| ashlar_proto::request_json(method, message));
    Value::Object(request.map(select_fields).unwrap_or_default())
}

fn select_fields(message: Value) -> Map<String, Value> {
    let Value::Object(fields) = message else { return Map::new() };
    let mut selected = Map::new();
    for (name, value) in fields {
        if value.as_array().is_some_and(|items| items.iter().any(Value::is_object)) {
            continue;
        }
        if value.is_object() {
            let nested = select_fields(value);
            if !nested.is_empty() {
                selected.insert(name, Value::Object(nested));
            }
        } else if HOST_FIELDS.contains(&name.as_str()) {
            selected.insert(name, redact_hosts(value));
        } else if FIELDS.contains(&name.as_str()) {
            selected.insert(name, value);
        }
    }
    selected
}

fn redact_hosts(value: Value) -> Value {
    match value {
        Value::String(nqn) => Value::String(redact_host_nqn(&nqn)),
        Value::Array(nqns) => Value::Array(nqns.into_iter().map(redact_hosts).collect()),
        other => other,
    }
}

/// Where a request comes from.
struct Origin {
    source: String,
    /// The principal, if the Unix socket identifies it.
    local_user: Option<String>,
}

fn origin(request: &Request) -> Origin {
    let extensions = request.extensions();
    if let Some(peer) = extensions.get::<UdsConnectInfo>().and_then(|info| info.peer_cred) {
        let source = format!("pid:{}", peer.pid().unwrap_or(0));
        return Origin { source, local_user: Some(format!("uid:{}", peer.uid())) };
    }
    let address =
        extensions.get::<TlsConnectInfo<TcpConnectInfo>>().and_then(|info| info.get_ref().remote_addr());
    Origin { source: address.map(|address| address.to_string()).unwrap_or_default(), local_user: None }
}

async fn audit(mut request: Request, next: Next) -> Response {
    let Some(method) = audited_method(request.uri().path()) else { return next.run(request).await };
    let Origin { source, local_user } = origin(&request);
    let principal = Principal(Arc::new(local_user.map(OnceLock::from).unwrap_or_default()));
    request.extensions_mut().insert(principal.clone());
    let mut record =
        Record { method, principal, source, body: Arc::default(), code: Code::Cancelled, reason: None };
    // Copy the body as it is read, so that a rejected caller cannot make this node buffer anything.
    let copy = Arc::clone(&record.body);
    let request = request.map(|body| {
        Body::from_stream(body.into_data_stream().inspect_ok(move |chunk| {
            let mut copy = copy.lock();
            let space = REQUEST_BYTES_MAX - copy.len();
            copy.extend(chunk.iter().take(space));
        }))
    });
    let response = next.run(request).await;
    let status = Status::from_header_map(response.headers());
    record.code = status.as_ref().map_or(Code::Ok, Status::code);
    record.reason = status.as_ref().and_then(Reason::from_status);
    response
}

/// Audits the calls of `routes`. Apply it last, so that it also sees the calls that authorization rejects.
pub(crate) fn with_audit(routes: Routes) -> Routes {
    Routes::from(routes.into_axum_router().layer(from_fn(audit)))
}

#[cfg(test)]
mod tests {
    use ashlar_proto::v1::{AddMemberRequest, UpdateVolumeRequest, Volume};
    use prost::Message;
    use serde_json::json;

    use super::*;

    fn body(message: &impl Message) -> Vec<u8> {
        [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat()
    }

    #[test]
    fn only_methods_that_read_are_exempt() {
        for (name, ..) in roles::METHODS.iter().filter(|(name, ..)| !name.starts_with('/')) {
            let (_, method) = name.split_once('/').expect("name has a service and a method");
            let reads =
                ["Get", "List", "Watch", "Check", "Measure"].iter().any(|verb| method.starts_with(verb));
            assert!(reads || audited_method(&format!("/ashlar.v1.{name}")).is_some(), "{name}");
        }
        assert_eq!(audited_method("/ashlar.v1.VolumeService/GetVolume"), None);
    }

    #[test]
    fn only_listed_fields_are_recorded() {
        let join =
            AddMemberRequest { secret: "s".to_owned(), node_name: "b".to_owned(), ..Default::default() };
        assert_eq!(recorded_fields("ClusterService/AddMember", &body(&join)), json!({ "node_name": "b" }));
        let update = UpdateVolumeRequest {
            volume: Some(Volume { name: "volumes/db".to_owned(), size_bytes: 1, ..Volume::default() }),
            update_mask: Some(prost_types::FieldMask { paths: vec!["size_bytes".to_owned()] }),
        };
        let expected = json!({ "volume": { "name": "volumes/db" }, "update_mask": "sizeBytes" });
        assert_eq!(recorded_fields("VolumeService/UpdateVolume", &body(&update)), expected);
        assert_eq!(recorded_fields("VolumeService/UpdateVolume", &[0xff; 9]), json!({}));
    }

    #[test]
    fn host_nqns_are_redacted() {
        let nqn = "nqn.x:47c4e13d-648a-4739-83f5-b6323569d949";
        let selected = Value::Object(select_fields(json!({ "host_nqn": nqn, "host_nqns": [nqn] })));
        assert_eq!(selected, json!({ "host_nqn": "nqn.x:47c4e13d…", "host_nqns": ["nqn.x:47c4e13d…"] }));
    }

    #[test]
    fn suppressed_records_are_counted() {
        let mut limit = RateLimit { since: None, admitted: 0, suppressed: 0 };
        let start = Instant::now();
        let admitted = (0..ANONYMOUS_PER_SECOND_MAX + 3).filter_map(|_| limit.admit(start)).count();
        assert_eq!(admitted, ANONYMOUS_PER_SECOND_MAX as usize);
        assert_eq!(limit.admit(start + Duration::from_secs(1)), Some(3));
    }
}
