//! Finds the age of the oldest host request in flight, without a list of requests.
//!
//! A request can wait in the fair queue, for a range lock, for its replicas and for a flush, so no single wait shows
//! how long the host has waited. All requests that start between two samples hold the same reference-counted token,
//! which lives for as long as the slowest of them.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_io::Instant;

/// See the [module documentation](self).
#[derive(Default)]
pub(super) struct RequestAges {
    /// The token of the requests that have started since the last sample.
    current: RefCell<Rc<()>>,
    /// The earlier tokens that are still held, oldest first, with the time of the first sample that saw each. The
    /// number of requests in flight bounds their number.
    sampled: RefCell<Vec<(Instant, Weak<()>)>>,
}

impl RequestAges {
    /// Returns the token that a request holds until it ends.
    #[inline(always)]
    pub(super) fn start(&self) -> Rc<()> {
        Rc::clone(&self.current.borrow())
    }

    /// Returns the age of the oldest request, too low by up to the interval between two calls.
    pub(super) fn sample(&self, now: Instant) -> Duration {
        let mut sampled = self.sampled.borrow_mut();
        sampled.retain(|(_, token)| token.strong_count() > 0);
        if Rc::strong_count(&self.current.borrow()) > 1 {
            sampled.push((now, Rc::downgrade(&self.current.take())));
        }
        sampled.first().map_or(Duration::ZERO, |(seen_at, _)| now.since(*seen_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_is_that_of_the_oldest_request_in_flight() {
        let ages = RequestAges::default();
        let age_at = |second| ages.sample(Instant::default() + Duration::from_secs(second)).as_secs();
        assert_eq!(age_at(1), 0);
        let first = ages.start();
        assert_eq!(age_at(2), 0);
        let second = ages.start();
        drop(ages.start());
        assert_eq!(age_at(3), 1);
        assert_eq!(age_at(7), 5);
        drop(first);
        assert_eq!(age_at(7), 4);
        drop(second);
        assert_eq!(age_at(8), 0);
    }
}
