//! Decides what one node sends to one receiver, and when (CONTROL C85).
//!
//! The live nodes take turns: first the one that delivered the last message, then the others by ID. A node's position
//! in that order is its *rank*. Nodes send nothing to each other for this, so a node that lacks a mail server or a
//! route only delays a message.
//!
//! **With a leader**, the incidents are in the event log, and the receiver has a cursor into it. A node sends the
//! notices after the cursor once they have waited for its turn, and then moves the cursor. If it crashes in between,
//! another one sends them again.
//!
//! **Without a leader**, nothing can be recorded. A node announces the outage from what it knows, and remembers that.
//! When it has a leader again, the log usually gets an incident with the same ID: the outage or, if only this node was
//! cut off, its absence. The end is then delivered like any other notice. Otherwise the node sends the end itself.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use super::{NotificationCommand, Receiver};
use crate::health::{IncidentNotice, IncidentPhase, Severity};
use crate::ids::NodeId;
use crate::revision::StateRevision;
use crate::state::{Event, EventKind, State};

/// Number of nodes that take turns. It bounds the duplicates, and the load on a receiver that fails.
const SENDERS_MAX: usize = 3;

/// How long the first node waits, so that incidents that begin together share a message.
const GATHER_DELAY: Duration = Duration::from_secs(2);

/// How much longer each further node waits. It exceeds the timeout of an attempt.
const TURN: Duration = Duration::from_secs(40);

/// How long the first node must have had no leader. Elections and restarts take less.
const OUTAGE_DELAY: Duration = Duration::from_secs(20);

/// Like [`TURN`], without a leader. A node cannot tell whether another has succeeded, so its message may be a reminder.
const OUTAGE_TURN: Duration = Duration::from_secs(300);

/// How long a node waits for a new leader to record the outage.
const RECORD_TIMEOUT: Duration = Duration::from_secs(20);

/// Minimum time between two messages, and the delay after a failure. The latter doubles with each further one.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(300);

/// Age at which a notice is given up, so that one that is always refused does not block the others. Outlasts a weekend.
const AGE_MS_MAX: u64 = 3 * 24 * 3600 * 1000;

/// Number of notices in one message.
const NOTICES_MAX: usize = 10;

/// What a node knows at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Situation<'a> {
    /// Its copy of the state.
    pub state: &'a State,
    /// As in [`crate::health::Observation`].
    pub live_nodes: &'a BTreeSet<NodeId>,
    /// Set while it has no leader.
    pub outage: Option<&'a IncidentNotice>,
    /// Cluster time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// Monotonic time.
    pub elapsed: Duration,
}

/// The contents of one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// Oldest first, and never empty.
    pub notices: Vec<IncidentNotice>,
    source: Source,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The event log, up to this sequence number.
    Log(u64),
    /// This node's own observation.
    Outage,
}

/// What a node has to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Send a message, and call [`Outbox::finish_send`].
    Send(Batch),
    /// Propose a command, and call [`Outbox::finish_record`] if it is accepted or rejected.
    Record(NotificationCommand),
}

/// What a node has told a receiver about its lack of a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Outage {
    None,
    Unannounced {
        since: Duration,
    },
    Announced(IncidentNotice),
    /// It was announced, and the node has had a leader again `since`.
    Over {
        end: IncidentNotice,
        since: Duration,
    },
}

/// One node's deliveries to one receiver. It does not outlast a restart.
#[derive(Debug)]
pub struct Outbox {
    node: NodeId,
    name: String,
    /// That of the receiver, when it was last seen.
    revision: StateRevision,
    outage: Outage,
    /// The sequence number of the first undelivered notice, and since when it has been the first.
    waiting: Option<(u64, Duration)>,
    /// The result of the last attempt. Until it is recorded, the cursor does not show what has been sent.
    unrecorded: Option<NotificationCommand>,
    not_before: Duration,
    backoff: Duration,
}

impl Outbox {
    /// Creates the outbox of `node` for the receiver `name`.
    pub fn new(node: NodeId, name: String) -> Self {
        Self {
            node,
            name,
            revision: StateRevision::ZERO,
            outage: Outage::None,
            waiting: None,
            unrecorded: None,
            not_before: Duration::ZERO,
            backoff: Duration::ZERO,
        }
    }

    /// Returns what is due. Call it about once a second, except during a step.
    pub fn next_step(&mut self, situation: Situation<'_>) -> Option<Step> {
        let receiver = situation.state.receivers.get(&self.name)?;
        if self.revision != receiver.revision {
            self.revision = receiver.revision;
            self.waiting = None;
            self.not_before = Duration::ZERO;
            self.backoff = Duration::ZERO;
        }
        self.track_outage(situation);
        let rank = rank(self.node, receiver, situation.live_nodes);
        let mut batch = self.outage_batch(situation, rank);
        if situation.outage.is_some() {
            self.waiting = None;
        } else if let Some(command) = &self.unrecorded {
            return Some(Step::Record(command.clone()));
        } else {
            batch = batch.or_else(|| self.log_batch(situation, receiver, rank));
        }
        if situation.elapsed < self.not_before {
            return None;
        }
        batch.map(Step::Send)
    }

    /// Takes the result of [`Step::Send`], at the monotonic time `elapsed`.
    pub fn finish_send(&mut self, mut batch: Batch, result: Result<(), String>, elapsed: Duration) {
        self.backoff = match result {
            Ok(()) => Duration::ZERO,
            Err(_) => (self.backoff * 2).clamp(INTERVAL_MIN, BACKOFF_MAX),
        };
        self.not_before = elapsed + self.backoff.max(INTERVAL_MIN);
        match (batch.source, result) {
            (Source::Log(through), result) => {
                self.unrecorded = Some(NotificationCommand::RecordAttempt {
                    name: self.name.clone(),
                    node: self.node,
                    through,
                    error: result.err(),
                });
            }
            (Source::Outage, Ok(())) => {
                let begun = batch.notices.pop().filter(|sent| sent.phase != IncidentPhase::Ended);
                self.outage = begun.map_or(Outage::None, Outage::Announced);
            }
            (Source::Outage, Err(_)) => {}
        }
    }

    /// Completes [`Step::Record`].
    pub fn finish_record(&mut self) {
        self.unrecorded = None;
    }

    fn track_outage(&mut self, situation: Situation<'_>) {
        let Situation { state, outage, now_ms, elapsed, .. } = situation;
        self.outage = match (std::mem::replace(&mut self.outage, Outage::None), outage) {
            (Outage::None, Some(_)) => Outage::Unannounced { since: elapsed },
            (Outage::Unannounced { .. }, None) => Outage::None,
            (Outage::Announced(notice), None) => Outage::Over { end: end_of(notice, now_ms), since: elapsed },
            (Outage::Over { end, .. }, _) if log_reports(state, &end) || is_old(ended_ms(&end), now_ms) => {
                Outage::None
            }
            // The receiver has not heard of the end, so to it the outage continues.
            (Outage::Over { end, .. }, Some(_)) => Outage::Announced(end),
            (unchanged, _) => unchanged,
        };
    }

    fn outage_batch(&self, situation: Situation<'_>, rank: Option<u32>) -> Option<Batch> {
        let notice = match &self.outage {
            Outage::Unannounced { since }
                if situation.elapsed >= *since + OUTAGE_DELAY + OUTAGE_TURN * rank? =>
            {
                situation.outage?.clone()
            }
            Outage::Over { end, since } if situation.elapsed >= *since + RECORD_TIMEOUT => end.clone(),
            _ => return None,
        };
        Some(Batch { notices: vec![notice], source: Source::Outage })
    }

    fn log_batch(
        &mut self,
        situation: Situation<'_>,
        receiver: &Receiver,
        rank: Option<u32>,
    ) -> Option<Batch> {
        let waiting = self.waiting.take();
        let delay = GATHER_DELAY + TURN * rank?;
        let pending =
            Vec::from_iter(undelivered(situation.state, receiver, situation.now_ms).take(NOTICES_MAX));
        let first = pending.first()?.0;
        let through = pending.last()?.0;
        let since =
            waiting.filter(|(number, _)| *number == first).map_or(situation.elapsed, |(_, since)| since);
        self.waiting = Some((first, since));
        let notices = pending.into_iter().map(|(_, notice)| notice.clone()).collect();
        (situation.elapsed >= since + delay).then_some(Batch { notices, source: Source::Log(through) })
    }
}

/// Returns how many nodes have their turn before `node`, or `None` if it has no turn.
fn rank(node: NodeId, receiver: &Receiver, live_nodes: &BTreeSet<NodeId>) -> Option<u32> {
    let others = live_nodes.iter().filter(|other| **other != receiver.sender);
    let senders = live_nodes.get(&receiver.sender).into_iter().chain(others).take(SENDERS_MAX);
    senders.zip(0..).find(|(sender, _)| **sender == node).map(|(_, rank)| rank)
}

fn is_old(time_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(time_ms) > AGE_MS_MAX
}

fn notice_of(event: &Event) -> Option<&IncidentNotice> {
    match &event.kind {
        EventKind::Incident(notice) => Some(notice),
        _ => None,
    }
}

fn end_of(outage: IncidentNotice, now_ms: u64) -> IncidentNotice {
    IncidentNotice {
        phase: IncidentPhase::Ended,
        lasted_s: now_ms.saturating_sub(outage.began_ms) / 1000,
        cause: String::new(),
        activity: String::new(),
        remedy: String::new(),
        ..outage
    }
}

fn ended_ms(end: &IncidentNotice) -> u64 {
    end.began_ms + end.lasted_s * 1000
}

/// Returns whether receivers get the end of the incident with the ID of `end` from the log, now or later. A node with
/// an outdated state may have used the ID of one that had already ended.
fn log_reports(state: &State, end: &IncidentNotice) -> bool {
    let latest = state.events.iter().rev().find_map(|(number, event)| {
        let notice = notice_of(event).filter(|notice| notice.id == end.id)?;
        Some((*number, event.timestamp_ms, notice))
    });
    latest.is_some_and(|(number, time_ms, notice)| {
        (notice.phase != IncidentPhase::Ended || time_ms >= ended_ms(end))
            && needs_message(state, number, notice)
    })
}

/// Planned maintenance needs no message while it is only a warning. But the end of an incident that was reported is
/// always sent, even if the incident has since been declared planned.
fn needs_message(state: &State, number: u64, notice: &IncidentNotice) -> bool {
    let is_alarming = |notice: &IncidentNotice| !notice.is_planned || notice.severity == Severity::Critical;
    let earlier = state.events.range(..number).rev().filter_map(|(_, event)| notice_of(event));
    is_alarming(notice) || earlier.filter(|earlier| earlier.id == notice.id).any(is_alarming)
}

/// Returns the recorded notices that a receiver has yet to be sent, with the sequence numbers of their events.
pub fn undelivered<'a>(
    state: &'a State,
    receiver: &Receiver,
    now_ms: u64,
) -> impl Iterator<Item = (u64, &'a IncidentNotice)> {
    let events = state.events.range(receiver.cursor + 1..);
    let recent = events.filter(move |(_, event)| !is_old(event.timestamp_ms, now_ms));
    let notices = recent.filter_map(|(number, event)| Some((*number, notice_of(event)?)));
    notices.filter(|(number, notice)| needs_message(state, *number, notice))
}
