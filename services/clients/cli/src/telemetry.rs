//! Trace export for API calls (docs/how-to/monitoring.md).

use ashlar_client::output;
use ashlar_telemetry::{Exporter, Settings};
use tracing_subscriber::prelude::*;

/// Standard OpenTelemetry environment variable for the collector's address.
const ENDPOINT_VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

/// Starts tracing every API call if the environment names a collector. The variable may be meant for other tools, so
/// an unusable value is only a warning.
pub(crate) fn start() -> Option<Exporter> {
    let endpoint = std::env::var(ENDPOINT_VARIABLE).ok().filter(|endpoint| !endpoint.is_empty())?;
    let instance = std::process::id().to_string();
    let settings = Settings { endpoint, sample_ratio: 1.0, service: "ashlar", instance };
    let Ok(exporter) = Exporter::start(settings) else {
        output::note(&format!("ashlar: tracing is disabled: {ENDPOINT_VARIABLE} must be http://HOST:PORT"));
        return None;
    };
    tracing_subscriber::registry().with(exporter.layer()).init();
    Some(exporter)
}
