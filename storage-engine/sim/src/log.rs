//! Captures the engine's log messages in the simulation trace.

#![expect(clippy::disallowed_methods, reason = "a simulation stays on its thread")]

use std::cell::RefCell;
use std::fmt::{Debug, Write};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber, dispatcher};

use crate::executor::Simulation;

thread_local! {
    /// The simulation running on this thread.
    static RUN: RefCell<Option<Simulation>> = const { RefCell::new(None) };
}

/// Runs `work` with log messages redirected to the trace of `simulation`.
pub(crate) fn traced<T>(simulation: &Simulation, work: impl FnOnce() -> T) -> T {
    let _guard = RunGuard::set(simulation);
    dispatcher::with_default(&Dispatch::new(TraceSubscriber), work)
}

/// Restores the thread's previous simulation on drop, including after a panic.
struct RunGuard(Option<Simulation>);

impl RunGuard {
    fn set(simulation: &Simulation) -> Self {
        Self(RUN.with(|run| run.replace(Some(simulation.clone()))))
    }
}

impl Drop for RunGuard {
    fn drop(&mut self) {
        let previous = RUN.with(|run| run.replace(self.0.take()));
        drop(previous);
    }
}

struct TraceSubscriber;

impl Subscriber for TraceSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::DEBUG
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = LogLine(format!("{}:", event.metadata().level()));
        event.record(&mut line);
        RUN.with(|run| {
            if let Some(run) = &*run.borrow() {
                run.note(format!("{} {}", run.current_process(), line.0));
            }
        });
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Formats an event as its message followed by `name=value` fields.
struct LogLine(String);

impl Visit for LogLine {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}
