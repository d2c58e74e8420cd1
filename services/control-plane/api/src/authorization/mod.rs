//! Authorization of network requests. Clients are limited by their credential's role and project; cluster members can
//! call all member services.

pub(crate) mod host_scope;
pub(crate) mod login;
mod reauthorization;
pub mod roles;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ashlar_control::credentials::{Credential, CredentialRole, Login};
use ashlar_control::ids::DiskId;
use ashlar_control_server::clock::now_ms;
use ashlar_control_server::{ControlPlane, MEMBER_HEADER};
use ashlar_proto::limits::MethodLimits;
use ashlar_proto::reason::Reason;
use ashlar_telemetry::grpc::trace;
use ashlar_workflows::scope::Scope;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::Status;
use tonic::service::Routes;
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo};

use self::host_scope::HostCredential;
use self::login::ConsoleLogin;
use self::reauthorization::Authorization;
use self::roles::Reach;
use crate::audit::{set_principal, set_project};
use crate::scoping::ProjectLimit;
use crate::scoping::admission::run_admitted;
use crate::scoping::project_slots::{ProjectSlots, Slot};

/// Maximum number of concurrent watches per node. Every state change wakes all of them.
const WATCHERS_MAX: usize = 256;

static WATCHERS: ProjectSlots = ProjectSlots::new(WATCHERS_MAX);

/// What a remote caller has presented, kept so that long-running calls can be reauthorized.
#[derive(Debug, Clone)]
struct RemoteCaller {
    /// The DER-encoded client certificate.
    certificate: Arc<[u8]>,
    /// The hash of the secret of a login, if a console acts for a user.
    secret_hash: Option<String>,
    /// The name of the credential whose role applies.
    name: String,
    /// The role of that credential.
    role: CredentialRole,
    /// The gRPC method path.
    path: Arc<str>,
    /// The project to which the caller was limited when the call started.
    project: Option<String>,
    /// When that credential expires, in milliseconds since the Unix epoch.
    expires_at_ms: u64,
}

impl RemoteCaller {
    /// Checks that the caller is still authorized.
    ///
    /// # Errors
    /// Fails if a credential or the login has expired or was deleted.
    async fn reauthorize(&self, plane: &ControlPlane) -> Result<(), Status> {
        let mut principal = authenticate(plane, &self.certificate).await?;
        if let Some(hash) = &self.secret_hash {
            principal = authenticate_user(plane, &principal, hash).await?;
        }
        if principal.credential.project != self.project {
            return Err(Status::unavailable("the credential's project has changed; try again"));
        }
        authorize(&principal, &self.path)
    }
}

/// The credential whose role and project apply to a call.
struct Principal {
    name: String,
    credential: Credential,
    /// Set if a console acts for the holder of the credential.
    login: Option<Login>,
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.login.as_ref().and_then(Login::console) {
            Some(console) => write!(f, "credential:{} via {console}", self.name),
            None => write!(f, "credential:{}", self.name),
        }
    }
}

/// Returns the DER-encoded certificate of a remote client.
pub(crate) fn client_certificate<T>(request: &tonic::Request<T>) -> Option<&[u8]> {
    request.extensions().get::<RemoteCaller>().map(|caller| &*caller.certificate)
}

/// Returns the name of a remote client's credential. With a login, it is that of the user.
pub(crate) fn credential_name<T>(request: &tonic::Request<T>) -> Option<&str> {
    request.extensions().get::<RemoteCaller>().map(|caller| caller.name.as_str())
}

/// The credential with which a remote client creates another one, or a join token.
pub(crate) struct Issuer {
    pub(crate) name: String,
    /// In milliseconds since the Unix epoch.
    pub(crate) expires_at_ms: u64,
}

/// Returns `None` for a caller on a node's socket.
pub(crate) fn issuer<T>(request: &tonic::Request<T>) -> Option<Issuer> {
    let caller = request.extensions().get::<RemoteCaller>()?;
    Some(Issuer { name: caller.name.clone(), expires_at_ms: caller.expires_at_ms })
}

/// Reserves a slot for a watch.
///
/// # Errors
/// Fails if the node, or the caller's project on it, has reached its limit of watches.
pub(crate) fn acquire_watch_slot(scope: &Scope) -> Result<Slot, Status> {
    WATCHERS.try_acquire(scope).ok_or_else(|| {
        Status::resource_exhausted(format!(
            "this node has reached its limit of concurrent watches (at most {} for this caller); use another node",
            WATCHERS.count_for(scope)
        ))
    })
}

/// Returns the credential that has a client certificate.
///
/// # Errors
/// Fails if the credential is unknown or has expired.
async fn authenticate(plane: &ControlPlane, certificate: &[u8]) -> Result<Principal, Status> {
    let (name, credential) = plane.credential(certificate).await?.ok_or_else(|| {
        Reason::BadCredential.status(
            "unknown credential: it has expired or was deleted; ask an administrator to create a new one with \
             `ashlar credential create`",
        )
    })?;
    Ok(Principal { name, credential, login: None })
}

/// Returns the user for whom `console` acts.
///
/// # Errors
/// Fails if the caller is not a console, the login is not valid, or the user may not use this console.
async fn authenticate_user(
    plane: &ControlPlane,
    console: &Principal,
    secret_hash: &str,
) -> Result<Principal, Status> {
    if console.credential.role != CredentialRole::Console {
        return Err(login::not_a_console());
    }
    let found = plane.read_local(|state| login::authenticate(state, secret_hash, &console.name, now_ms()));
    let (login, user) = found.await??;
    let credential = login::restrict(user, console.credential.project.as_deref())?;
    Ok(Principal { name: login.user.clone(), credential, login: Some(login) })
}

/// Checks that a principal may call the method at `path`.
///
/// # Errors
/// Fails if its role or project does not allow the method, a console may not call it, or it does not exist.
fn authorize(principal: &Principal, path: &str) -> Result<(), Status> {
    let Some((name, reach, roles)) = roles::lookup(path) else {
        return Err(Status::unimplemented(format!("method {path} is not implemented in this version")));
    };
    let credential = &principal.credential;
    let role = credential.role;
    if !roles.contains(&role) {
        return Err(Reason::NotAllowed.status(match role {
            CredentialRole::Host => {
                "a host's credential can only attach and detach its volumes; run other commands on a node"
                    .to_owned()
            }
            CredentialRole::Console => {
                "a console's credential can only be used by `ashlar console`".to_owned()
            }
            _ => format!("role {role} is not allowed to call this method"),
        }));
    }
    if let Some(login) = &principal.login {
        if !roles::is_open_to_consoles(name) {
            return Err(login::refusal(&format!("call {name}")));
        }
        ConsoleLogin::Shared(login.clone()).check_method(name, now_ms())?;
    }
    match (&credential.project, reach) {
        (Some(project), Reach::Cluster) => {
            Scope::Limited(project.clone()).check_unlimited(&format!("call {name}"))
        }
        _ => Ok(()),
    }
}

/// Restricts `routes` to clients whose credential allows the method, and to their share of the node.
pub(crate) fn with_client_auth(routes: Routes, plane: Arc<ControlPlane>) -> Routes {
    Routes::from(routes.into_axum_router().layer(from_fn_with_state(plane, authorize_client)))
}

/// Adds what handlers need to know about a remote client to its request, if it may make the call.
async fn admit_client(plane: &ControlPlane, mut request: Request) -> Result<(RemoteCaller, Request), Status> {
    let tls_info = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
    let certificates = tls_info.and_then(TlsConnectInfo::peer_certs);
    let certificate = certificates.as_ref().and_then(|all| all.first());
    let certificate =
        certificate.ok_or_else(|| Reason::BadCredential.status("client certificate required"))?;
    let mut principal = authenticate(plane, certificate).await?;
    let secret_hash = login::secret_hash(request.headers());
    if let Some(hash) = &secret_hash {
        let user = authenticate_user(plane, &principal, hash).await;
        principal = user.inspect_err(|_| set_principal(&request, || principal.to_string()))?;
    }
    set_principal(&request, || principal.to_string());
    if let Some(project) = &principal.credential.project {
        set_project(&request, project);
    }
    let path: Arc<str> = request.uri().path().into();
    authorize(&principal, &path)?;
    let Principal { name, credential: Credential { role, project, expires_at_ms, .. }, login } = principal;
    let extensions = request.extensions_mut();
    // Some handlers apply further role-specific restrictions.
    extensions.insert(role);
    if role == CredentialRole::Host {
        extensions.insert(HostCredential(name.clone()));
    }
    if let Some(project) = &project {
        extensions.insert(ProjectLimit(project.clone()));
    }
    if let Some(login) = login {
        extensions.insert(ConsoleLogin::Shared(login));
    }
    let caller = RemoteCaller {
        certificate: certificate.as_ref().into(),
        secret_hash,
        name,
        role,
        path,
        project,
        expires_at_ms,
    };
    extensions.insert(caller.clone());
    Ok((caller, request))
}

/// Runs the call of a remote client, for as long as it is authorized.
async fn run_for_client(plane: Arc<ControlPlane>, request: Request, next: Next) -> Result<Response, Status> {
    let revision = *plane.revisions()?.borrow();
    let (caller, request) = admit_client(&plane, request).await?;
    let credential = caller.name.clone();
    let role = caller.role;
    let scope = caller.project.clone().map_or(Scope::Cluster, Scope::Limited);
    let is_stream =
        MethodLimits::find(&caller.path).is_some_and(|limits| limits.method().is_server_streaming());
    let authorization = Authorization { plane, caller, revision, checked_at: Instant::now() };
    let request = request.map(|body| authorization.clone().guard_request(body));
    let response = run_admitted(&credential, role, &scope, request, next).await;
    // A call that has had its effect reports that, even if the effect is to delete the caller's credential.
    Ok(if is_stream { response.map(|body| authorization.guard_response(body)) } else { response })
}

async fn authorize_client(State(plane): State<Arc<ControlPlane>>, request: Request, next: Next) -> Response {
    run_for_client(plane, request, next).await.unwrap_or_else(Status::into_http)
}

/// The methods allowed without a certificate: a joining node authenticates with a token, and a restore has no key.
const ANONYMOUS_METHODS: [&str; 3] = [
    "/ashlar.v1.ClusterService/AddMember",
    "/ashlar.v1.ClusterService/CheckJoin",
    "/ashlar.control.v1.MemberService/CheckLeader",
];

/// Maximum number of anonymous requests that a node receives at the same time.
const ANONYMOUS_REQUESTS_MAX: usize = 64;

/// Maximum size of an anonymous request. The largest has a token and a public key.
const ANONYMOUS_BYTES_MAX: usize = 64 << 10;

/// Time allowed for sending an anonymous request.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(10);

static ANONYMOUS_REQUESTS: Semaphore = Semaphore::const_new(ANONYMOUS_REQUESTS_MAX);

/// The method with which members learn of removals. It cannot wait for that itself, and changes nothing.
const PROBE_METHOD: &str = "/ashlar.control.v1.MemberService/Probe";

/// Parses the member header, `CLUSTER/MEMBER/DISK`.
fn claimed_member(request: &Request) -> Option<(u64, DiskId)> {
    let mut parts = request.headers().get(MEMBER_HEADER)?.to_str().ok()?.split('/').skip(1);
    let member = parts.next()?.parse().ok()?;
    let disk = DiskId(parts.next()?.parse().ok()?);
    Some((member, disk))
}

/// Checks the caller on every call, because it may have been removed since the handshake (CONTROL C28).
async fn authenticate_member(plane: &Arc<ControlPlane>, mut request: Request) -> Result<Request, Status> {
    let tls_info = request.extensions().get::<TlsConnectInfo<TcpConnectInfo>>();
    let Some(chain) = tls_info.and_then(TlsConnectInfo::peer_certs) else {
        // An unauthenticated caller must not claim to be forwarding a request as a member.
        request.headers_mut().remove(MEMBER_HEADER);
        if !ANONYMOUS_METHODS.contains(&request.uri().path()) {
            return Err(Reason::OtherCluster.status("this method requires a cluster member certificate"));
        }
        return receive_anonymous(request).await;
    };
    let peer = plane.authenticate_peer(&chain)?;
    if let Some((member, disk)) = claimed_member(&request) {
        plane.check_peer(&peer, disk)?;
        set_principal(&request, || format!("member:{member}"));
    }
    if request.uri().path() != PROBE_METHOD {
        plane.confirm_peer(&peer).await?;
    }
    request.extensions_mut().insert(peer);
    Ok(request)
}

async fn authorize_member(State(plane): State<Arc<ControlPlane>>, request: Request, next: Next) -> Response {
    match authenticate_member(&plane, request).await {
        Ok(request) => next.run(request).await,
        Err(status) => status.into_http::<Body>(),
    }
}

/// Receives the whole request of an anonymous caller, who must not get the large buffers that members need.
async fn receive_anonymous(request: Request) -> Result<Request, Status> {
    let _permit = ANONYMOUS_REQUESTS.try_acquire().map_err(|_| {
        Status::unavailable("this node is receiving too many requests without a certificate; try again")
    })?;
    let (parts, body) = request.into_parts();
    match tokio::time::timeout(ANONYMOUS_TIMEOUT, to_bytes(body, ANONYMOUS_BYTES_MAX)).await {
        Ok(Ok(bytes)) => Ok(Request::from_parts(parts, Body::from(bytes))),
        Ok(Err(error)) => Err(Status::invalid_argument(format!("failed to receive the request: {error}"))),
        Err(_) => Err(Status::deadline_exceeded("timed out receiving the request")),
    }
}

/// Adds tracing and member authorization to `routes`.
pub(crate) fn with_member_auth(routes: Routes, plane: Arc<ControlPlane>) -> Routes {
    let router = routes.into_axum_router().layer(from_fn(trace));
    Routes::from(router.layer(from_fn_with_state(plane, authorize_member)))
}

#[cfg(test)]
mod tests {
    use std::io;

    use futures_util::{FutureExt as _, stream};
    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn anonymous_requests_are_limited_in_size_and_number() {
        let receive = async |bytes| {
            let received = receive_anonymous(Request::new(Body::from(vec![0_u8; bytes]))).await;
            received.map(drop).map_err(|status| status.code())
        };
        assert_eq!(receive(ANONYMOUS_BYTES_MAX + 1).await, Err(Code::InvalidArgument));
        let unfinished = || Request::new(Body::from_stream(stream::pending::<io::Result<Vec<u8>>>()));
        let mut waiting =
            Vec::from_iter((0..ANONYMOUS_REQUESTS_MAX).map(|_| Box::pin(receive_anonymous(unfinished()))));
        assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));
        assert_eq!(receive(1).await, Err(Code::Unavailable));
        waiting.pop();
        assert_eq!(receive(ANONYMOUS_BYTES_MAX).await, Ok(()));
    }
}
