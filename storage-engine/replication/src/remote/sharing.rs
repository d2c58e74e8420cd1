//! A session's part in sharing the network between hosts and background traffic (PROTOCOL Q3).
//!
//! While it has background traffic, the session sends probes on its connection. Each tells the other node how long the
//! previous one was delayed, so the throttles at both ends see the same queues.

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use ashlar_io::{Instant, World};
use ashlar_store::lane::Origin;
use ashlar_store::qos::{Direction, NetworkThrottle, TrafficClass};

use super::message::{Request, Response};

/// Mean time between probes. The times are random, so that probes do not fall into step with paced traffic.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// How long probes continue after the last reservation.
const PROBE_LINGER: Duration = Duration::from_secs(1);

/// The longest round trip that counts as that of an idle network. A session may never see its network idle.
const IDLE_ROUND_TRIP_MAX: Duration = Duration::from_millis(2);

/// Returns on whose behalf an update is sent.
#[inline]
pub(super) fn class_of(origin: Origin) -> TrafficClass {
    if origin == Origin::Shard { TrafficClass::Hosts } else { TrafficClass::Background }
}

/// See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct Sharing {
    /// Without one, the session is not throttled.
    pub(super) throttle: OnceCell<NetworkThrottle>,
    /// `None` unless [`Self::probe`] is running.
    probes_until: Cell<Option<Instant>>,
    shortest_round_trip: Cell<Option<Duration>>,
    /// Whether the other node has a limit, without which there is no need to ask it for time.
    pub(super) is_remote_limiting: Cell<bool>,
}

impl Sharing {
    #[inline]
    pub(super) fn record(&self, direction: Direction, class: TrafficClass, bytes: usize) {
        if let Some(throttle) = self.throttle.get() {
            throttle.record(direction, class, bytes);
        }
    }

    /// Notes that there is background traffic. Returns whether the caller must start [`Self::probe`].
    pub(super) fn extend_probes(&self, now: Instant) -> bool {
        self.probes_until.replace(Some(now + PROBE_LINGER)).is_none()
    }

    /// Sends probes until the background traffic ends, or `call` fails because the session is closed.
    pub(super) async fn probe<F>(&self, world: &impl World, call: impl Fn(Request) -> F)
    where
        F: Future<Output = Option<Response>>,
    {
        let mut previous_delay_us = None;
        while self.probes_until.get().is_some_and(|until| world.now() < until) {
            let sent_at = world.now();
            let Some(Response::Probed { is_limiting }) = call(Request::Probe { previous_delay_us }).await
            else {
                break;
            };
            self.is_remote_limiting.set(is_limiting);
            let round_trip = world.now().since(sent_at);
            let shortest = self.shortest_round_trip.get().unwrap_or(IDLE_ROUND_TRIP_MAX).min(round_trip);
            self.shortest_round_trip.set(Some(shortest));
            let delay = round_trip - shortest;
            if let Some(throttle) = self.throttle.get() {
                throttle.record_probe(delay, world.now());
            }
            previous_delay_us = Some(u32::try_from(delay.as_micros()).unwrap_or(u32::MAX));
            let pause_ns = world.random() % (2 * PROBE_INTERVAL.as_nanos() as u64);
            world.sleep(Duration::from_nanos(pause_ns)).await;
        }
        self.probes_until.set(None);
    }
}
