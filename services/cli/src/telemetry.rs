//! Trace export for API calls (docs/how-to/tracing.md).

use ashlar_telemetry::{Exporter, Settings};
use tracing_subscriber::prelude::*;

use crate::exit::{Failure, Outcome};

/// Standard OpenTelemetry environment variable for the collector's address.
const ENDPOINT_VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

/// Starts tracing every API call if the environment names a collector.
pub(crate) fn start() -> Outcome<Option<Exporter>> {
    let endpoint = std::env::var(ENDPOINT_VARIABLE).ok().filter(|endpoint| !endpoint.is_empty());
    let Some(endpoint) = endpoint else { return Ok(None) };
    let instance = std::process::id().to_string();
    let exporter = Exporter::start(Settings { endpoint, sample_ratio: 1.0, service: "ashlar", instance })
        .map_err(|error| Failure::usage(format!("exporting traces to {ENDPOINT_VARIABLE}"), error))?;
    tracing_subscriber::registry().with(exporter.layer()).init();
    Ok(Some(exporter))
}
