//! Logs: text or JSON on the standard error stream; the level can change while the node runs.

mod writer;

use std::io::IsTerminal;

use ashlar_telemetry::Exporter;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{Layer, Registry, reload};

pub use self::writer::finish;
use crate::config::{LogFormat, LogLevel, LogSettings};

/// Changes the level of the logs.
#[derive(Debug, Clone)]
pub struct LevelSwitch(reload::Handle<LevelFilter, Registry>);

impl LevelSwitch {
    /// Logs this and everything graver from now on.
    pub fn set(&self, level: LogLevel) {
        // It fails only if the subscriber is gone, and then there are no logs.
        let _ = self.0.reload(filter(level));
    }
}

/// Installs the global subscriber. `format` overrides the configured format. Call [`finish`] before exiting.
pub fn start(settings: LogSettings, format: Option<LogFormat>, exporter: Option<&Exporter>) -> LevelSwitch {
    let panics = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // An abort would lose the queued lines that explain the panic.
        if cfg!(panic = "abort") {
            finish();
        }
        panics(panic);
    }));
    let (level, handle) = reload::Layer::new(filter(settings.level));
    let layer = tracing_subscriber::fmt::layer().with_writer(writer::start());
    let layer = match format.unwrap_or(settings.format) {
        LogFormat::Json => layer.json().flatten_event(true).boxed(),
        LogFormat::Text => layer.with_ansi(std::io::stderr().is_terminal()).boxed(),
    };
    let subscriber = Registry::default().with(level).with(layer).with(exporter.map(Exporter::layer));
    // It fails only if the process logs already, as tests in one process may: that goes on.
    let _ = tracing::subscriber::set_global_default(subscriber);
    LevelSwitch(handle)
}

fn filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    }
}
