//! Request counts and latency of the management API.

use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_reactor::latency::Histogram;
use ashlar_telemetry::grpc::{code_name, trace};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http_body_util::BodyExt as _;
use parking_lot::{Mutex, MutexGuard};
use tonic::{Code, Status};

use crate::authorization::roles;

/// Request statistics since startup.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RequestCounts {
    /// Finished calls by `Service/Method` and gRPC code. Unknown methods are not counted.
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
    let Some(method) = method else { return response };
    metrics.counts().latency.record(ashlar_reactor::clock::read().since(start));
    count_at_end(Call { metrics, method, is_counted: false }, response)
}

/// A call that is counted once: when its status is sent, or as canceled if it is dropped before.
struct Call {
    metrics: RequestMetrics,
    method: &'static str,
    is_counted: bool,
}

impl Call {
    fn count(&mut self, code: Code) {
        if !std::mem::replace(&mut self.is_counted, true) {
            *self.metrics.counts().calls.entry((self.method, code_name(code))).or_default() += 1;
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.count(Code::Cancelled);
    }
}

/// A call that fails at once has its status in the headers. Any other has it in the trailers.
fn count_at_end(mut call: Call, response: Response) -> Response {
    if let Some(status) = Status::from_header_map(response.headers()) {
        call.count(status.code());
        return response;
    }
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            if let Some(status) = frame.trailers_ref().and_then(Status::from_header_map) {
                call.count(status.code());
            }
            frame
        }))
    })
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;

    use super::*;

    const METHOD: &str = "ImageService/ImportImage";

    /// Returns a response that begins well and ends with `ABORTED`.
    fn failing_response(metrics: &RequestMetrics) -> Response {
        let mut trailers = HeaderMap::new();
        Status::aborted("the image ended").add_header(&mut trailers).expect("valid status");
        let body = Body::new(Body::from("message").with_trailers(async { Some(Ok(trailers)) }));
        count_at_end(
            Call { metrics: metrics.clone(), method: METHOD, is_counted: false },
            Response::new(body),
        )
    }

    #[tokio::test]
    async fn streaming_call_is_counted_by_how_it_ends() {
        let metrics = RequestMetrics::default();
        failing_response(&metrics).into_body().collect().await.expect("read response");
        assert_eq!(metrics.snapshot().calls, [((METHOD, "ABORTED"), 1)].into());
        drop(failing_response(&metrics));
        assert_eq!(metrics.snapshot().calls, [((METHOD, "ABORTED"), 1), ((METHOD, "CANCELLED"), 1)].into());
    }
}
