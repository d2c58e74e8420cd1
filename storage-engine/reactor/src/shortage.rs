//! Recognizes and remembers errors that mean that this process lacks a resource, such as file descriptors, memory or
//! threads (CONTROL C16). They say nothing about the device or the peer that the failed call was about.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::{self, Instant};

/// How long a shortage counts after its last error. Longer than the interval at which failed work is retried.
const RETENTION: Duration = Duration::from_secs(10);

/// The last shortage anywhere in this process.
static PROCESS: Shortage = Shortage::new();

/// Returns whether a system call has failed for lack of a local resource. io_uring cancels an operation for which it
/// cannot start a worker thread, whereas nothing awaits those that the reactor cancels.
pub fn is_shortage(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::ENOBUFS | libc::EAGAIN | libc::ECANCELED)
    )
}

/// Remembers `error` for [`describe`] if it is a shortage. Never blocks.
pub fn record(error: &io::Error) {
    PROCESS.record(error, clock::read());
}

/// Describes what this process lacks now or has lacked in the last 10 s. Makes system calls that do not block.
pub fn describe() -> Option<String> {
    // A process without descriptors may have no call that fails, until a host connects.
    if let Err(error) = UnixDatagram::unbound() {
        record(&error);
    }
    let error = PROCESS.recent(clock::read())?;
    let resource = match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => "file descriptors",
        Some(libc::ENOMEM | libc::ENOBUFS) => "memory",
        _ => "threads or memory",
    };
    Some(format!("out of {resource}: {error}"))
}

/// The last error that was a shortage. Any thread can update it without a lock.
#[derive(Debug)]
pub(crate) struct Shortage {
    errno: AtomicI32,
    /// When the error stops counting, in nanoseconds of [`clock::read`].
    expiry_ns: AtomicU64,
}

impl Shortage {
    pub(crate) const fn new() -> Self {
        Self { errno: AtomicI32::new(0), expiry_ns: AtomicU64::new(0) }
    }

    pub(crate) fn record(&self, error: &io::Error, now: Instant) {
        if let Some(errno) = error.raw_os_error()
            && is_shortage(error)
        {
            self.errno.store(errno, Ordering::Relaxed);
            self.expiry_ns.store((now + RETENTION).as_ns(), Ordering::Release);
        }
    }

    pub(crate) fn recent(&self, now: Instant) -> Option<io::Error> {
        let is_recent = now.as_ns() < self.expiry_ns.load(Ordering::Acquire);
        is_recent.then(|| io::Error::from_raw_os_error(self.errno.load(Ordering::Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shortages_are_remembered_and_they_expire() {
        let shortage = Shortage::new();
        let start = Instant::default();
        for errno in [libc::EIO, libc::ENOSPC, libc::ENODEV] {
            shortage.record(&io::Error::from_raw_os_error(errno), start);
        }
        assert!(shortage.recent(start).is_none());
        shortage.record(&io::Error::from_raw_os_error(libc::EMFILE), start);
        let remembered = shortage.recent(start + RETENTION / 2).expect("shortage is recent");
        assert_eq!(remembered.raw_os_error(), Some(libc::EMFILE));
        assert!(shortage.recent(start + RETENTION).is_none());
    }
}
