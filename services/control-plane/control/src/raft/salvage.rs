//! Extracts the state from a surviving member after quorum loss (CONTROL C13).
//!
//! The whole log is applied, because the survivor cannot tell which trailing entries were committed. Applying
//! uncommitted ones is safe: their callers were told that the outcome is unknown. For the same reason, an entry
//! that violates an invariant can be skipped, which lets a cluster get past it (CONTROL C4).

use ashlar_io::Bugs;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, EntryType};

use super::error::FatalError;
use super::log::{LogHeader, Position};
use super::settings::Identity;
use super::startup::{LoadedMember, restore};
use super::storage::Storage;
use crate::apply::apply_checked;
use crate::cluster::ControlMember;
use crate::command::Entry;
use crate::ids::MemberId;
use crate::state::State;

/// The state recovered from a stopped member's storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SalvagedState {
    /// The member's identity.
    pub identity: Identity,
    /// The last log position. Among several survivors, prefer the highest term, then the highest index.
    pub last: Position,
    /// The state after applying the whole log.
    pub state: State,
}

/// Reads a stopped member's storage without modifying it.
///
/// # Errors
/// Fails if the storage is unreadable, blank or inconsistent.
pub fn salvage<S: Storage>(storage: &mut S) -> Result<SalvagedState, FatalError> {
    salvage_with(storage, Bugs::NONE)
}

/// Like [`salvage`], with injected bugs.
pub(super) fn salvage_with<S: Storage>(storage: &mut S, bugs: Bugs) -> Result<SalvagedState, FatalError> {
    let stored = storage.load()?;
    let header = stored.header.as_ref().ok_or(FatalError::DataLoss("the databases are empty"))?;
    let LogHeader { identity, .. } = serde_json::from_slice(header)?;
    let LoadedMember { log, mut state, applied, .. } = restore(&stored, identity)?;
    if stored.rows.is_empty() {
        return Err(FatalError::DataLoss("the member never received the cluster state"));
    }
    state.bugs = bugs;
    let mut last = applied.position;
    for entry in log.after(last.index) {
        last = Position { index: entry.index, term: entry.term };
        match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => {}
            EntryType::EntryNormal => {
                // Rejected commands have no effect.
                if let Err(violation) = apply_checked(&mut state, &Entry::decode(&entry.data)?) {
                    tracing::warn!(index = entry.index, %violation, "skipped a log entry that violates an invariant");
                }
            }
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                let mut change = ConfChangeV2::default();
                change.merge_from_bytes(&entry.data).map_err(raft::Error::from)?;
                // Reserve the IDs of the added members.
                let joining = if change.context.is_empty() {
                    std::collections::BTreeMap::<MemberId, ControlMember>::new()
                } else {
                    serde_json::from_slice(&change.context)?
                };
                state.last_member = joining.into_keys().chain([state.last_member]).max().unwrap_or_default();
                // Match the normal apply path: nodes order their volume records by revision (PROTOCOL R10).
                state.revision.advance();
            }
        }
    }
    Ok(SalvagedState { identity, last, state })
}
