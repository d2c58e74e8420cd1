//! Span creation: `tracing` spans on the control side, and spans that data cores have already timed.

use std::time::SystemTime;

use opentelemetry::trace::{SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks, SpanProcessor};
use tracing::{Instrument, Span, field};
use tracing_opentelemetry::OpenTelemetrySpanExt;

use crate::exporter::{PROCESSOR, SCOPE};

/// `tracing` target of the spans that are exported.
pub(crate) const TARGET: &str = module_path!();

/// Runs `work` in a child of the current span, or in a new trace. `error` returns the message of a failed result.
pub async fn in_span<T>(
    name: &str,
    kind: SpanKind,
    work: impl Future<Output = T>,
    error: impl FnOnce(&T) -> Option<String>,
) -> T {
    run(create(name, kind), work, error).await
}

pub(crate) fn create(name: &str, kind: SpanKind) -> Span {
    if PROCESSOR.get().is_none() {
        return Span::none();
    }
    // Error level, so that the configured log level cannot disable tracing.
    tracing::error_span!(target: TARGET, "traced", otel.name = name, otel.kind = ?kind, trace_id = field::Empty)
}

/// Runs `work` in `span`. If the trace is sampled, log lines carry its ID.
pub(crate) async fn run<T>(
    span: Span,
    work: impl Future<Output = T>,
    error: impl FnOnce(&T) -> Option<String>,
) -> T {
    let context = span.context().span().span_context().clone();
    if context.is_sampled() {
        span.record("trace_id", field::display(context.trace_id()));
    }
    let result = work.instrument(span.clone()).await;
    if let Some(message) = error(&result) {
        span.set_status(Status::error(message));
    }
    result
}

/// A data-path span. It bypasses the tracer because every node derives the same IDs from the write (decision 17).
#[derive(Debug, Clone, PartialEq)]
pub struct FinishedSpan {
    /// Operation name.
    pub name: &'static str,
    /// Trace ID; not zero.
    pub trace_id: u128,
    /// Span ID; not zero.
    pub span_id: u64,
    /// ID of the parent span; `None` for the root.
    pub parent: Option<u64>,
    pub kind: SpanKind,
    pub start: SystemTime,
    pub end: SystemTime,
    pub attributes: Vec<KeyValue>,
}

impl FinishedSpan {
    /// Queues the span for export without blocking. Drops it if the queue is full or tracing is disabled.
    pub fn export(self) {
        let Some(processor) = PROCESSOR.get() else { return };
        let trace = self.trace_id.into();
        let span = self.span_id.into();
        processor.on_end(SpanData {
            span_context: SpanContext::new(trace, span, TraceFlags::SAMPLED, false, TraceState::default()),
            parent_span_id: self.parent.map_or(SpanId::INVALID, SpanId::from),
            parent_span_is_remote: self.kind == SpanKind::Server,
            span_kind: self.kind,
            name: self.name.into(),
            start_time: self.start,
            end_time: self.end,
            attributes: self.attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: Status::Unset,
            instrumentation_scope: InstrumentationScope::builder(SCOPE).build(),
        });
    }
}
