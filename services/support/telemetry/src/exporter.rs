//! Batched span export to an OTLP collector. A slow collector causes dropped spans, never delayed requests.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::trace::TracerProvider;
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{ExporterBuildError, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider, Span, SpanData, SpanExporter,
    SpanProcessor,
};
use tokio::runtime::Runtime;
use tracing::Subscriber;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::registry::LookupSpan;

/// Maximum number of spans waiting for export.
const QUEUE_MAX: usize = 8192;

/// Maximum number of spans in one export request.
const BATCH_MAX: usize = 512;

/// Maximum time that a span waits for its batch to fill.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// Timeout of one export request, and of the final flush.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Instrumentation scope of all spans.
pub(crate) const SCOPE: &str = "ashlar";

/// The export queue of this process; unset while tracing is disabled.
pub(crate) static PROCESSOR: OnceLock<BatchSpanProcessor> = OnceLock::new();

/// Exporter configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// OTLP/gRPC endpoint of the collector: `http://HOST:PORT`.
    pub endpoint: String,
    /// Fraction of new traces to sample, from 0 to 1. A call within a trace follows the caller's decision.
    pub sample_ratio: f64,
    /// Value of `service.name`.
    pub service: &'static str,
    /// Value of `service.instance.id`.
    pub instance: String,
}

/// Failure to start the exporter.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The endpoint is invalid.
    #[error("invalid trace collector endpoint: {0}")]
    Endpoint(#[from] ExporterBuildError),
    /// The runtime could not be created.
    #[error("failed to start the trace export thread: {0}")]
    Runtime(#[from] std::io::Error),
}

/// Exports spans until dropped. Dropping blocks for up to 5 s to flush the queue, so do it outside async code.
#[must_use = "dropping the exporter stops tracing"]
pub struct Exporter {
    provider: SdkTracerProvider,
}

impl Exporter {
    /// Starts the exporter and enables W3C Trace Context propagation. Call it once, outside async code.
    ///
    /// # Errors
    /// The endpoint is malformed. An unreachable collector is only logged.
    pub fn start(settings: Settings) -> Result<Self, StartError> {
        let mut collector = Collector::new(settings.endpoint)?;
        let resource = Resource::builder_empty().with_service_name(settings.service).with_attributes([
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", settings.instance),
        ]);
        collector.client.set_resource(&resource.build());
        let batching = BatchConfigBuilder::default()
            .with_max_queue_size(QUEUE_MAX)
            .with_max_export_batch_size(BATCH_MAX)
            .with_scheduled_delay(BATCH_DELAY);
        let processor = PROCESSOR.get_or_init(|| BatchSpanProcessor::new(collector, batching.build()));
        let provider = SdkTracerProvider::builder()
            .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(settings.sample_ratio))))
            .with_span_processor(SharedProcessor(processor))
            .build();
        opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
        Ok(Self { provider })
    }

    /// Returns the subscriber layer that exports this crate's spans. Log events and library spans are not exported.
    pub fn layer<S: Subscriber + for<'a> LookupSpan<'a>>(&self) -> impl Layer<S> + use<S> {
        tracing_opentelemetry::layer()
            .with_tracer(self.provider.tracer(SCOPE))
            .with_location(false)
            .with_threads(false)
            .with_filter(filter_fn(|metadata| metadata.target() == crate::span::TARGET))
    }
}

impl Drop for Exporter {
    fn drop(&mut self) {
        // Export failures are logged where they occur.
        let _ = self.provider.shutdown_with_timeout(EXPORT_TIMEOUT);
    }
}

/// Lets the tracer share its queue with [`crate::FinishedSpan`].
#[derive(Debug)]
struct SharedProcessor(&'static BatchSpanProcessor);

impl SpanProcessor for SharedProcessor {
    fn on_start(&self, span: &mut Span, context: &Context) {
        self.0.on_start(span, context);
    }

    fn on_end(&self, span: SpanData) {
        self.0.on_end(span);
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.0.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.0.shutdown_with_timeout(timeout)
    }
}

/// OTLP client that logs the start and the end of a collector outage, rather than every failed request.
#[derive(Debug)]
struct Collector {
    client: opentelemetry_otlp::SpanExporter,
    endpoint: String,
    is_failing: AtomicBool,
    /// Drives the connection, which outlives the application's own runtimes.
    runtime: Runtime,
}

impl Collector {
    fn new(endpoint: String) -> Result<Self, StartError> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let builder = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_endpoint(&endpoint);
        let client = runtime.block_on(async { builder.with_timeout(EXPORT_TIMEOUT).build() })?;
        Ok(Self { client, endpoint, is_failing: AtomicBool::new(false), runtime })
    }
}

impl SpanExporter for Collector {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.runtime.block_on(self.client.export(batch));
        let endpoint = &self.endpoint;
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match &result {
            Err(error) if !was_failing => tracing::warn!(endpoint, %error, "failed to export traces"),
            Ok(()) if was_failing => tracing::info!(endpoint, "trace export recovered"),
            _ => {}
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use crate::{FinishedSpan, SpanKind};

    #[test]
    fn unresponsive_collector_does_not_block_shutdown() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind listener");
        let endpoint = format!("http://{}", listener.local_addr().expect("get local address"));
        let settings = Settings { endpoint, sample_ratio: 1.0, service: "test", instance: "a".to_owned() };
        let exporter = Exporter::start(settings).expect("start exporter");
        let span = FinishedSpan {
            name: "write",
            trace_id: 1,
            span_id: 1,
            parent: None,
            kind: SpanKind::Internal,
            start: SystemTime::now(),
            end: SystemTime::now(),
            attributes: Vec::new(),
        };
        let shutdown = std::thread::spawn(move || {
            let _connection = listener.accept().expect("accept exporter");
            drop(exporter);
        });
        // The queue never drains.
        while !shutdown.is_finished() {
            span.clone().export();
        }
        shutdown.join().expect("shut down exporter");
    }
}
