//! Applies commands to the state. A rejected command has no effect.

mod batches;
mod time;

use crate::command::{Command, Entry};
use crate::invariants::{self, Violation};
use crate::projects::{self, ProjectCommand};
use crate::state::{Outcome, Rejection, State};
use crate::{
    backups, cluster, credentials, encryption, failover, gray_failure, health, hosts, integrity, nodes,
    notifications, pki, policies, rebalance, reconcile, recovery, replicas, snapshots, trash, volumes,
};

pub(crate) use batches::{apply_batch, check_count};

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
    match entry.request.as_ref().and_then(|request| state.requests.find(request)) {
        Some(Ok(outcome)) => return Ok(outcome),
        // The caller may have seen the rejection, so the command must stay without effect. The cache does not have the
        // cause, which a trial finds again unless the state has changed (CONTROL C9).
        Some(Err(cached)) => {
            return execute_within_limits(before, &mut state.clone(), &entry.command).and(Err(cached));
        }
        None => {}
    }
    let result = execute_within_limits(before, state, &entry.command);
    let changed = match &result {
        Ok(Outcome::Done) => true,
        Ok(Outcome::Items(items)) => items.iter().any(Result::is_ok),
        Err(_) => false,
    };
    if changed {
        policies::update_assignments(before, state);
        backups::update_notes(before, state);
        state.revision.advance();
    }
    state.update_index();
    if let Some(request) = &entry.request {
        state.requests.insert(request, state.now_ms, &result);
    }
    result
}

/// Executes a command, and undoes it if a project then exceeds a limit.
fn execute_within_limits(before: &State, state: &mut State, command: &Command) -> Result<Outcome, Rejection> {
    let outcome = execute(state, command)?;
    let checked = projects::check_limits(before, state, command)
        .and_then(|()| projects::check_metadata(before, state, command));
    if let Err(rejection) = checked {
        // Only the time and the request cache outlast a rejection.
        *state =
            State { now_ms: state.now_ms, requests: std::mem::take(&mut state.requests), ..before.clone() };
        return Err(rejection);
    }
    Ok(outcome)
}

/// Applies a command without deduplication or a new revision.
pub(crate) fn execute(state: &mut State, command: &Command) -> Result<Outcome, Rejection> {
    match command {
        Command::Batch { commands } => execute_atomically(state, commands)?,
        Command::SetFailure { key, message } => reconcile::set_failure(state, key, message.as_ref())?,
        Command::RecordHealth(changes) => health::record_health(state, changes),
        Command::RewindTime { to_ms } => time::rewind(state, *to_ms),
        Command::SetOutageAges { ages } => state.outage_ages.clone_from(ages),
        Command::Volume(command) => volumes::apply(state, command)?,
        Command::Replica(command) => return replicas::apply(state, command),
        Command::Failover(command) => failover::apply(state, command)?,
        Command::Rebalance(command) => rebalance::apply(state, command)?,
        Command::Host(command) => hosts::apply(state, command)?,
        Command::Snapshot(command) => atomically(state, |next| snapshots::apply(next, command))?,
        Command::Backup(command) => atomically(state, |next| backups::apply(next, command))?,
        Command::Policy(command) => atomically(state, |next| policies::apply(next, command))?,
        Command::Trash(command) => atomically(state, |next| trash::apply(next, command))?,
        Command::Integrity(command) => atomically(state, |next| integrity::apply(next, command))?,
        Command::Encryption(command) => encryption::apply(state, command)?,
        Command::Notification(command) => notifications::apply(state, command)?,
        Command::Project(ProjectCommand { name, change }) => projects::apply(state, name, *change)?,
        Command::Node(command) => nodes::apply(state, command)?,
        Command::GrayFailure(command) => gray_failure::apply(state, command)?,
        Command::Cluster(command) => cluster::apply(state, command)?,
        Command::Pki(command) => pki::apply(state, command)?,
        Command::Credential(command) => credentials::apply(state, command)?,
        Command::Recovery(command) => recovery::apply(state, command)?,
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
pub(crate) fn atomically(
    state: &mut State,
    change: impl FnOnce(&mut State) -> Result<(), Rejection>,
) -> Result<(), Rejection> {
    // Cloning is cheap, because the tables share structure.
    let mut next = state.clone();
    change(&mut next)?;
    *state = next;
    Ok(())
}
