//! Tracing and status codes for gRPC servers.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use opentelemetry::trace::SpanKind;
use tonic::{Code, Status};
use tracing::Instrument;
use tracing_opentelemetry::OpenTelemetrySpanExt;

/// Returns the canonical name of a gRPC status code.
pub const fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Returns the status code in the response headers. A response that reports its status in trailers counts as `OK`.
fn response_code(response: &Response) -> Code {
    Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code())
}

/// Middleware that runs each call in a server span, continuing the caller's trace if there is one.
pub async fn trace(request: Request, next: Next) -> Response {
    let span = crate::span::create(request.uri().path().trim_start_matches('/'), SpanKind::Server);
    // Fails only if tracing is disabled.
    let _ = span.set_parent(ashlar_proto::trace::extract(request.headers()));
    let error = |response: &Response| {
        let code = response_code(response);
        (code != Code::Ok).then(|| code_name(code).to_owned())
    };
    crate::span::run(span, next.run(request), error).await
}

/// Runs `work` in its own task, within the current span, so that a canceled call cannot leave a change half applied.
///
/// # Errors
/// `INTERNAL` if the task panicked.
pub async fn run_to_completion<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, Status> {
    tokio::spawn(work.in_current_span()).await.map_err(|error| Status::internal(error.to_string()))
}

#[cfg(test)]
mod tests {
    use opentelemetry::Context;
    use opentelemetry::trace::{TraceContextExt, TracerProvider};
    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tracing_subscriber::prelude::*;

    use super::*;

    #[tokio::test]
    async fn detached_work_stays_in_its_trace() {
        let tracer = SdkTracerProvider::builder().build().tracer("test");
        let layer = tracing_opentelemetry::layer().with_tracer(tracer);
        let _subscriber = tracing_subscriber::registry().with(layer).set_default();
        let detached = || run_to_completion(async { Context::current().span().span_context().clone() });
        let span = tracing::info_span!("call");
        let expected = span.context().span().span_context().clone();
        assert!(expected.is_valid());
        assert_eq!(detached().instrument(span).await.expect("run task"), expected);
        assert!(!detached().await.expect("run task").is_valid());
    }
}
