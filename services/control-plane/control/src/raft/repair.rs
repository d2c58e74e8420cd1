//! Replaces the lost storage of a member with a copy of another member's state (CONTROL C84).
//!
//! The member stays stopped, and takes three steps:
//!
//! 1. It has the others commit a start token that it has generated after the loss.
//! 2. It fetches a [`StateCopy`] from any of them.
//! 3. It checks that the copy has that token, and writes it to blank storage ([`VerifiedCopy`]).
//!
//! The token's entry was committed without this member, so it follows every entry that the member has acknowledged,
//! and no candidate that the member has voted for can win without it.

use super::applied_state::{APPLIED_KEY, AppliedState};
use super::error::FatalError;
use super::log::{LogHeader, Position};
use super::member::Member;
use super::settings::Identity;
use super::snapshot::split_into_chunks;
use super::storage::{LogWrite, Storage};
use crate::ids::StartToken;
use crate::state::{Row, RowError, State};

/// The start counter of a repaired member is its log index times this. The counter must exceed the lost one, or peers
/// would discard the member's reports, and no member restarts this often without a new entry.
const STARTS_PER_INDEX: u64 = 1 << 20;

/// The applied state of a running member. Cheap to take, so it can be serialized on another thread.
#[derive(Debug, Clone)]
pub struct StateCopy {
    state: State,
    applied: AppliedState,
    chunk_bytes: usize,
}

impl<S: Storage> Member<S> {
    /// Returns a copy of the state for a member that has lost its own.
    pub fn copy_state(&self) -> StateCopy {
        let chunk_bytes = self.settings.chunk_bytes;
        StateCopy { state: self.state.clone(), applied: self.applied.clone(), chunk_bytes }
    }
}

impl StateCopy {
    /// Returns the rows, in chunks that each fit a message.
    ///
    /// # Errors
    /// Fails if a row cannot be serialized.
    pub fn chunks(&self) -> Result<Vec<Vec<Row>>, FatalError> {
        let mut rows = self.state.rows()?;
        rows.push(self.applied.row()?);
        Ok(split_into_chunks(rows, self.chunk_bytes))
    }
}

/// The reason that a member must not start from a copy.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// A row cannot be decoded, for example because the sender runs a later version.
    #[error("failed to decode the copy of the state: {0}")]
    Rows(#[from] RowError),
    /// The row with the log position is missing or malformed.
    #[error("the copy of the state has no valid log position")]
    NoPosition,
    /// The copy may lack entries that the member has acknowledged.
    #[error("the copy of the state does not have this member's new start token")]
    Outdated,
}

/// A copy of the state from which a member can start as if it had never lost anything.
#[derive(Debug)]
pub struct VerifiedCopy {
    identity: Identity,
    position: Position,
    rows: Vec<Row>,
}

impl VerifiedCopy {
    /// Checks the rows of a [`StateCopy`]. `token` must have been generated after the member last ran.
    ///
    /// # Errors
    /// Fails if the rows are invalid, or were copied before `token` was committed.
    pub fn new(identity: Identity, token: StartToken, mut rows: Vec<Row>) -> Result<Self, CopyError> {
        let applied_row = rows.pop_if(|row| row.key == APPLIED_KEY).ok_or(CopyError::NoPosition)?;
        let applied: AppliedState =
            serde_json::from_slice(&applied_row.value).map_err(|_| CopyError::NoPosition)?;
        if State::from_rows(&rows)?.start_tokens.get(&identity.id) != Some(&token) {
            return Err(CopyError::Outdated);
        }
        rows.push(applied_row);
        Ok(Self { identity, position: applied.position, rows })
    }

    /// Writes the copy to blank storage. If that is interrupted, the member does not start from it.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub fn write(&self, storage: &mut impl Storage) -> Result<(), FatalError> {
        let header = LogHeader {
            identity: self.identity,
            starts: self.position.index.saturating_mul(STARTS_PER_INDEX),
            term: self.position.term,
            // The member may have voted in this term, so it grants no further vote.
            vote: self.identity.id.0,
            commit: self.position.index,
            compacted: self.position,
        };
        storage.write_log(&LogWrite { header: serde_json::to_vec(&header)?, ..LogWrite::default() })?;
        Ok(storage.replace_state(&self.rows)?)
    }
}
