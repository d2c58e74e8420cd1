//! Text or JSON logging to standard error, with a level that can change at runtime.

mod writer;

use ashlar_api::AUDIT_TARGET;
use ashlar_telemetry::Exporter;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{Layer, Registry, reload};

pub use self::writer::finish;
use crate::config::{LogFormat, LogLevel, LogSettings};

/// Handle for changing the log level at runtime.
#[derive(Debug, Clone)]
pub struct LevelHandle(reload::Handle<Targets, Registry>);

impl LevelHandle {
    /// Sets the minimum severity to log.
    pub fn set(&self, level: LogLevel) {
        // Fails only if the subscriber has been dropped, in which case the level is irrelevant.
        let _ = self.0.reload(filter(level));
    }
}

/// Installs the global subscriber. `format` overrides the configured format. Call [`finish`] before exiting.
pub fn start(settings: LogSettings, format: Option<LogFormat>, exporter: Option<&Exporter>) -> LevelHandle {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // An abort would lose the queued lines that explain the panic.
        if cfg!(panic = "abort") {
            finish();
        }
        default_hook(panic);
    }));
    let (level, handle) = reload::Layer::new(filter(settings.level));
    let layer = tracing_subscriber::fmt::layer().with_writer(writer::start());
    let layer = match format.unwrap_or(settings.format) {
        LogFormat::Json => layer.json().flatten_event(true).boxed(),
        // The writer could not tell colors from the escape sequences of a caller.
        LogFormat::Text => layer.with_ansi(false).boxed(),
    };
    let subscriber = Registry::default().with(level).with(layer).with(exporter.map(Exporter::layer));
    // Fails only if a subscriber is already installed, as can happen in tests.
    let _ = tracing::subscriber::set_global_default(subscriber);
    LevelHandle(handle)
}

fn filter(level: LogLevel) -> Targets {
    let default = match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    };
    Targets::new().with_default(default).with_target(AUDIT_TARGET, LevelFilter::INFO)
}
