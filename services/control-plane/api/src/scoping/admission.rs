//! Bounds the calls of remote clients that a node runs at a time, and the bytes of their requests (CONTROL C77).
//!
//! Before its request is read, a call takes slots for the largest request that its method accepts. It takes them from
//! its credential's share first, then from its project's, and then from the node. The backlog of one caller therefore
//! waits in that caller's own queue. Calls on the local socket need no slots, so an administrator can always get in.

use std::sync::Arc;
use std::time::Duration;

use ashlar_control::credentials::CredentialRole;
use ashlar_proto::limits::{MethodLimits, REQUEST_BYTES_MAX};
use ashlar_proto::reason::Reason;
use ashlar_workflows::scope::Scope;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use http_body_util::BodyExt as _;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::project_slots::{ProjectSlots, Shares, Slot};
use super::round_robin;

/// Request bytes per slot. Most methods need one slot.
pub(crate) const SLOT_BYTES: usize = 256 << 10;

/// Number of slots of a node, for 128 MiB of requests.
const RUNNING_MAX: usize = 512;

/// Number of calls that can wait on a node. A credential's share has room for a call from each of 1,024 Kubernetes
/// workers, which use the same credential.
const WAITING_MAX: usize = 8192;

/// A credential gets this fraction of a node, which is half of what its project gets.
const CREDENTIAL_DIVISOR: usize = 8;

/// Time for which a call waits for its slots. Without a quorum, each call ahead of it can take 8 s.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

// Otherwise, the largest request would never be admitted.
const _: () = assert!(REQUEST_BYTES_MAX <= RUNNING_MAX / CREDENTIAL_DIVISOR * SLOT_BYTES);

static CALLS: Admission = Admission::new(RUNNING_MAX, WAITING_MAX);

/// Slots that are divided among projects and among credentials.
struct CallerSlots {
    credentials: Shares,
    projects: ProjectSlots,
}

/// The slots of one call.
#[derive(Debug)]
pub(crate) struct Permit {
    _credential: OwnedSemaphorePermit,
    _project: Slot,
}

impl CallerSlots {
    const fn new(count: usize) -> Self {
        Self { credentials: Shares::new(count / CREDENTIAL_DIVISOR), projects: ProjectSlots::new(count) }
    }

    fn try_acquire(&'static self, credential: &str, scope: &Scope) -> Option<Permit> {
        let own = self.credentials.of(credential).try_acquire_owned().ok()?;
        Some(Permit { _credential: own, _project: self.projects.try_acquire(scope)? })
    }

    async fn acquire(&'static self, credential: &str, scope: &Scope, count: u32) -> Option<Permit> {
        let own = self.credentials.of(credential).acquire_many_owned(count).await.ok()?;
        Some(Permit { _credential: own, _project: self.projects.acquire(scope, count).await? })
    }
}

struct Admission {
    running: CallerSlots,
    waiting: CallerSlots,
}

impl Admission {
    const fn new(running: usize, waiting: usize) -> Self {
        Self { running: CallerSlots::new(running), waiting: CallerSlots::new(waiting) }
    }

    /// Waits until a call with a request of up to `bytes` may run.
    ///
    /// # Errors
    /// Fails if the caller's queue is full, or after [`WAIT_TIMEOUT`].
    async fn admit(&'static self, credential: &str, scope: &Scope, bytes: usize) -> Result<Permit, Status> {
        let _place = self.waiting.try_acquire(credential, scope).ok_or_else(|| refusal(credential))?;
        let slots = self.running.acquire(credential, scope, bytes.div_ceil(SLOT_BYTES) as u32);
        tokio::time::timeout(WAIT_TIMEOUT, slots).await.ok().flatten().ok_or_else(|| refusal(credential))
    }
}

/// Returns the scope whose slots a caller uses. The last quarter of a node's slots is reserved for cluster
/// administrators, so the other credentials without a project count as one project for each role.
fn slot_scope(role: CredentialRole, scope: &Scope) -> Scope {
    if role == CredentialRole::Admin || scope.limit().is_some() {
        return scope.clone();
    }
    // No project has a space in its name.
    Scope::Limited(format!("role {role}"))
}

fn refusal(credential: &str) -> Status {
    Reason::RateLimited.status(format!(
        "failed to start the call: credential {credential}, its project or this node has too many calls in progress; \
         try again later, or use another node"
    ))
}

/// A part of a response that keeps the slots of its call until the connection has sent it.
struct UnsentData {
    data: Bytes,
    _permit: Arc<Permit>,
}

impl AsRef<[u8]> for UnsentData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Keeps `permit` until all of `body` is sent, so that a caller that reads no responses cannot pile them up.
fn hold_until_sent(body: Body, permit: Arc<Permit>) -> Body {
    Body::new(body.map_frame(move |frame| {
        frame.map_data(|data| Bytes::from_owner(UnsentData { data, _permit: Arc::clone(&permit) }))
    }))
}

/// Runs an authorized call once there is room for it.
pub(crate) async fn run_admitted(
    credential: &str,
    role: CredentialRole,
    scope: &Scope,
    mut request: Request,
    next: Next,
) -> Response {
    // Only the methods of gRPC reflection have no limits in the schema.
    let limits = MethodLimits::find(request.uri().path());
    let bytes = limits.map_or(SLOT_BYTES, MethodLimits::request_bytes_max);
    let permit = match CALLS.admit(credential, &slot_scope(role, scope), bytes).await {
        Ok(permit) => Arc::new(permit),
        Err(status) => return status.into_http(),
    };
    // Watches and image transfers last for hours, and have slots of their own.
    if limits.is_some_and(|limits| limits.method().is_server_streaming()) {
        return round_robin::run(credential, scope, next.run(request)).await;
    }
    request.extensions_mut().insert(Arc::clone(&permit));
    let response = round_robin::run(credential, scope, next.run(request)).await;
    response.map(|body| hold_until_sent(body, permit))
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use axum::{Extension, Router, middleware};
    use futures_util::FutureExt as _;
    use tokio::sync::mpsc;
    use tokio::task::unconstrained;
    use tonic::codegen::Service as _;

    use super::*;

    /// Starts calls until one has to wait. A credential is named `PROJECT/NAME`, or has no project. It is an
    /// administrator's unless its name starts with `host`.
    fn flood(calls: &'static Admission, credential: &str, bytes: usize) -> Vec<Permit> {
        let project = credential.split_once('/').map(|(project, _)| project.to_owned());
        let role = if credential.starts_with("host") { CredentialRole::Host } else { CredentialRole::Admin };
        let scope = slot_scope(role, &project.map_or(Scope::Cluster, Scope::Limited));
        // The runtime would otherwise make a semaphore yield after some uses.
        from_fn(|| unconstrained(calls.admit(credential, &scope, bytes)).now_or_never()?.ok()).collect()
    }

    #[tokio::test]
    async fn flood_leaves_room_for_other_credentials_and_projects() {
        static CALLS: Admission = Admission::new(RUNNING_MAX, WAITING_MAX);
        let small = ["lab/a", "lab/b", "lab/c"].map(|credential| flood(&CALLS, credential, 1));
        assert_eq!(small.each_ref().map(Vec::len), [64, 64, 0]);
        let large = ["shop/a", "admin"].map(|credential| flood(&CALLS, credential, REQUEST_BYTES_MAX));
        assert_eq!(large.each_ref().map(Vec::len), [8, 8]);
        let rest = ["a", "b", "c", "d", "e"].map(|credential| flood(&CALLS, credential, 1));
        assert_eq!(rest.each_ref().map(Vec::len), [64, 64, 64, 64, 0]);
    }

    #[tokio::test]
    async fn hosts_without_a_project_leave_the_reserve_to_administrators() {
        static CALLS: Admission = Admission::new(RUNNING_MAX, WAITING_MAX);
        let calls = ["host1", "host2", "host3", "admin"].map(|credential| flood(&CALLS, credential, 1));
        assert_eq!(calls.each_ref().map(Vec::len), [64, 64, 0, 64]);
    }

    #[tokio::test]
    async fn call_waits_for_a_slot_unless_its_queue_is_full() {
        static CALLS: Admission = Admission::new(CREDENTIAL_DIVISOR, CREDENTIAL_DIVISOR);
        let running = flood(&CALLS, "a", 1);
        let mut waiting = Box::pin(CALLS.admit("a", &Scope::Cluster, 1));
        assert!(waiting.as_mut().now_or_never().is_none());
        let refusal = CALLS.admit("a", &Scope::Cluster, 1).await.expect_err("the queue is full");
        assert_eq!(Reason::from_status(&refusal), Some(Reason::RateLimited));
        assert_eq!(flood(&CALLS, "b", 1).len(), 1);
        drop(running);
        waiting.await.expect("the slot is free");
    }

    #[tokio::test]
    async fn unsent_response_keeps_its_slots() {
        static CALLS: Admission = Admission::new(CREDENTIAL_DIVISOR, CREDENTIAL_DIVISOR);
        let permit = flood(&CALLS, "a", 1).pop().expect("a slot is free");
        let unsent = hold_until_sent(Body::from("response"), Arc::new(permit)).frame().await;
        assert_eq!(flood(&CALLS, "a", 1).len(), 0);
        drop(unsent);
        assert_eq!(flood(&CALLS, "a", 1).len(), 1);
    }

    #[tokio::test]
    async fn work_that_outlives_its_call_keeps_the_slots() {
        let (background, mut tasks) = mpsc::unbounded_channel();
        let handler = async move |Extension(permit): Extension<Arc<Permit>>| {
            background.send(permit).expect("the test is running");
        };
        let admit = async |request, next| {
            run_admitted("canceled", CredentialRole::Admin, &Scope::Cluster, request, next).await
        };
        let mut router = Router::new().fallback(handler).layer(middleware::from_fn(admit));
        let share = flood(&CALLS, "canceled", 1).len();
        drop(router.call(Request::new(Body::empty())).await);
        let task = tasks.try_recv().expect("the handler has run");
        assert_eq!(flood(&CALLS, "canceled", 1).len(), share - 1);
        drop(task);
        assert_eq!(flood(&CALLS, "canceled", 1).len(), share);
    }
}
