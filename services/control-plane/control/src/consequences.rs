//! What a change would destroy or end, beyond what it is meant to set (CONTROL C91).
//!
//! The consequences follow from the states before and after a command, so they do not depend on which command or field
//! has led to them. They depend on the zone database, so the state machine never evaluates them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use crate::backups::describe_age;
use crate::policies::{self, Expiring, Policy, PolicyScope};
use crate::state::State;
use crate::volumes::{Presence, Volume, WriteCache};
use crate::{Size, trash};

/// The number of names that the description of a consequence lists.
const LISTED_NAMES_MAX: usize = 3;

/// An effect of a change that its author has to confirm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Consequence {
    /// A policy no longer keeps snapshots or backups.
    Expiry(Expiring),
    /// A volume gets fewer replicas.
    FewerReplicas { volume: String, from: u32, to: u32 },
    /// The trash keeps volumes, among them these, for a shorter time.
    ShorterTrash { from_s: u32, to_s: u32, volumes: Vec<String> },
    /// A policy stops covering volumes.
    PolicyEnd { end: PolicyEnd, volumes: Vec<String> },
    /// A volume becomes write-through.
    WriteThrough { volume: String },
    /// A volume at least doubles, to a size at which the pools could never hold it.
    Oversized { volume: String, from_bytes: u64, to_bytes: u64 },
}

/// A policy that stops covering a volume. Policies have their full names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PolicyEnd {
    pub policy: String,
    pub target: Option<String>,
    /// The policy with the same name and target that takes its place.
    pub successor: Option<String>,
}

/// Returns the consequences of the step from `before` to `after`, deletions first.
pub fn between(before: &State, after: &State) -> Vec<Consequence> {
    let mut of_volumes = Vec::new();
    let mut reassigned = BTreeSet::new();
    let mut ends = BTreeMap::<PolicyEnd, Vec<String>>::new();
    for id in after.changed_volumes(before) {
        let (Some(old), Some(new)) = (before.volumes.get(&id), after.volumes.get(&id)) else { continue };
        of_volumes.extend(of_settings(after, old, new));
        if old.policies != new.policies
            || old.spec.labels != new.spec.labels
            || old.project() != new.project()
        {
            reassigned.insert(id);
        }
        for end in ended_policies(old, new) {
            ends.entry(end).or_default().push(new.name.clone());
        }
    }
    for (end, volume) in policies_losing_their_target(before, after) {
        ends.entry(end).or_default().push(volume);
    }
    let expiries = policies::newly_expiring(before, after, &reassigned).into_iter().map(Consequence::Expiry);
    let ends = ends.into_iter().map(|(end, mut volumes)| {
        volumes.sort();
        Consequence::PolicyEnd { end, volumes }
    });
    expiries.chain(of_trash(before, after)).chain(of_volumes).chain(ends).collect()
}

fn of_settings(state: &State, old: &Volume, new: &Volume) -> Vec<Consequence> {
    let mut found = Vec::new();
    let volume = || new.name.clone();
    let [from, to] = [old, new].map(|volume| volume.requested_spec().replica_count);
    if to < from {
        found.push(Consequence::FewerReplicas { volume: volume(), from, to });
    }
    if new.spec.write_cache == WriteCache::WriteThrough && old.spec.write_cache != WriteCache::WriteThrough {
        found.push(Consequence::WriteThrough { volume: volume() });
    }
    let capacity_bytes = || state.pools.values().map(|pool| u128::from(pool.capacity_bytes)).sum::<u128>();
    if new.bytes / 2 >= old.bytes && u128::from(new.bytes) * u128::from(to) > capacity_bytes() {
        found.push(Consequence::Oversized { volume: volume(), from_bytes: old.bytes, to_bytes: new.bytes });
    }
    found
}

fn ended_policies<'a>(old: &'a Volume, new: &'a Volume) -> impl Iterator<Item = PolicyEnd> + 'a {
    policies_of(old).filter_map(|policy| {
        let successor = policies_of(new).find(|other| other.is(&policy.name, policy.target.as_deref()));
        (!successor.is_some_and(|successor| has_same_owner(policy, successor))).then(|| PolicyEnd {
            policy: policy.full_name(&old.name),
            target: policy.target.clone(),
            successor: successor.map(|successor| successor.full_name(&new.name)),
        })
    })
}

/// Includes the policies that a volume in the trash would get back.
fn policies_of(volume: &Volume) -> impl Iterator<Item = &Arc<Policy>> {
    let suspended = match &volume.presence {
        Presence::Trashed(entry) => entry.policies.as_slice(),
        _ => &[],
    };
    volume.policies.iter().map(|assignment| &assignment.policy).chain(suspended)
}

/// Returns each policy whose target has been closed to the project of its volume, with the name of that volume.
fn policies_losing_their_target(before: &State, after: &State) -> Vec<(PolicyEnd, String)> {
    let mut found = Vec::new();
    for (name, new) in &after.backups.targets {
        let Some(old) = before.backups.targets.get(name).filter(|old| old.projects != new.projects) else {
            continue;
        };
        let is_shut_out =
            |volume: &&Volume| old.is_open_to(volume.project()) && !new.is_open_to(volume.project());
        for volume in after.volumes.values().filter(is_shut_out) {
            for policy in policies_of(volume).filter(|policy| policy.target.as_ref() == Some(name)) {
                let end = PolicyEnd {
                    policy: policy.full_name(&volume.name),
                    target: policy.target.clone(),
                    successor: None,
                };
                found.push((end, volume.name.clone()));
            }
        }
    }
    found
}

fn has_same_owner(a: &Policy, b: &Policy) -> bool {
    a.project == b.project && (a.scope == PolicyScope::Own) == (b.scope == PolicyScope::Own)
}

fn of_trash(before: &State, after: &State) -> Option<Consequence> {
    let [from_s, to_s] = [before, after].map(|state| state.trash.retention_s);
    (to_s < from_s).then(|| {
        let volumes =
            trash::trashed(after).into_iter().map(|trashed| trashed.volume.display_name(trashed.id));
        Consequence::ShorterTrash { from_s, to_s, volumes: volumes.collect() }
    })
}

/// Returns a digest of all details, including those that the descriptions abbreviate.
pub fn digest(consequences: &[Consequence]) -> String {
    blake3::hash(format!("{consequences:?}").as_bytes()).to_hex()[..16].to_owned()
}

impl Consequence {
    /// Returns the number of snapshots or backups that are deleted.
    pub fn deleted_count(&self) -> usize {
        match self {
            Self::Expiry(expiring) => expiring.names.len(),
            _ => 0,
        }
    }
}

/// Lists the first few names, and counts the others.
fn some_of(names: &[String]) -> String {
    match names.split_at_checked(LISTED_NAMES_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

fn plural(count: usize) -> &'static str {
    if count == 1 { "" } else { "s" }
}

impl fmt::Display for Consequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Expiry(Expiring { volume, policy, target, names }) => {
                let count = names.len();
                let s = plural(count);
                match target {
                    Some(target) => write!(f, "{count} backup{s} of volume {volume} in target {target}")?,
                    None => write!(f, "{count} snapshot{s} of volume {volume}")?,
                }
                write!(f, " will be deleted by policy {policy}: ")?;
                match &names[..] {
                    [oldest, .., newest] if count > LISTED_NAMES_MAX => {
                        write!(f, "from {oldest} to {newest}")
                    }
                    _ => f.write_str(&names.join(", ")),
                }
            }
            Self::FewerReplicas { volume, from, to } => {
                let deleted = from - to;
                write!(f, "{deleted} of the {from} replicas of volume {volume} will be deleted")?;
                if *to == 1 {
                    f.write_str(", and one failed drive can then destroy its data")
                } else {
                    Ok(())
                }
            }
            Self::ShorterTrash { from_s, to_s, volumes } => {
                let [from, to] = [from_s, to_s].map(|seconds| describe_age(u64::from(*seconds)));
                write!(f, "the deleted volumes of all projects will be purged after {to} instead of {from}")?;
                if volumes.is_empty() { Ok(()) } else { write!(f, ", including {}", some_of(volumes)) }
            }
            Self::PolicyEnd { end: PolicyEnd { policy, target, successor }, volumes } => {
                let volumes = format!("volume{} {}", plural(volumes.len()), some_of(volumes));
                match (successor, target) {
                    (Some(successor), _) => {
                        write!(f, "policy {successor} will replace policy {policy} for {volumes}")
                    }
                    (None, Some(target)) => {
                        write!(f, "policy {policy} will no longer back up {volumes} to target {target}")
                    }
                    (None, None) => write!(f, "policy {policy} will no longer take snapshots of {volumes}"),
                }
            }
            Self::WriteThrough { volume } => write!(
                f,
                "volume {volume} can never become write-back again, and will be slow on drives with a volatile cache"
            ),
            Self::Oversized { volume, from_bytes, to_bytes } => write!(
                f,
                "volume {volume} will grow from {} to {}, which is more than the cluster can store, and can never \
                 shrink",
                Size(*from_bytes),
                Size(*to_bytes)
            ),
        }
    }
}
