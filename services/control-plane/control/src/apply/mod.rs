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
mod conditions;
mod credentials;
pub(crate) mod data_loss;
mod devices;
mod dropouts;
mod encryption;
mod failures;
mod family;
mod family_limits;
mod feature_level;
mod filesystems;
mod host_bindings;
mod host_keys;
mod host_registry;
mod hosts;
mod integrity;
mod join_tokens;
mod nodes;
mod paths;
mod pki;
mod policies;
mod pool_move;
mod population;
mod project_limits;
mod projects;
mod rebalance;
mod records;
mod replicas;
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

use crate::command::{Command, Entry};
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
        Command::AddToken { hash, expires_at_ms } => join_tokens::add(state, hash, *expires_at_ms)?,
        Command::UseToken { hash, disk } => join_tokens::redeem(state, hash, *disk)?,
        Command::ChangePki { change } => pki::change(state, change)?,
        Command::ChangeProject { name, change } => projects::change(state, name, *change)?,
        Command::AddCredential { name, credential } => credentials::add(state, name, credential)?,
        Command::UpdateCredential { name, add, remove } => credentials::update(state, name, add, remove)?,
        Command::RemoveCredential { name } => credentials::remove(state, name)?,
        Command::SetAddress { member, disk, address, fallback_addresses, previous, token } => {
            join_tokens::set_address(state, *member, *disk, address, fallback_addresses, *previous, *token)?
        }
        Command::RegisterNode { node, name, instance, member, addresses, topology } => {
            nodes::register(state, *node, name, *instance, *member, addresses, topology)?;
        }
        Command::SetPool { pool, node, name, class, capacity_bytes, is_volatile } => {
            nodes::set_pool(state, *pool, *node, name, class, *capacity_bytes, *is_volatile)?;
        }
        Command::ReportCache { pool, report } => nodes::report_cache(state, *pool, report)?,
        Command::SetOvercommit { pool, percent } => nodes::set_overcommit(state, *pool, *percent)?,
        Command::UpdateCluster { update } => atomically(state, |next| settings::update(next, update))?,
        Command::RewindTime { to_ms } => time::rewind(state, *to_ms),
        Command::SetReplicaMoves { moves } => rebalance::set_moves(state, moves)?,
        Command::MovePool { pool, from, to, name } => pool_move::apply(state, *pool, *from, *to, name)?,
        Command::SetDevice { device, pool, path, is_missing, is_read_only, is_volatile, capacity_bytes } => {
            let access = devices::DeviceAccess::new(*is_missing, *is_read_only);
            devices::set(state, *device, *pool, path, access, *is_volatile, *capacity_bytes)?;
        }
        Command::DrainDevice { device, replicas } => devices::drain(state, *device, replicas.clone())?,
        Command::MarkDeviceLost { device } => devices::mark_lost(state, *device)?,
        Command::RemoveDevice { device } => devices::remove(state, *device)?,
        Command::ReportReplicaLoss { replicas, loss } => devices::record_loss(state, replicas, *loss)?,
        Command::ChangeUnflushed { change } => unflushed::change(state, change)?,
        Command::SetScheduling { node, scheduling } => nodes::set_scheduling(state, *node, *scheduling)?,
        Command::SetMaintenance { node, start } => nodes::set_maintenance(state, *node, start.as_ref())?,
        Command::SetNodeDown { node, is_down } => nodes::set_down(state, *node, *is_down)?,
        Command::RebuildNode { node } => nodes::give_up(state, *node)?,
        Command::AnnounceShutdown { node, instance } => nodes::announce_shutdown(state, *node, *instance)?,
        Command::SetImpairment { node, impairment } => nodes::set_impairment(state, *node, *impairment)?,
        Command::ReleaseNode { node, dropouts } => dropouts::release(state, *node, *dropouts)?,
        Command::SetDeviceSlow { device, is_slow } => devices::set_slow(state, *device, *is_slow)?,
        Command::RemoveNode { node } => nodes::remove(state, *node)?,
        Command::CreateVolume(request) => atomically(state, |next| volume_creation::create(next, request))?,
        Command::UpdateVolume(request) => atomically(state, |next| volume_update::update(next, request))?,
        Command::SetFeatureLevel { level } => feature_level::set(state, *level)?,
        Command::GrantHost(grant) => atomically(state, |next| hosts::grant(next, grant))?,
        Command::AttachVolume { attachment } => {
            atomically(state, |next| attachments::attach(next, attachment))?
        }
        Command::BindHost { volume, host, binding, keys } => {
            atomically(state, |next| host_bindings::bind(next, *volume, host, binding, keys))?
        }
        Command::RegisterHost { name } => host_registry::register(state, name)?,
        Command::ChangeHost { nqn, change } => host_keys::change(state, nqn, change)?,
        Command::RevokeHost { volume, host } => hosts::revoke(state, *volume, host)?,
        Command::CompleteRevocation { volume, host } => hosts::complete_revocation(state, *volume, host)?,
        Command::RecordFormat { volume, host, format } => filesystems::record(state, *volume, host, format)?,
        Command::ChangeSnapshots { change } => atomically(state, |new| snapshot_changes::apply(new, change))?,
        Command::ChangeIntegrity { change } => atomically(state, |next| integrity::change(next, change))?,
        Command::ChangeBackups { change } => atomically(state, |next| backup_changes::apply(next, change))?,
        Command::ChangePolicies { change } => atomically(state, |next| policies::apply(next, change))?,
        Command::ChangeEncryption { change } => encryption::apply(state, change)?,
        Command::ChangeTrash { change } => atomically(state, |next| trash::apply(next, change))?,
        Command::DeleteVolume { volume, deletion } => volumes::delete(state, *volume, *deletion)?,
        Command::ClearTombstones { pool, replicas } => volumes::clear_tombstones(state, *pool, replicas)?,
        Command::ReplaceUnwrittenSets { volume, primary, primary_epoch, sets } => {
            unwritten::replace_sets(state, *volume, *primary, *primary_epoch, sets)?;
        }
        Command::PlaceReplica { segment, epoch, new, old } => {
            replicas::place(state, *segment, *epoch, *new, *old)?;
        }
        Command::RemoveReplica { segment, epoch, replica } => {
            replicas::remove(state, *segment, *epoch, *replica)?;
            rebalance::complete_move(state, *replica);
        }
        Command::AcceptDataLoss { volume, epoch, from, lost, failed_pools } => {
            data_loss::accept(state, *volume, *epoch, *from, lost, failed_pools)?;
        }
        Command::ReportVolumes { node, volumes, is_last } => {
            adoption::report_volumes(state, *node, volumes, *is_last)?
        }
        Command::ReportPaths { node, changes } => paths::report(state, *node, changes)?,
        Command::RequestPrimary { volume, node, paths } => paths::request(state, *volume, *node, *paths)?,
        Command::SetReservations { volume, primary, primary_epoch, record } => {
            reservations::set(state, *volume, *primary, *primary_epoch, record)?
        }
        Command::ClearReservations { volume } => reservations::clear(state, *volume)?,
        Command::MarkNodeLost { node } => adoption::mark_lost(state, *node)?,
        Command::ChangePrimaries { moves } => return replicas::change_primaries(state, moves),
        Command::ChangeInSyncSets { primary, changes } => {
            return replicas::change_in_sync_sets(state, *primary, changes);
        }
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
