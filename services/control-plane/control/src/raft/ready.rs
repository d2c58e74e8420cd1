//! The Raft Ready loop: persists entries, applies committed ones and completes requests (CONTROL C4).

use ashlar_io::Bug;
use raft::eraftpb::{self, EntryType, Snapshot};

use super::digest::Digest;
use super::envelope::Outgoing;
use super::error::FatalError;
use super::log::{self, LogHeader, Position};
use super::member::{Member, RaftStatus, Role};
use super::pending::{Completion, Ticket};
use super::storage::{LogWrite, Storage};
use crate::apply::apply_checked;
use crate::command::Entry;
use crate::invariants::{self, Violation, ensure};

/// The result of [`Member::process`], for the driver to act on.
#[derive(Debug, Default)]
pub struct Output {
    /// Messages to send, in order. The state they depend on is already durable.
    pub messages: Vec<Outgoing>,
    /// Completed requests.
    pub completions: Vec<(Ticket, Completion)>,
    /// Role, leader or term, if they have changed.
    pub status: Option<RaftStatus>,
}

impl<S: Storage> Member<S> {
    /// Processes all pending Raft work. Call it after each tick or message, or after a batch of them.
    ///
    /// # Errors
    /// Any error halts the member. Buffered messages are withheld because the state they depend on may not be durable.
    pub fn process(&mut self) -> Result<Output, FatalError> {
        if self.is_halted {
            return Err(FatalError::Halted);
        }
        // Stay halted if any step below fails.
        self.is_halted = true;
        self.drain_ready()?;
        if std::mem::take(&mut self.is_tick_due) {
            // Tick only after persisting: raft-rs assumes that a candidate's log is stable.
            self.campaign_if_sole_voter()?;
            self.handle_tick();
            self.drain_ready()?;
        }
        self.build_snapshot()?;
        self.compact()?;
        self.is_halted = false;
        let status = self.status();
        let status_changed = status != self.reported_status;
        self.reported_status = status;
        if status.role == Role::Leader && status_changed {
            self.reset_failure_detector();
        }
        if status.role != Role::Leader && status.leader.is_some() {
            self.previous_leader = status.leader;
        }
        Ok(Output {
            messages: std::mem::take(&mut self.messages),
            completions: std::mem::take(&mut self.completions),
            status: status_changed.then_some(status),
        })
    }

    /// A sole voter has no leader to wait for, so it skips the election timeout.
    fn campaign_if_sole_voter(&mut self) -> Result<(), raft::Error> {
        if self.node.raft.leader_id == raft::INVALID_ID && self.applied.is_sole_voter(self.identity.id) {
            self.node.campaign()?;
        }
        Ok(())
    }

    fn handle_tick(&mut self) {
        self.node.tick();
        self.pin_timeout();
        self.leave_joint();
        self.tick_snapshots();
        self.tick_vote_transfer();
        self.tick_failure_detector();
        self.send_digest();
        self.tick_reports();
        self.pending.tick(self.settings.request_timeout_ticks, &mut self.completions);
    }

    fn send_due_reads(&mut self) {
        let retry_ticks = u32::try_from(self.settings.election_ticks).unwrap_or(u32::MAX);
        // raft-rs drops a ReadIndex request until there is a leader that has committed an entry in its term.
        let raft = &self.node.raft;
        let serving_term =
            (raft.leader_id != raft::INVALID_ID && raft.commit_to_current_term()).then_some(raft.term);
        for context in self.pending.due_read_contexts(retry_ticks, serving_term) {
            self.node.read_index(self.read_context(context));
        }
    }

    fn drain_ready(&mut self) -> Result<(), FatalError> {
        self.send_due_reads();
        while self.node.has_ready() {
            self.handle_ready()?;
            self.send_due_reads();
        }
        self.snapshots.received = None;
        self.pending.complete_reads(self.applied.position.index, &mut self.completions);
        Ok(())
    }

    /// Handles one Ready: persist, queue messages, apply. No message is stepped in between.
    fn handle_ready(&mut self) -> Result<(), FatalError> {
        let mut ready = self.node.ready();
        // A leader could send these before its own write completes. Holding them back makes a leader with a stalled
        // disk lose leadership.
        let mut messages = ready.take_messages();
        if !ready.snapshot().is_empty() {
            self.install_snapshot(ready.snapshot())?;
        }
        let entries = ready.take_entries();
        if !entries.is_empty() || ready.hs().is_some() {
            self.write_log(entries)?;
        }
        messages.extend(ready.take_persisted_messages());
        for read in ready.take_read_states() {
            if let Some(context) = self.parse_read_context(&read.request_ctx) {
                self.pending.on_read_index(context, read.index);
            }
        }
        let mut committed = ready.take_committed_entries();
        let mut light = self.node.advance_append(ready);
        if light.commit_index().is_some() {
            self.write_log(Vec::new())?;
        }
        messages.extend(light.take_messages());
        self.send_raft(messages)?;
        committed.extend(light.take_committed_entries());
        self.apply(&committed)?;
        self.node.advance_apply_to(self.applied.position.index);
        Ok(())
    }

    fn header(&self) -> Result<Vec<u8>, serde_json::Error> {
        let eraftpb::HardState { term, vote, commit } = self.node.raft.hard_state();
        let begin = self.node.store().compacted();
        let header =
            LogHeader { identity: self.identity, starts: self.starts, term, vote, commit, compacted: begin };
        serde_json::to_vec(&header)
    }

    fn write_log(&mut self, entries: Vec<eraftpb::Entry>) -> Result<(), FatalError> {
        let last = self.node.store().last();
        let write = LogWrite {
            header: self.header()?,
            drop_before: None,
            drop_from: entries.first().map(|first| first.index).filter(|first| *first <= last),
            entries: log::encode(&entries)?,
        };
        self.storage.write_log(&write)?;
        self.node.mut_store().append(entries);
        Ok(())
    }

    fn apply(&mut self, entries: &[eraftpb::Entry]) -> Result<(), FatalError> {
        if entries.is_empty() {
            return Ok(());
        }
        for entry in entries {
            let completion = self.apply_entry(entry)?;
            self.applied.position = Position { index: entry.index, term: entry.term };
            self.pending.on_applied(self.applied.position, || completion, &mut self.completions);
        }
        let mut changes = self.state.take_changes()?;
        self.digest.update(&changes, self.applied.position);
        if self.state.has_bug(Bug::IndexIsWrittenSeparately) {
            self.storage.write_state(&std::mem::take(&mut changes))?;
        }
        changes.put.push(self.applied.row()?);
        Ok(self.storage.write_state(&changes)?)
    }

    /// Applies one entry in memory. If it violates an invariant, the state remains as it was (CONTROL C4).
    fn apply_entry(&mut self, entry: &eraftpb::Entry) -> Result<Completion, FatalError> {
        let violated = |violation| FatalError::Invariant { index: entry.index, violation };
        self.check_order(entry).map_err(violated)?;
        match entry.get_entry_type() {
            // A new leader's no-op entry, or a membership change dropped because another was pending.
            EntryType::EntryNormal if entry.data.is_empty() => Ok(Completion::Dropped),
            EntryType::EntryNormal => {
                let result =
                    apply_checked(&mut self.state, &Entry::decode(&entry.data)?).map_err(violated)?;
                Ok(Completion::Applied(result))
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                let before = self.state.clone();
                let completion = self.apply_conf_change(entry)?;
                if let Err(violation) = invariants::check_change(&before, &self.state) {
                    self.state = before;
                    return Err(violated(violation));
                }
                Ok(completion)
            }
        }
    }

    /// Checks that entries are applied once each and in order, and only after they are committed and stored.
    fn check_order(&self, entry: &eraftpb::Entry) -> Result<(), Violation> {
        let Position { index, term } = self.applied.position;
        ensure!(entry.index == index + 1, "the last applied entry is {index}");
        ensure!(entry.term >= term, "its term {} is older than the applied term {term}", entry.term);
        ensure!(entry.index <= self.node.raft.raft_log.committed, "it is not committed");
        ensure!(entry.index <= self.node.store().last(), "it is not in the stored log");
        Ok(())
    }

    /// Installs a snapshot. The state is written before the log; startup detects a crash between the two (CONTROL C4).
    fn install_snapshot(&mut self, snapshot: &Snapshot) -> Result<(), FatalError> {
        let metadata = snapshot.get_metadata();
        let position = Position { index: metadata.index, term: metadata.term };
        let applied = self.applied.position.index;
        if position.index < applied {
            let violation = Violation(format!("its snapshot would replace the state of entry {applied}"));
            return Err(FatalError::Invariant { index: position.index, violation });
        }
        let received = self.snapshots.received.take().filter(|received| received.position == position);
        let received =
            received.ok_or(FatalError::DataLoss("the rows of the snapshot being installed are missing"))?;
        self.applied.position = position;
        self.applied.set_conf(metadata.get_conf_state().clone());
        let mut rows = received.rows;
        self.digest = Digest::new(&rows, position);
        rows.push(self.applied.row()?);
        self.storage.replace_state(&rows)?;
        self.state = received.state;
        self.state.bugs = self.settings.bugs;
        self.snapshots.counts.received += 1;
        self.node.mut_store().reset(position);
        let write = LogWrite { header: self.header()?, drop_from: Some(0), ..LogWrite::default() };
        self.storage.write_log(&write)?;
        self.pending.on_snapshot(position.index, &mut self.completions);
        Ok(())
    }

    /// Compacts the older half of an oversized log. Entries after an in-flight snapshot are retained, up to twice the
    /// size limit.
    fn compact(&mut self) -> Result<(), FatalError> {
        let log = self.node.store();
        let max = self.settings.log_bytes_max;
        if log.bytes() <= max {
            return Ok(());
        }
        let mut last_removable = self.applied.position.index;
        if log.bytes() <= max.saturating_mul(2)
            && let Some(in_flight) = self.snapshots.in_flight_index()
        {
            last_removable = last_removable.min(in_flight);
        }
        let cut = log.compaction_point(max / 2, last_removable);
        if cut == log.compacted() {
            return Ok(());
        }
        if !self.state.has_bug(Bug::StateIsNotSynced) {
            self.storage.sync_state()?;
        }
        self.node.mut_store().compact(cut);
        let write =
            LogWrite { header: self.header()?, drop_before: Some(cut.index + 1), ..LogWrite::default() };
        Ok(self.storage.write_log(&write)?)
    }

    /// Builds a ReadIndex context that is unique across members and restarts.
    fn read_context(&self, context: u64) -> Vec<u8> {
        [self.identity.id.0, self.starts, context].iter().flat_map(|field| field.to_be_bytes()).collect()
    }

    fn parse_read_context(&self, bytes: &[u8]) -> Option<u64> {
        let context = u64::from_be_bytes(bytes.last_chunk().copied()?);
        (bytes == self.read_context(context)).then_some(context)
    }
}
