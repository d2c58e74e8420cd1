//! Trace context propagation through gRPC metadata.
//!
//! Uses the global OpenTelemetry propagator, which does nothing unless the process exports traces.

use opentelemetry::Context;
use opentelemetry::global::get_text_map_propagator;
use opentelemetry::propagation::{Extractor, Injector};
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::metadata::{MetadataKey, MetadataMap};

/// Adds the current trace context to the metadata of an outgoing request.
pub(crate) fn inject(metadata: &mut MetadataMap) {
    get_text_map_propagator(|propagator| propagator.inject(&mut MetadataInjector(metadata)));
}

/// Returns the caller's trace context, which is empty if the headers are missing or malformed.
pub fn extract(headers: &HeaderMap) -> Context {
    get_text_map_propagator(|propagator| {
        propagator.extract_with_context(&Context::new(), &HeaderExtractor(headers))
    })
}

struct MetadataInjector<'a>(&'a mut MetadataMap);

impl Injector for MetadataInjector<'_> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(key), Ok(value)) = (MetadataKey::from_bytes(key.as_bytes()), value.parse()) {
            self.0.insert(key, value);
        }
    }
}

struct HeaderExtractor<'a>(&'a HeaderMap);

impl Extractor for HeaderExtractor<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}
