//! The Raft Ready loop: persists entries, applies committed ones and completes requests (CONTROL C4).

use ashlar_io::Bug;
use raft::eraftpb::{self, EntryType, Snapshot};

use super::applied_state::AppliedState;
use super::digest::Digest;
use super::envelope::{Body, Outgoing, Priority};
use super::error::FatalError;
use super::log::{self, LogHeader, Position};
use super::member::{Member, RaftStatus, Role};
use super::pending::{Completion, Ticket};
use super::storage::{LogWrite, Storage, Write};
use super::unsynced::{StoredSnapshot, UnsyncedWrite};
use crate::apply::apply_checked;
use crate::command::Entry;
use crate::ids::MemberId;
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
    /// Processes all pending Raft work. Call it after each tick, message or completed write, or after a batch of them.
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
            self.tick_raft()?;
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

    /// Advances the heartbeat and election timers. Call it only while there is no Ready.
    fn tick_raft(&mut self) -> Result<(), raft::Error> {
        self.unsynced.tick();
        let is_leader = self.check_leader().is_ok();
        if self.is_disk_stalled() {
            if is_leader {
                self.node.raft.become_follower(self.node.raft.term, raft::INVALID_ID);
            }
        } else if is_leader || self.unsynced.is_empty() {
            // A sole voter has no leader to wait for, so it skips the election timeout.
            if self.raft_leader().is_none() && self.applied.is_sole_voter(self.identity.id) {
                self.node.campaign()?;
            }
            self.node.tick();
        } else if self.raft_leader().is_some() {
            // A tick could start an election, and raft-rs assumes that a candidate's log is durable.
            self.node.raft.election_elapsed += 1;
        } else {
            self.announce_pending_vote();
        }
        Ok(())
    }

    /// Asks the voters to wait for a vote that is being synced. With syncs that outlast the election timeout, every
    /// election would otherwise be abandoned before its votes arrive.
    fn announce_pending_vote(&mut self) {
        let (term, candidate) = self.vote();
        let local = self.identity.id;
        if self.unsynced.is_durable(self.vote()) || [raft::INVALID_ID, local.0].contains(&candidate) {
            return;
        }
        let mut recipients = self.voters();
        recipients.insert(MemberId(candidate));
        recipients.remove(&local);
        for to in recipients {
            self.send(to, Priority::Urgent, Body::VotePending { term });
        }
    }

    fn handle_tick(&mut self) {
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
        self.complete_writes()?;
        self.send_due_reads();
        while self.node.has_ready() {
            self.handle_ready()?;
            self.complete_writes()?;
            self.send_due_reads();
        }
        self.snapshots.received = None;
        self.pending.complete_reads(self.applied.position.index, &mut self.completions);
        Ok(())
    }

    /// Handles one Ready: submit its write, queue or hold back its messages, apply. No message is stepped in between.
    fn handle_ready(&mut self) -> Result<(), FatalError> {
        let mut ready = self.node.ready();
        let mut snapshot = None;
        if !ready.snapshot().is_empty() {
            snapshot = Some(self.store_snapshot(ready.snapshot())?);
        }
        // A new commit index alone is not worth a sync. After a crash, the leader repeats it.
        if ready.must_sync() {
            self.append_to_log(ready.take_entries(), snapshot)?;
        }
        for read in ready.take_read_states() {
            if let Some(context) = self.parse_read_context(&read.request_ctx) {
                self.pending.on_read_index(context, read.index);
            }
        }
        let mut messages = ready.take_messages();
        messages.extend(ready.take_persisted_messages());
        let committed = ready.take_committed_entries();
        let number = ready.number();
        self.node.advance_append_async(ready);
        let vote = self.vote();
        let held = Vec::from_iter(messages.extract_if(.., |message| self.unsynced.holds_back(message, vote)));
        match self.unsynced.last_mut() {
            Some(write) => {
                write.ready = Some(number);
                write.messages.extend(held);
            }
            None => {
                self.node.on_persist_ready(number);
                messages.extend(held);
            }
        }
        self.send_raft(messages)?;
        self.apply(&committed)?;
        self.node.advance_apply_to(self.applied.position.index);
        Ok(())
    }

    /// Releases what has waited for the log writes that are durable by now.
    fn complete_writes(&mut self) -> Result<(), FatalError> {
        let pending = self.storage.pending_log_writes()?;
        while let Some(write) = self.unsynced.pop_durable(pending) {
            if let Some(number) = write.ready {
                self.node.on_persist_ready(number);
            }
            if let Some(snapshot) = write.snapshot {
                self.install_snapshot(snapshot);
            }
            self.send_raft(write.messages)?;
        }
        Ok(())
    }

    /// Submits a change that the in-memory log already has, with the current header.
    fn submit_log(&mut self, change: LogWrite, snapshot: Option<StoredSnapshot>) -> Result<(), FatalError> {
        let eraftpb::HardState { term, vote, commit } = self.node.raft.hard_state();
        let header = LogHeader {
            identity: self.identity,
            starts: self.starts,
            term,
            vote,
            commit,
            compacted: self.node.store().compacted(),
        };
        let has_entries = !change.entries.is_empty();
        self.storage.submit(Write::Log(LogWrite { header: serde_json::to_vec(&header)?, ..change }))?;
        self.unsynced.push(UnsyncedWrite { vote: (term, vote), has_entries, snapshot, ..Default::default() });
        Ok(())
    }

    /// Appends entries. With a snapshot, they replace the whole log.
    fn append_to_log(
        &mut self,
        entries: Vec<eraftpb::Entry>,
        snapshot: Option<StoredSnapshot>,
    ) -> Result<(), FatalError> {
        let last = self.node.store().last();
        let overwritten = entries.first().map(|first| first.index).filter(|first| *first <= last);
        let change = LogWrite {
            drop_from: if snapshot.is_some() { Some(0) } else { overwritten },
            entries: log::encode(&entries)?,
            ..LogWrite::default()
        };
        self.node.mut_store().append(entries);
        self.submit_log(change, snapshot)
    }

    fn apply(&mut self, entries: &[eraftpb::Entry]) -> Result<(), FatalError> {
        if entries.is_empty() {
            return Ok(());
        }
        for entry in entries {
            let completion = self.apply_entry(entry)?;
            self.applied.position = Position { index: entry.index, term: entry.term };
            self.applied.is_snapshot = false;
            self.pending.on_applied(self.applied.position, || completion, &mut self.completions);
        }
        let mut changes = self.state.take_changes()?;
        self.digest.update(&changes, self.applied.position);
        if self.state.has_bug(Bug::IndexIsWrittenSeparately) {
            self.storage.submit(Write::State(std::mem::take(&mut changes)))?;
        }
        changes.put.push(self.applied.row()?);
        self.storage.submit(Write::State(changes))?;
        // Without the commit index, a member that has just become the only voter would restart as one of two.
        if entries.iter().any(|entry| entry.get_entry_type() != EntryType::EntryNormal) {
            self.submit_log(LogWrite::default(), None)?;
        }
        Ok(())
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
        ensure!(entry.index <= self.node.raft.raft_log.persisted, "it is not durable");
        Ok(())
    }

    /// Submits the state of a snapshot. The log is reset next; startup detects a crash in between (CONTROL C4).
    fn store_snapshot(&mut self, snapshot: &Snapshot) -> Result<StoredSnapshot, FatalError> {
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
        let mut applied = AppliedState { position, is_snapshot: true, ..AppliedState::default() };
        applied.set_conf(metadata.get_conf_state().clone());
        let mut rows = received.rows;
        let digest = Digest::new(&rows, position);
        rows.push(applied.row()?);
        self.storage.submit(Write::ReplaceState(rows))?;
        self.node.mut_store().reset(position);
        Ok(StoredSnapshot { state: received.state, applied, digest })
    }

    fn install_snapshot(&mut self, snapshot: StoredSnapshot) {
        self.state = snapshot.state;
        self.state.bugs = self.settings.bugs;
        self.applied = snapshot.applied;
        self.digest = snapshot.digest;
        self.snapshots.counts.received += 1;
        self.pending.on_snapshot(self.applied.position.index, &mut self.completions);
        self.node.advance_apply_to(self.applied.position.index);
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
            self.storage.submit(Write::SyncState)?;
        }
        self.node.mut_store().compact(cut);
        self.submit_log(LogWrite { drop_before: Some(cut.index + 1), ..LogWrite::default() }, None)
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
