//! Distributed tracing with OpenTelemetry (docs/how-to/monitoring.md).
//!
//! A process starts at most one [`Exporter`] and adds its layer to the `tracing` subscriber. Without an exporter no
//! spans are created.

mod exporter;
pub mod grpc;
mod span;

pub use exporter::{Exporter, Settings, StartError};
pub use opentelemetry::KeyValue;
pub use opentelemetry::trace::SpanKind;
pub use span::{FinishedSpan, in_span};
