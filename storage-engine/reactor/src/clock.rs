//! The data cores' clock: `CLOCK_BOOTTIME`, which keeps running during system suspend (PROTOCOL R12).

pub use ashlar_io::Instant;

/// Reads the clock. On a data core, prefer the cached [`crate::now`].
pub fn read() -> Instant {
    crate::sys::boottime()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_monotonic() {
        let first = read();
        assert!(read() >= first);
        assert!(first.as_ns() > 0);
    }
}
