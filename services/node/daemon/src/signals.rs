//! Unix signal handling for reload and shutdown.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The action requested by a signal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// SIGHUP: reload the configuration.
    Reload,
    /// SIGTERM or SIGINT: shut down.
    Stop,
}

/// Receiver for the signals the node handles.
#[derive(Debug)]
pub struct Signals {
    hangup: Signal,
    terminate: Signal,
    interrupt: Signal,
    /// Whether SIGHUP arrived during [`Signals::stop`].
    is_reload_pending: bool,
}

impl Signals {
    /// Installs the signal handlers.
    ///
    /// # Errors
    /// Fails if a handler cannot be registered.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            hangup: signal(SignalKind::hangup())?,
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            is_reload_pending: false,
        })
    }

    /// Waits for the next request.
    pub async fn next(&mut self) -> Request {
        if std::mem::take(&mut self.is_reload_pending) { Request::Reload } else { self.recv().await }
    }

    async fn recv(&mut self) -> Request {
        tokio::select! {
            _ = self.hangup.recv() => Request::Reload,
            _ = self.terminate.recv() => Request::Stop,
            _ = self.interrupt.recv() => Request::Stop,
        }
    }

    /// Waits for a stop request. A reload received in the meantime is returned by the next call to [`Signals::next`].
    pub async fn stop(&mut self) {
        while self.recv().await != Request::Stop {
            self.is_reload_pending = true;
        }
    }
}
