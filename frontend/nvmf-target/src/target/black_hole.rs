//! Detects paths that deliver small packets, such as keep-alives, but drop those that carry data (NVME N18).

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_nvme::ids::Nqn;
use ashlar_reactor::Instant;
use ashlar_reactor::net::TcpStatus;

use crate::limits::BLACK_HOLE_HOLD_DOWN;

/// Interval between two samples of a connection.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a connection must be stuck. TCP retransmits four times in this time, so random loss rarely lasts as long.
const STUCK_MIN: Duration = Duration::from_secs(3);

/// Number of intervals in which the host must be active meanwhile. One may be the end of a complete outage.
const ACTIVE_INTERVALS_MIN: u32 = 2;

/// Bytes per interval that show that data is delivered. More than a Connect transfers.
const PROGRESS_BYTES_MIN: u64 = 4096;

/// The direction in which a path drops data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// Writes stall.
    FromHost,
    /// Reads stall.
    ToHost,
}

/// One observation of an I/O queue.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    pub(crate) at: Instant,
    pub(crate) tcp: TcpStatus,
    /// The rest of a PDU, or data requested by R2T, is outstanding.
    pub(crate) awaits_data: bool,
    /// The last activity on any queue of the controller.
    pub(crate) host_activity: Instant,
}

impl Sample {
    fn delivered_bytes(&self, direction: Direction) -> u64 {
        match direction {
            Direction::FromHost => self.tcp.bytes_received,
            Direction::ToHost => self.tcp.bytes_acked,
        }
    }

    fn is_missing_data(&self, direction: Direction) -> bool {
        let tcp = &self.tcp;
        match direction {
            // Segments that are queued but not readable follow a gap. An R2T in transit cannot be answered yet.
            Direction::FromHost => {
                tcp.readable_bytes == 0
                    && (tcp.receive_memory_bytes > 0 || (self.awaits_data && !tcp.is_sending))
            }
            // A host that stops reading closes its window.
            Direction::ToHost => tcp.retransmits > 0 && tcp.peer_window_bytes > 0,
        }
    }
}

/// The history of one direction of a connection.
#[derive(Debug, Default)]
struct Flow {
    stuck_since: Option<Instant>,
    active_intervals: u32,
    is_blocked: bool,
    progressed_at: Option<Instant>,
}

impl Flow {
    fn update(&mut self, direction: Direction, before: &Sample, sample: &Sample) {
        let delivered = sample.delivered_bytes(direction).saturating_sub(before.delivered_bytes(direction));
        if delivered >= PROGRESS_BYTES_MIN || (delivered > 0 && self.is_blocked) {
            self.progressed_at = Some(sample.at);
        }
        if delivered == 0 && before.is_missing_data(direction) && sample.is_missing_data(direction) {
            let since = *self.stuck_since.get_or_insert(before.at);
            if sample.host_activity > before.host_activity {
                self.active_intervals += 1;
            }
            self.is_blocked =
                sample.at.since(since) >= STUCK_MIN && self.active_intervals >= ACTIVE_INTERVALS_MIN;
        } else {
            *self = Self { progressed_at: self.progressed_at, ..Self::default() };
        }
    }
}

/// The detector of one I/O queue.
#[derive(Debug, Default)]
pub(crate) struct Detector {
    last: Sample,
    from_host: Flow,
    to_host: Flow,
}

impl Detector {
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now.since(self.last.at) >= SAMPLE_INTERVAL
    }

    pub(crate) fn update(&mut self, sample: Sample) {
        self.from_host.update(Direction::FromHost, &self.last, &sample);
        self.to_host.update(Direction::ToHost, &self.last, &sample);
        self.last = sample;
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.from_host.is_blocked || self.to_host.is_blocked
    }
}

/// When a path was last seen to be blocked, and last seen to deliver data.
#[derive(Debug, Default)]
struct Evidence {
    blocked_at: Instant,
    progressed_at: Option<Instant>,
}

/// A path between a host and a subsystem that drops data in one direction.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockedPath {
    pub subsystem: Nqn,
    pub host: Nqn,
    pub direction: Direction,
}

/// The black holes of a target. They outlive the connections that revealed them.
#[derive(Debug, Default)]
pub(crate) struct BlackHoles(BTreeMap<BlockedPath, Evidence>);

impl BlackHoles {
    /// Records the findings of one queue. Progress counts only if `is_serving`, since otherwise no data is transferred.
    pub(crate) fn record(&mut self, subsystem: &Nqn, host: &Nqn, detector: &Detector, is_serving: bool) {
        for (direction, flow) in
            [(Direction::FromHost, &detector.from_host), (Direction::ToHost, &detector.to_host)]
        {
            let key = || BlockedPath { subsystem: subsystem.clone(), host: host.clone(), direction };
            if flow.is_blocked {
                self.0.entry(key()).or_default().blocked_at = detector.last.at;
            } else if is_serving
                && !self.0.is_empty()
                && let Some(evidence) = self.0.get_mut(&key())
            {
                evidence.progressed_at = evidence.progressed_at.max(flow.progressed_at);
            }
        }
    }

    /// Discards the black holes that have ended, and returns the others.
    pub(crate) fn current(&mut self, now: Instant) -> Vec<BlockedPath> {
        self.0.retain(|_, evidence| {
            // The progress of one queue must not hide that another is still blocked.
            let has_recovered = evidence.progressed_at > Some(evidence.blocked_at);
            let hold_down = if has_recovered { STUCK_MIN } else { BLACK_HOLE_HOLD_DOWN };
            now.since(evidence.blocked_at) < hold_down
        });
        self.0.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Instant {
        Instant::default() + Duration::from_secs(second)
    }

    /// Returns a sample of an idle queue whose host sends keep-alives.
    fn idle(second: u64) -> Sample {
        let tcp = TcpStatus { peer_window_bytes: 65536, ..TcpStatus::default() };
        Sample { at: at(second), tcp, awaits_data: false, host_activity: at(second) }
    }

    fn gap(sample: &mut Sample) {
        sample.tcp.receive_memory_bytes = 2048;
    }

    fn retransmitting(sample: &mut Sample) {
        sample.tcp.retransmits = 2;
        sample.tcp.is_sending = true;
    }

    /// Feeds a detector one sample per second, starting at 1 s, and returns it after `seconds`.
    fn run(seconds: u64, change: impl Fn(&mut Sample, u64)) -> Detector {
        let mut detector = Detector::default();
        for second in 1..=seconds {
            let mut sample = idle(second);
            change(&mut sample, second);
            detector.update(sample);
        }
        detector
    }

    fn detection_time(change: impl Fn(&mut Sample, u64)) -> Option<u64> {
        (1..30).find(|seconds| run(*seconds, &change).is_blocked())
    }

    #[test]
    fn stuck_connection_of_an_active_host_is_detected() {
        assert_eq!(detection_time(|sample, _| gap(sample)), Some(4));
        assert_eq!(detection_time(|sample, _| sample.awaits_data = true), Some(4));
        assert_eq!(detection_time(|sample, _| retransmitting(sample)), Some(4));
    }

    #[test]
    fn other_stalls_are_not_black_holes() {
        type Change = fn(&mut Sample, u64);
        let cases: [(&str, Change); 6] = [
            ("idle", |_, _| {}),
            ("the target does not read", |sample, _| {
                gap(sample);
                sample.tcp.readable_bytes = 1;
            }),
            ("the host does not read", |sample, _| {
                retransmitting(sample);
                sample.tcp.peer_window_bytes = 0;
                sample.awaits_data = true;
            }),
            ("the host has vanished", |sample, _| {
                retransmitting(sample);
                sample.host_activity = at(0);
            }),
            ("an outage has just ended", |sample, second| {
                retransmitting(sample);
                sample.host_activity = at(if second < 5 { 0 } else { 5 });
            }),
            ("lossy, but advancing", |sample, second| {
                gap(sample);
                retransmitting(sample);
                sample.tcp.bytes_received = second / 3;
                sample.tcp.bytes_acked = second / 3;
            }),
        ];
        for (name, change) in cases {
            assert_eq!(detection_time(change), None, "{name}");
        }
    }

    #[test]
    fn black_hole_ends_with_progress_in_its_direction_or_after_the_hold_down() {
        let nqn = Nqn::parse("nqn.2026-01.com.example:a").expect("parse NQN");
        let remains = |later: &Detector, is_serving, now| {
            let mut holes = BlackHoles::default();
            holes.record(&nqn, &nqn, &run(4, |sample, _| gap(sample)), true);
            holes.record(&nqn, &nqn, later, is_serving);
            let path =
                BlockedPath { subsystem: nqn.clone(), host: nqn.clone(), direction: Direction::FromHost };
            holes.current(now) == [path]
        };
        let writing = run(5, |sample, second| sample.tcp.bytes_received = second * 4096);
        let reading = run(5, |sample, second| sample.tcp.bytes_acked = second * 4096);
        assert!(remains(&writing, true, at(6)), "the blocked queue may not have been sampled again");
        assert!(!remains(&writing, true, at(7)));
        assert!(remains(&writing, false, at(7)));
        assert!(remains(&reading, true, at(3) + BLACK_HOLE_HOLD_DOWN));
        assert!(!remains(&reading, true, at(4) + BLACK_HOLE_HOLD_DOWN));
    }
}
