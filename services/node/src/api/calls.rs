//! What the management API is asked, by method and answer.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_control_server::roles;
use ashlar_reactor::latency::Histogram;
use ashlar_telemetry::grpc::{code_name, response_code, trace};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::{Mutex, MutexGuard};

/// What was asked so far.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CallCounts {
    /// Calls by `Service/Method` and gRPC code. Other methods than those of the API have no entry.
    pub calls: BTreeMap<(&'static str, &'static str), u64>,
    /// How long they took, up to the answer's beginning.
    pub latency: Histogram,
}

/// Counts them.
#[derive(Debug, Clone, Default)]
pub struct Calls(Arc<Mutex<CallCounts>>);

impl Calls {
    fn counts(&self) -> MutexGuard<'_, CallCounts> {
        self.0.lock()
    }

    /// What was counted.
    pub fn noted(&self) -> CallCounts {
        self.counts().clone()
    }
}

/// Counts a call, which may be a step of a trace.
pub(super) async fn note(State(calls): State<Calls>, request: Request, next: Next) -> Response {
    // Those of other packages have their whole path for a name.
    let method = roles::of(request.uri().path()).map(|(name, _)| name).filter(|name| !name.starts_with('/'));
    let began = ashlar_reactor::clock::read();
    let response = trace(request, next).await;
    if let Some(method) = method {
        let mut counts = calls.counts();
        *counts.calls.entry((method, code_name(response_code(&response)))).or_default() += 1;
        counts.latency.note(ashlar_reactor::clock::read().since(began));
    }
    response
}
