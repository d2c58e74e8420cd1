//! Request counts and latency of the management API.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_reactor::latency::Histogram;
use ashlar_telemetry::grpc::{code_name, response_code, trace};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use parking_lot::{Mutex, MutexGuard};

use crate::roles;

/// Request statistics since startup.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestCounts {
    /// Request counts by `Service/Method` and gRPC code. Unknown methods are not counted.
    pub calls: BTreeMap<(&'static str, &'static str), u64>,
    /// Time from receiving a request to sending the response headers.
    pub latency: Histogram,
}

/// Shared recorder of request statistics.
#[derive(Debug, Clone, Default)]
pub struct RequestMetrics(Arc<Mutex<RequestCounts>>);

impl RequestMetrics {
    fn counts(&self) -> MutexGuard<'_, RequestCounts> {
        self.0.lock()
    }

    /// Returns a copy of the current statistics.
    pub fn snapshot(&self) -> RequestCounts {
        self.counts().clone()
    }
}

/// Middleware that traces a request and records its result and latency.
pub(crate) async fn record(State(metrics): State<RequestMetrics>, request: Request, next: Next) -> Response {
    // Skip methods outside `ashlar.v1`, which are named by their full path.
    let method =
        roles::lookup(request.uri().path()).map(|(name, ..)| name).filter(|name| !name.starts_with('/'));
    let start = ashlar_reactor::clock::read();
    let response = trace(request, next).await;
    if let Some(method) = method {
        let mut counts = metrics.counts();
        *counts.calls.entry((method, code_name(response_code(&response)))).or_default() += 1;
        counts.latency.record(ashlar_reactor::clock::read().since(start));
    }
    response
}
