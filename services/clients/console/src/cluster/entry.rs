//! The state of one cached query: when to fetch it, how long readers wait for it, and when it becomes stale.
//!
//! Only one fetch of an entry runs at a time, so results are stored in the order in which they were requested. A fetch
//! that started before a change is followed by another at once, and its result is not shown as fresh.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use tonic::{Code, Status};

use super::answer::{Answer, Basis};
use super::reading::Reading;

/// An entry is refreshed for this long after it was read. Browsers poll every second.
const ACTIVE_TIME: Duration = Duration::from_secs(5);

/// The pause after a fetch is at least this multiple of its duration, so that no query keeps a node busy.
const PAUSE_FACTOR: u32 = 2;

/// How much longer than usual a fetch may take before the previous value is stale. Enough for a failover.
const GRACE: Duration = Duration::from_millis(1500);

/// How long a reader waits for the replacement of a value that has aged because nobody was reading it.
const RESUME_PATIENCE: Duration = Duration::from_secs(1);

/// Maximum pause after a fetch that failed for a reason that may pass.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(5);

pub(super) type Value = Arc<dyn Any + Send + Sync>;

/// The timing of a query.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// The shortest pause between two fetches.
    pub(super) interval: Duration,
    /// How long readers wait for the first result, and for the first one after a change.
    pub(super) patience: Duration,
}

/// How the latest fetch ended.
#[derive(Debug)]
enum Outcome {
    Pending,
    Current,
    NoQuorum,
    Failed(String),
    NotFound(String),
    Forbidden(String),
}

#[derive(Debug, Clone, Copy)]
enum Wait {
    No,
    /// The next reader starts the wait.
    For(Duration),
    /// All readers share the deadline, so that a query that never completes delays only one poll.
    Until(Instant),
}

/// Whether a task is refreshing the entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refresh {
    Running,
    Stopped,
}

/// A fetch in progress.
#[derive(Debug)]
pub(super) struct Ticket {
    started_at: Instant,
    changes: u64,
}

/// What the task that refreshes an entry does next.
#[derive(Debug)]
pub(super) enum Step {
    Fetch(Ticket),
    SleepUntil(Instant),
    Stop,
}

#[derive(Debug)]
pub(super) struct Entry {
    pace: Pace,
    /// With the time at which it was last known to be current.
    value: Option<(Value, SystemTime)>,
    outcome: Outcome,
    read_at: Instant,
    due_at: Instant,
    overdue_at: Instant,
    last_duration: Duration,
    /// The number of changes that the user has made, and how many of them the outcome reflects.
    changes: u64,
    reflected_changes: u64,
    wait: Wait,
    refresh: Refresh,
}

impl Entry {
    pub(super) fn new(pace: Pace, now: Instant) -> Self {
        Self {
            pace,
            value: None,
            outcome: Outcome::Pending,
            read_at: now,
            due_at: now,
            overdue_at: now,
            last_duration: Duration::ZERO,
            changes: 0,
            reflected_changes: 0,
            wait: Wait::For(pace.patience),
            refresh: Refresh::Stopped,
        }
    }

    pub(super) fn read_at(&self) -> Instant {
        self.read_at
    }

    /// Returns the previous state of the refresh. If it was stopped, the caller must start it.
    pub(super) fn note_read(&mut self, now: Instant) -> Refresh {
        self.read_at = now;
        let has_aged = self.refresh == Refresh::Stopped && now >= self.overdue_at;
        if let Wait::For(patience) = self.wait {
            self.wait = Wait::Until(now + patience);
        } else if has_aged {
            self.wait = Wait::Until(now + self.pace.patience.min(RESUME_PATIENCE));
        }
        std::mem::replace(&mut self.refresh, Refresh::Running)
    }

    pub(super) fn note_change(&mut self) {
        self.changes += 1;
        self.wait = Wait::For(self.pace.patience);
    }

    /// Returns until when readers wait for a result, if they do.
    pub(super) fn awaited_until(&self) -> Option<Instant> {
        match self.wait {
            Wait::Until(deadline) => Some(deadline),
            Wait::No | Wait::For(_) => None,
        }
    }

    fn predates_change(&self) -> bool {
        self.reflected_changes < self.changes
    }

    pub(super) fn next_step(&mut self, now: Instant) -> Step {
        if now >= self.read_at + ACTIVE_TIME {
            self.refresh = Refresh::Stopped;
            Step::Stop
        } else if now >= self.due_at || self.predates_change() {
            Step::Fetch(Ticket { started_at: now, changes: self.changes })
        } else {
            Step::SleepUntil(self.due_at)
        }
    }

    pub(super) fn store(
        &mut self,
        ticket: Ticket,
        result: Result<Answer<Value>, Status>,
        now: Instant,
        wall_time: SystemTime,
    ) {
        debug_assert!(ticket.changes >= self.reflected_changes, "fetches of an entry do not overlap");
        self.outcome = match result {
            Ok(Answer { value, basis: Basis::NoQuorum }) => {
                let as_of = self.value.as_ref().map_or(wall_time, |(_, as_of)| *as_of);
                self.value = Some((value, as_of));
                Outcome::NoQuorum
            }
            Ok(Answer { value, .. }) => {
                self.value = Some((value, wall_time));
                Outcome::Current
            }
            Err(status) => failure(&status),
        };
        if matches!(self.outcome, Outcome::NotFound(_) | Outcome::Forbidden(_)) {
            self.value = None;
        }
        self.schedule(now.saturating_duration_since(ticket.started_at), now);
        self.reflected_changes = ticket.changes;
        if !self.predates_change() {
            self.wait = Wait::No;
        }
    }

    fn schedule(&mut self, duration: Duration, now: Instant) {
        let interval = self.pace.interval;
        let (pause, expected) = match self.outcome {
            Outcome::Current => {
                let previous = std::mem::replace(&mut self.last_duration, duration);
                // A single slow fetch, such as one during a failover, does not delay the next.
                (interval.max(duration.min(previous) * PAUSE_FACTOR), duration.max(previous))
            }
            Outcome::Failed(_) => (interval.min(RETRY_INTERVAL_MAX), Duration::ZERO),
            _ => (interval, Duration::ZERO),
        };
        self.due_at = now + pause;
        self.overdue_at = self.due_at + expected + GRACE;
    }

    /// `T` must be the type of the stored values.
    pub(super) fn reading<T: Send + Sync + 'static>(&self, now: Instant) -> Reading<T> {
        let value = self.value.clone().map(|(value, as_of)| {
            (value.downcast::<T>().expect("the key of an entry includes the type of its query"), as_of)
        });
        let problem = match &self.outcome {
            Outcome::NotFound(reason) => return Reading::NotFound { reason: reason.clone() },
            Outcome::Forbidden(reason) => return Reading::Forbidden { reason: reason.clone() },
            Outcome::Pending => Some("waiting for the cluster's first answer"),
            Outcome::Failed(reason) => Some(reason.as_str()),
            Outcome::NoQuorum => Some("the node that answered has no quorum"),
            Outcome::Current if self.predates_change() => Some("being updated after a change"),
            Outcome::Current if now >= self.overdue_at => Some("the cluster has not answered in time"),
            Outcome::Current => None,
        };
        match (value, problem) {
            (Some((value, _)), None) => Reading::Fresh(value),
            (Some((value, as_of)), Some(reason)) => {
                Reading::Stale { value, as_of, reason: reason.to_owned() }
            }
            (None, problem) => Reading::Unknown { reason: problem.unwrap_or_default().to_owned() },
        }
    }
}

fn failure(status: &Status) -> Outcome {
    let reason = status.message().to_owned();
    match status.code() {
        // The arguments of a query come from the URL, and a malformed name identifies nothing.
        Code::NotFound | Code::InvalidArgument => Outcome::NotFound(reason),
        Code::PermissionDenied | Code::Unauthenticated => Outcome::Forbidden(reason),
        Code::Unimplemented => Outcome::Failed("not supported by this version of ashlard".to_owned()),
        _ => Outcome::Failed(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACE: Pace = Pace { interval: Duration::from_millis(500), patience: Duration::from_secs(4) };

    /// An entry with a clock that only the test advances.
    struct Model {
        entry: Entry,
        now: Instant,
    }

    impl Model {
        fn new() -> Self {
            let now = Instant::now();
            let mut entry = Entry::new(PACE, now);
            assert_eq!(entry.note_read(now), Refresh::Stopped);
            Self { entry, now }
        }

        /// Advances to the next fetch while a browser polls.
        fn start(&mut self) -> Ticket {
            loop {
                self.entry.note_read(self.now);
                match self.entry.next_step(self.now) {
                    Step::Fetch(ticket) => return ticket,
                    Step::SleepUntil(due_at) => self.now = due_at,
                    Step::Stop => panic!("the refresh of an entry that is being read has stopped"),
                }
            }
        }

        fn finish(&mut self, ticket: Ticket, result: Result<Answer<u32>, Status>) {
            let result = result.map(|answer| answer.basis.of::<Value>(Arc::new(answer.value)));
            self.entry.store(ticket, result, self.now, SystemTime::UNIX_EPOCH);
        }

        fn fetch(&mut self, result: Result<Answer<u32>, Status>) {
            let ticket = self.start();
            self.finish(ticket, result);
        }

        fn shown(&self) -> String {
            match self.entry.reading::<u32>(self.now) {
                Reading::Fresh(value) => format!("fresh {value}"),
                Reading::Stale { value, .. } => format!("stale {value}"),
                Reading::Unknown { .. } => "unknown".to_owned(),
                Reading::NotFound { .. } => "not found".to_owned(),
                Reading::Forbidden { .. } => "forbidden".to_owned(),
            }
        }
    }

    /// Counts the fetches in a minute during which each reader polls once a second, at its own offset.
    fn fetches_per_minute(readers: u32) -> u32 {
        let mut model = Model::new();
        let mut fetches = 0;
        for tick in 0..600 {
            if tick % 10 < readers {
                model.entry.note_read(model.now);
            }
            if let Step::Fetch(ticket) = model.entry.next_step(model.now) {
                model.finish(ticket, Ok(Basis::Quorum.of(1)));
                fetches += 1;
            }
            model.now += Duration::from_millis(100);
        }
        fetches
    }

    #[test]
    fn ten_readers_cause_as_many_fetches_as_one() {
        assert_eq!(fetches_per_minute(1), 120);
        assert_eq!(fetches_per_minute(10), 120);
    }

    #[test]
    fn refresh_stops_without_readers_and_the_next_reader_waits_for_it() {
        assert_eq!(fetches_per_minute(0), 10);
        let mut model = Model::new();
        model.fetch(Ok(Basis::Quorum.of(1)));
        model.now += ACTIVE_TIME;
        assert!(matches!(model.entry.next_step(model.now), Step::Stop));
        assert_eq!(model.entry.note_read(model.now), Refresh::Stopped);
        assert_eq!(model.entry.awaited_until(), Some(model.now + RESUME_PATIENCE));
        assert_eq!(model.shown(), "stale 1");
    }

    #[test]
    fn value_is_stale_while_its_refresh_hangs() {
        let mut model = Model::new();
        assert_eq!(model.shown(), "unknown");
        model.fetch(Ok(Basis::Quorum.of(1)));
        let ticket = model.start();
        assert_eq!(model.shown(), "fresh 1");
        model.now += GRACE;
        model.entry.note_read(model.now);
        assert_eq!(model.entry.awaited_until(), None);
        assert_eq!(model.shown(), "stale 1");
        model.finish(ticket, Ok(Basis::Quorum.of(2)));
        assert_eq!(model.shown(), "fresh 2");
    }

    #[test]
    fn outage_keeps_the_last_value_but_a_refusal_discards_it() {
        let mut model = Model::new();
        let steps = [
            (Ok(Basis::Quorum.of(1)), "fresh 1"),
            (Err(Status::unavailable("down")), "stale 1"),
            (Ok(Basis::NoQuorum.of(2)), "stale 2"),
            (Err(Status::unauthenticated("revoked")), "forbidden"),
            (Err(Status::unavailable("down")), "unknown"),
            (Ok(Basis::Quorum.of(3)), "fresh 3"),
            (Err(Status::not_found("deleted")), "not found"),
        ];
        for (result, shown) in steps {
            model.fetch(result);
            assert_eq!(model.shown(), shown);
        }
    }

    #[test]
    fn answer_from_before_a_change_is_not_fresh_and_is_replaced_at_once() {
        let mut model = Model::new();
        let early = model.start();
        model.entry.note_change();
        model.entry.note_read(model.now);
        model.finish(early, Ok(Basis::Quorum.of(1)));
        assert_eq!(model.shown(), "stale 1");
        assert_eq!(model.entry.awaited_until(), Some(model.now + PACE.patience));

        let changed_at = model.now;
        model.fetch(Ok(Basis::Quorum.of(2)));
        assert_eq!(model.now, changed_at);
        assert_eq!(model.shown(), "fresh 2");
        assert_eq!(model.entry.awaited_until(), None);
    }

    #[test]
    fn query_is_fetched_less_often_only_if_it_is_repeatedly_slow() {
        let slow = Duration::from_secs(1);
        let mut model = Model::new();
        for pause in [PACE.interval, slow * PAUSE_FACTOR] {
            let ticket = model.start();
            model.now += slow;
            model.finish(ticket, Ok(Basis::Quorum.of(1)));
            assert_eq!(model.entry.due_at, model.now + pause);
        }
    }
}
