//! Tracks in-flight proposals and linearizable reads.

use std::collections::BTreeMap;

use super::log::Position;
use crate::ids::MemberId;
use crate::state::{Outcome, Rejection};

/// Correlates a request with its [`Completion`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The result of a proposal, read or membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Completion {
    /// The command was committed and applied locally.
    Applied(Result<Outcome, Rejection>),
    /// The local state reflects every write that completed before the read started.
    ReadReady,
    /// The membership change was applied. Holds the IDs of added members.
    MembersChanged(Vec<MemberId>),
    /// The request had no effect and is safe to retry.
    Dropped,
    /// The outcome is unknown; the command may still commit. Retry with the same request ID (CONTROL C9).
    Unknown,
}

/// Reads that share one ReadIndex request.
#[derive(Debug)]
struct ReadBatch {
    tickets: Vec<Ticket>,
    /// The ReadIndex context, or `None` if no request has been sent yet.
    context: Option<u64>,
    /// The index that must be applied before the reads complete, once known.
    index: Option<u64>,
    ticks_since_sent: u32,
    /// The term whose leader could answer when the request was sent, if any.
    sent_in_term: Option<u64>,
    waited_ticks: u32,
}

#[derive(Debug)]
struct Proposal {
    ticket: Ticket,
    waited_ticks: u32,
}

/// Proposals and reads that have not completed yet.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    issued: u64,
    contexts: u64,
    proposals: BTreeMap<Position, Proposal>,
    reads: Vec<ReadBatch>,
}

/// Completed requests and their tickets.
pub(super) type Completions = Vec<(Ticket, Completion)>;

impl PendingRequests {
    fn issue(&mut self) -> Ticket {
        self.issued += 1;
        Ticket(self.issued)
    }

    /// Tracks the proposal at `position`.
    pub(super) fn add_proposal(&mut self, position: Position) -> Ticket {
        let ticket = self.issue();
        self.proposals.insert(position, Proposal { ticket, waited_ticks: 0 });
        ticket
    }

    /// Tracks a new read.
    pub(super) fn add_read(&mut self) -> Ticket {
        let ticket = self.issue();
        match self.reads.last_mut() {
            // Join the batch that has not been sent yet.
            Some(reads) if reads.context.is_none() => reads.tickets.push(ticket),
            _ => self.reads.push(ReadBatch {
                tickets: vec![ticket],
                context: None,
                index: None,
                ticks_since_sent: 0,
                sent_in_term: None,
                waited_ticks: 0,
            }),
        }
        ticket
    }

    /// Completes the proposal at `position`. Other proposals up to that index were overwritten and are reported as
    /// dropped.
    pub(super) fn on_applied(
        &mut self,
        position: Position,
        completion: impl FnOnce() -> Completion,
        completions: &mut Completions,
    ) {
        if self.proposals.first_key_value().is_none_or(|(first, _)| first.index > position.index) {
            return;
        }
        if let Some(proposal) = self.proposals.remove(&position) {
            completions.push((proposal.ticket, completion()));
        }
        self.complete_through(position.index, &Completion::Dropped, completions);
    }

    /// Completes proposals covered by an installed snapshot. Their outcome is unknown.
    pub(super) fn on_snapshot(&mut self, index: u64, completions: &mut Completions) {
        self.complete_through(index, &Completion::Unknown, completions);
    }

    fn complete_through(&mut self, index: u64, completion: &Completion, completions: &mut Completions) {
        let later = self.proposals.split_off(&Position { index: index + 1, term: 0 });
        let before = std::mem::replace(&mut self.proposals, later);
        completions.extend(before.into_values().map(|proposal| (proposal.ticket, completion.clone())));
    }

    /// Returns the ReadIndex contexts to send. Unanswered requests may have been dropped and are retried with a new
    /// context: after `retry_ticks`, or as soon as the leader of a new `serving_term` can answer.
    pub(super) fn due_read_contexts(&mut self, retry_ticks: u32, serving_term: Option<u64>) -> Vec<u64> {
        let mut due = Vec::new();
        for reads in &mut self.reads {
            let is_due = reads.context.is_none()
                || reads.ticks_since_sent >= retry_ticks
                || serving_term > reads.sent_in_term;
            if reads.index.is_none() && is_due {
                self.contexts += 1;
                reads.context = Some(self.contexts);
                reads.ticks_since_sent = 0;
                reads.sent_in_term = serving_term;
                due.push(self.contexts);
            }
        }
        due
    }

    /// Records a ReadIndex response.
    pub(super) fn on_read_index(&mut self, context: u64, index: u64) {
        if let Some(reads) = self.reads.iter_mut().find(|reads| reads.context == Some(context)) {
            reads.index = Some(index);
        }
    }

    /// Completes the reads whose index has been applied.
    pub(super) fn complete_reads(&mut self, applied: u64, completions: &mut Completions) {
        self.reads.retain(|reads| {
            let is_current = reads.index.is_some_and(|index| index <= applied);
            if is_current {
                completions.extend(reads.tickets.iter().map(|ticket| (*ticket, Completion::ReadReady)));
            }
            !is_current
        });
    }

    /// Advances the timers and completes requests that have timed out.
    pub(super) fn tick(&mut self, request_timeout_ticks: u32, completions: &mut Completions) {
        self.proposals.retain(|_, proposal| {
            proposal.waited_ticks += 1;
            let is_pending = proposal.waited_ticks < request_timeout_ticks;
            if !is_pending {
                completions.push((proposal.ticket, Completion::Unknown));
            }
            is_pending
        });
        self.reads.retain_mut(|reads| {
            reads.ticks_since_sent += 1;
            reads.waited_ticks += 1;
            let is_pending = reads.waited_ticks < request_timeout_ticks;
            if !is_pending {
                completions.extend(reads.tickets.iter().map(|ticket| (*ticket, Completion::Dropped)));
            }
            is_pending
        });
    }
}
