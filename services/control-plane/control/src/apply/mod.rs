//! Applies commands to the state. A rejected command has no effect.

mod adoption;
mod alterations;
mod attachments;
mod backup_changes;
mod backup_damage;
mod backup_notes;
mod backup_recovery;
mod backup_space;
mod backups;
mod batches;
pub(crate) mod clones;
mod cluster_changes;
mod conditions;
mod credentials;
mod credentials_changes;
pub(crate) mod data_loss;
mod devices;
mod dropouts;
mod encryption;
mod failover_changes;
mod failures;
mod family;
mod family_limits;
mod feature_level;
mod filesystems;
mod gray_failure_changes;
mod host_bindings;
mod host_keys;
mod host_registry;
mod hosts;
mod hosts_changes;
mod integrity;
mod join_tokens;
mod nodes;
mod nodes_changes;
mod paths;
mod pki;
mod policies;
mod pool_move;
mod population;
mod project_limits;
mod projects;
mod rebalance;
mod rebalance_changes;
mod records;
mod recovery_changes;
mod replicas;
mod replicas_changes;
mod reservations;
mod restore_in_place;
mod reverts;
mod settings;
mod snapshot_adoption;
mod snapshot_changes;
pub(crate) mod snapshot_space;
pub(crate) mod snapshots;
mod time;
pub(crate) mod trash;
mod unflushed;
mod unwritten;
mod volume_creation;
mod volume_update;
mod volumes;
mod volumes_changes;

use crate::command::{Command, Entry, ProjectCommand};
use crate::invariants::{self, Violation};
use crate::state::State;

pub(crate) use self::backups::BACKUPS_MAX;
pub use self::snapshots::assume_sealed;
pub use crate::state::{Outcome, Rejection, SnapshotError};

/// Applies an entry to a state that is not a member's, such as the copy on which a dry run works.
///
/// # Errors
/// Returns the reason for a rejection, which is the same on every member. An entry that would violate an invariant is
/// rejected too.
///
/// # Panics
/// With debug assertions, panics instead if an invariant is violated, so that no test can overlook it.
pub fn apply(state: &mut State, entry: &Entry) -> Result<Outcome, Rejection> {
    match apply_checked(state, entry) {
        Ok(result) => result,
        Err(violation) if cfg!(debug_assertions) => panic!("{violation} after {:?}", entry.command),
        Err(violation) => {
            Err(Rejection::Invalid(format!("the command would violate an invariant: {violation}")))
        }
    }
}

/// Applies a committed log entry, and returns the result for its proposer.
///
/// # Errors
/// Fails if the entry would violate an invariant. The state is then unchanged.
pub(crate) fn apply_checked(
    state: &mut State,
    entry: &Entry,
) -> Result<Result<Outcome, Rejection>, Violation> {
    // Cloning is cheap, because the tables share structure.
    let mut next = state.clone();
    let result = apply_unchecked(state, &mut next, entry);
    invariants::check_change(state, &next)?;
    *state = next;
    Ok(result)
}

/// Applies an entry to `state`, which is a copy of `before`.
fn apply_unchecked(before: &State, state: &mut State, entry: &Entry) -> Result<Outcome, Rejection> {
    // Keep time monotonic even though leaders' clocks differ (CONTROL C8).
    state.now_ms = state.now_ms.max(entry.now_ms);
    state.requests.expire(state.now_ms);
    if let Some(request) = &entry.request {
        if let Some(result) = state.requests.find(request) {
            return result;
        }
        if state.requests.is_full() {
            state.requests.evict_oldest();
        }
    }
    let mut result = execute(state, &entry.command);
    if result.is_ok()
        && let Err(rejection) = project_limits::check(before, state, &entry.command)
    {
        // Only the time and the request cache outlast a rejection.
        *state =
            State { now_ms: state.now_ms, requests: std::mem::take(&mut state.requests), ..before.clone() };
        result = Err(rejection);
    }
    let changed = match &result {
        Ok(Outcome::Done) => true,
        Ok(Outcome::Items(items)) => items.iter().any(Result::is_ok),
        Err(_) => false,
    };
    if changed {
        policies::update(before, state);
        backup_notes::update(before, state);
        state.revision.advance();
    }
    state.update_index();
    if let Some(request) = &entry.request {
        state.requests.insert(request, state.now_ms, result.clone());
    }
    result
}

/// Applies a command without deduplication or a new revision.
pub(crate) fn execute(state: &mut State, command: &Command) -> Result<Outcome, Rejection> {
    match command {
        Command::Batch { commands } => execute_atomically(state, commands)?,
        Command::SetFailure { key, message } => failures::set(state, key, message.as_ref())?,
        Command::RecordConditions { raised, cleared } => conditions::record(state, raised, cleared),
        Command::RewindTime { to_ms } => time::rewind(state, *to_ms),
        Command::Volume(command) => volumes_changes::apply(state, command)?,
        Command::Replica(command) => return replicas_changes::apply(state, command),
        Command::Failover(command) => failover_changes::apply(state, command)?,
        Command::Rebalance(command) => rebalance_changes::apply(state, command)?,
        Command::Host(command) => hosts_changes::apply(state, command)?,
        Command::Snapshot(command) => atomically(state, |next| snapshot_changes::apply(next, command))?,
        Command::Backup(command) => atomically(state, |next| backup_changes::apply(next, command))?,
        Command::Policy(command) => atomically(state, |next| policies::apply(next, command))?,
        Command::Trash(command) => atomically(state, |next| trash::apply(next, command))?,
        Command::Integrity(command) => atomically(state, |next| integrity::change(next, command))?,
        Command::Encryption(command) => encryption::apply(state, command)?,
        Command::Project(ProjectCommand { name, change }) => projects::change(state, name, *change)?,
        Command::Node(command) => nodes_changes::apply(state, command)?,
        Command::GrayFailure(command) => gray_failure_changes::apply(state, command)?,
        Command::Cluster(command) => cluster_changes::apply(state, command)?,
        Command::Pki(command) => pki::change(state, command)?,
        Command::Credential(command) => credentials_changes::apply(state, command)?,
        Command::Recovery(command) => recovery_changes::apply(state, command)?,
    }
    Ok(Outcome::Done)
}

fn execute_atomically(state: &mut State, commands: &[Command]) -> Result<(), Rejection> {
    atomically(state, |next| {
        for command in commands {
            if let Outcome::Items(items) = execute(next, command)? {
                for item in items {
                    item?;
                }
            }
        }
        Ok(())
    })
}

/// Keeps the effects of `change` only if it succeeds.
fn atomically(
    state: &mut State,
    change: impl FnOnce(&mut State) -> Result<(), Rejection>,
) -> Result<(), Rejection> {
    // Cloning is cheap, because the tables share structure.
    let mut next = state.clone();
    change(&mut next)?;
    *state = next;
    Ok(())
}
