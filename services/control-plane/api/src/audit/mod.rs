//! The audit log: one record for every management call that a read-only role may not make, or that changes a login.
//!
//! The middleware wraps all three listeners and takes its decision from the role table, so a new method is audited
//! without code of its own. It records the request's [`arguments`], and neither responses nor error messages.

mod arguments;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use ashlar_control::credentials::CredentialRole;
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

use crate::authorization::roles;

/// The log target of audit records. They are written at every log level.
pub const AUDIT_TARGET: &str = "audit";

/// The method that hosts poll. Its successful calls are not recorded, because they would displace all others.
const POLLED_METHOD: &str = "AttachmentService/GetAttachment";

/// Size of the largest request whose arguments are recorded. The handlers accept no larger one, so a caller cannot hide
/// its arguments by padding them.
const REQUEST_BYTES_MAX: usize = ashlar_proto::limits::REQUEST_BYTES_MAX + MESSAGE_PREFIX_BYTES;

/// The same for an anonymous caller, which must not cause much work.
const ANONYMOUS_REQUEST_BYTES_MAX: usize = 64 << 10;

/// The compression flag and the length that precede a gRPC message.
const MESSAGE_PREFIX_BYTES: usize = 5;

/// Records of rejected anonymous calls per second. A flood must not displace other records from the log's queue.
const ANONYMOUS_PER_SECOND_MAX: u32 = 10;

static ANONYMOUS: Mutex<RateLimit> = Mutex::new(RateLimit { since: None, admitted: 0, suppressed: 0 });

/// What the authorization layer has found out about the caller of a request.
#[derive(Debug, Default)]
struct Caller {
    principal: OnceLock<String>,
    /// The project that the caller is limited to or has selected.
    project: OnceLock<String>,
}

/// Names the caller in the audit record of `request`, if it has one.
pub(crate) fn set_principal(request: &Request, name: impl FnOnce() -> String) {
    if let Some(caller) = request.extensions().get::<Arc<Caller>>() {
        caller.principal.get_or_init(name);
    }
}

/// Names the caller's project in the audit record of `request`, if it has one.
pub(crate) fn set_project(request: &Request, project: &str) {
    if let Some(caller) = request.extensions().get::<Arc<Caller>>() {
        caller.project.get_or_init(|| project.to_owned());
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
    caller: Arc<Caller>,
    source: String,
    /// The start of the request body, as far as the handler has read it.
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
        let principal = self.caller.principal.get();
        let mut suppressed = 0;
        // Anyone who reaches a console can submit a code.
        let is_anonymous = principal.is_none() || self.method == roles::REDEEM_LOGIN;
        if is_anonymous && self.code != Code::Ok {
            let Some(count) = ANONYMOUS.lock().admit(Instant::now()) else { return };
            suppressed = count;
        }
        tracing::info!(
            target: AUDIT_TARGET,
            method = self.method,
            principal = principal.map_or("anonymous", String::as_str),
            project = self.caller.project.get().map(String::as_str),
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
    let changes_login = [roles::CREATE_LOGIN, roles::END_LOGIN].contains(&name);
    (changes_login || !roles.contains(&CredentialRole::Viewer)).then_some(name)
}

/// Returns the first gRPC message of a body without its prefix, or `None` if it is incomplete.
fn first_message(body: &[u8]) -> Option<&[u8]> {
    let (prefix, rest) = body.split_first_chunk::<MESSAGE_PREFIX_BYTES>()?;
    let [_compression, length @ ..] = *prefix;
    rest.get(..u32::from_be_bytes(length) as usize)
}

/// Returns the arguments in the first message of a body as a JSON object, which is empty if that is incomplete.
fn recorded_fields(method: &str, body: &[u8]) -> Value {
    let request = first_message(body).and_then(|message| ashlar_proto::decode_request(method, message));
    request.map_or_else(|| Value::Object(Map::new()), |request| arguments::recorded(&request))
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
    let principal = local_user.map(OnceLock::from).unwrap_or_default();
    let caller = Arc::new(Caller { principal, project: OnceLock::new() });
    request.extensions_mut().insert(Arc::clone(&caller));
    let mut record =
        Record { method, caller, source, body: Arc::default(), code: Code::Cancelled, reason: None };
    // Copy the body as it is read, so that a rejected caller cannot make this node buffer anything.
    let copy = Arc::clone(&record.body);
    let caller = Arc::clone(&record.caller);
    let request = request.map(|body| {
        Body::from_stream(body.into_data_stream().inspect_ok(move |chunk| {
            let mut copy = copy.lock();
            if first_message(&copy).is_none() {
                let is_known = caller.principal.get().is_some();
                let limit = if is_known { REQUEST_BYTES_MAX } else { ANONYMOUS_REQUEST_BYTES_MAX };
                let space = limit - copy.len();
                copy.extend_from_slice(&chunk[..chunk.len().min(space)]);
            }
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
    use ashlar_proto::v1::AddMemberRequest;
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
    fn only_a_complete_message_is_recorded() {
        let join =
            AddMemberRequest { secret: "s".to_owned(), node_name: "b".to_owned(), ..Default::default() };
        let body = body(&join);
        let expected = json!({ "secret": "[redacted]", "node_name": "b" });
        assert_eq!(recorded_fields("ClusterService/AddMember", &body), expected);
        assert_eq!(recorded_fields("ClusterService/AddMember", &body[..body.len() - 1]), json!({}));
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
