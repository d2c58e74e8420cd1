//! Cluster bootstrap and member startup from storage.

use std::collections::BTreeMap;

use raft::RawNode;
use raft::eraftpb::ConfState;

use super::applied_state::{APPLIED_KEY, AppliedState};
use super::digest::Digest;
use super::error::FatalError;
use super::log::{self, Log, LogHeader, Position};
use super::member::{Member, RaftStatus};
use super::pending::PendingRequests;
use super::report_exchange::ReportExchange;
use super::settings::{Identity, Settings};
use super::snapshot_transfers::SnapshotTransfers;
use super::storage::{LogWrite, Storage, StorageContents};
use super::unsynced::UnsyncedWrites;
use crate::cluster::ControlMember;
use crate::ids::MemberId;
use crate::state::State;

/// The initial log position of a new cluster. A blank member is behind it and therefore receives a snapshot, which
/// includes the membership.
const BOOTSTRAP_POSITION: Position = Position { index: 1, term: 1 };

/// Bootstraps a cluster on blank storage. All initial members must use the same member list. Idempotent.
///
/// # Errors
/// Fails on a storage error or if the storage belongs to another member.
pub fn bootstrap<S: Storage>(
    storage: &mut S,
    identity: Identity,
    members: &BTreeMap<MemberId, ControlMember>,
) -> Result<(), FatalError> {
    let mut state = State::new(identity.cluster);
    for (id, member) in members {
        state.last_member = state.last_member.max(*id);
        state.members.insert(*id, member.clone());
    }
    bootstrap_from_state(storage, identity, &state)
}

/// Bootstraps a cluster from an existing state. The state's members become the initial voters.
///
/// # Errors
/// Same as [`bootstrap`].
pub fn bootstrap_from_state<S: Storage>(
    storage: &mut S,
    identity: Identity,
    state: &State,
) -> Result<(), FatalError> {
    let stored = storage.load()?;
    let fresh = LogHeader {
        identity,
        starts: 0,
        term: BOOTSTRAP_POSITION.term,
        vote: 0,
        commit: BOOTSTRAP_POSITION.index,
        compacted: BOOTSTRAP_POSITION,
    };
    if let Some(header) = &stored.header {
        let header: LogHeader = serde_json::from_slice(header)?;
        if header.identity != identity {
            return Err(FatalError::IdentityMismatch(header.identity));
        }
        if !stored.rows.is_empty() {
            return Ok(());
        }
        if header != fresh || !stored.entries.is_empty() {
            return Err(FatalError::DataLoss("the log exists but the state is missing"));
        }
    }
    // Write the log first: state without a log is treated as data loss.
    storage.write_log(&LogWrite { header: serde_json::to_vec(&fresh)?, ..LogWrite::default() })?;
    let mut applied = AppliedState { position: BOOTSTRAP_POSITION, ..AppliedState::default() };
    applied.set_conf(ConfState {
        voters: state.members.keys().map(|id| id.0).collect(),
        ..ConfState::default()
    });
    let mut rows = state.rows()?;
    rows.push(applied.row()?);
    Ok(storage.replace_state(&rows)?)
}

/// Member state loaded from storage.
pub(super) struct LoadedMember {
    pub(super) header: LogHeader,
    pub(super) log: Log,
    pub(super) state: State,
    pub(super) applied: AppliedState,
    pub(super) digest: Digest,
    /// Whether the stored log must be truncated as well.
    is_reset: bool,
}

pub(super) fn restore(stored: &StorageContents, identity: Identity) -> Result<LoadedMember, FatalError> {
    let applied: AppliedState = match stored.rows.iter().find(|row| row.key == APPLIED_KEY) {
        Some(row) => serde_json::from_slice(&row.value)?,
        None if stored.rows.is_empty() => AppliedState::default(),
        None => return Err(FatalError::DataLoss("the applied index is missing")),
    };
    let mut rows = stored.rows.clone();
    rows.retain(|row| row.key != APPLIED_KEY);
    let digest = Digest::new(&rows, applied.position);
    let state = if rows.is_empty() { State::new(identity.cluster) } else { State::from_rows(&rows)? };
    let mut header = match &stored.header {
        Some(header) => serde_json::from_slice(header)?,
        None if stored.rows.is_empty() => {
            LogHeader { identity, starts: 0, term: 0, vote: 0, commit: 0, compacted: Position::default() }
        }
        None => return Err(FatalError::DataLoss("the state exists but the log is missing")),
    };
    if header.identity != identity {
        return Err(FatalError::IdentityMismatch(header.identity));
    }
    if applied.position.index < header.compacted.index {
        return Err(FatalError::DataLoss("the state is older than the log"));
    }
    if (header.compacted.index + 1..).zip(&stored.entries).any(|(index, entry)| index != entry.index) {
        return Err(FatalError::DataLoss("the log has gaps"));
    }
    let entries = log::decode(&stored.entries)?;
    let mut log = Log::new(header.compacted, entries, applied.conf());
    // Detect a crash between installing a snapshot and resetting the log (CONTROL C4).
    let is_reset = log.term_of(applied.position.index) != Some(applied.position.term);
    if is_reset && !applied.is_snapshot {
        return Err(FatalError::DataLoss("the log is older than the state"));
    }
    if is_reset {
        log.reset(applied.position);
        header.compacted = applied.position;
        header.commit = applied.position.index;
        if header.term < applied.position.term {
            header.term = applied.position.term;
            header.vote = 0;
        }
    }
    if header.commit > log.last() {
        return Err(FatalError::DataLoss("the log ends before the commit index"));
    }
    header.commit = header.commit.max(applied.position.index);
    log.set_hard_state(header.hard_state());
    Ok(LoadedMember { header, log, state, applied, digest, is_reset })
}

impl<S: Storage> Member<S> {
    /// Starts a member from storage. Blank storage means a newly added member; initial members call [`bootstrap`]
    /// first.
    ///
    /// # Errors
    /// Fails if the storage is unreadable, belongs to another member or has lost data.
    pub fn start(identity: Identity, mut storage: S, settings: Settings) -> Result<Self, FatalError> {
        let LoadedMember { mut header, log, state, applied, digest, is_reset } =
            restore(&storage.load()?, identity)?;
        header.starts += 1;
        let drop_from = is_reset.then_some(0);
        storage.write_log(&LogWrite {
            header: serde_json::to_vec(&header)?,
            drop_from,
            ..LogWrite::default()
        })?;
        // Discard raft-rs log output. The driver logs role changes, terms and rejections.
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let node = RawNode::new(&settings.raft_config(identity.id, applied.position.index), log, &logger)?;
        let mut member = Self {
            identity,
            settings,
            node,
            starts: header.starts,
            storage,
            unsynced: UnsyncedWrites::new((header.term, header.vote)),
            state,
            applied,
            pending: PendingRequests::default(),
            snapshots: SnapshotTransfers::default(),
            digest,
            exchange: ReportExchange::default(),
            ticks_since_contact: BTreeMap::new(),
            rerouting: BTreeMap::new(),
            previous_leader: None,
            vote_transfer: None,
            completions: Vec::new(),
            messages: Vec::new(),
            is_tick_due: false,
            reported_status: RaftStatus::default(),
            is_halted: false,
        };
        member.state.bugs = member.settings.bugs;
        member.pin_timeout();
        Ok(member)
    }
}
