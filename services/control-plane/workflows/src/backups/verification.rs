//! Downloads backups and checks their digests, on request and on a schedule (BACKUP B18).
//!
//! Both follow the indexes from a newer run to older ones. A scheduled pass starts at the newest backup of each chain,
//! so it reads each run once, however many backups need it. Its position does not depend on any one backup, so
//! retention cannot set it back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_backup::{BackupName, Damage, Digest, Link, Manifest, Repository, RunId, SeriesName};
use ashlar_control::backups::{RunLink, Series, SeriesChange, SeriesKey, Verification, VerificationPass};
use ashlar_control::ids::{NodeId, SeriesId};
use ashlar_control::state::State;
use ashlar_io::Bug;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::{VerifyBackupRequest, VerifyBackupResponse};
use tonic::Status;

use super::bandwidth::transferring_nodes;
use super::catalog::{StoredBackup, find_stored, stored_to_proto};
use super::damage::{intact_backups, own_series, record_damage, verify_manifests};
use super::recovery::adopted_backup;
use super::targets::open_target;
use super::{
    SeriesRef, change_series, check_not_deleted, job_failure, recorded_link, series_name, stored_link,
    target_status,
};
use crate::client::DataClient;

/// A verification that is due yields to transfers for half of its interval, and for at least this long. A node that
/// is never idle must verify too.
const YIELD_MS_MIN: u64 = 86_400_000;

/// The result of one call of `verify_runs`.
struct VerifiedRuns {
    /// The size of the chunks of the intact runs.
    bytes: u64,
    /// The first run that has not been found intact, or `None` after the start of the chain.
    next: Option<Link>,
    /// Set if that run is damaged.
    damage: Option<Damage>,
}

/// The run with which a pass continues.
struct Resumption {
    run: RunLink,
    /// The number of a backup that needs it.
    number: u64,
}

/// The verifications of one node.
pub(super) struct DueVerifications {
    pub(super) series: Vec<SeriesRef>,
    /// The time until another becomes due.
    pub(super) delay: Duration,
}

/// Returns the primary of the volume of a series, or if there is none, the first node that is up.
fn verifier(state: &State, key: &SeriesKey) -> Option<NodeId> {
    match state.volumes.get(&key.volume).and_then(|volume| volume.primary) {
        Some(primary) => Some(primary.node),
        None => state.nodes.iter().find(|(_, node)| !node.is_down).map(|(id, _)| *id),
    }
}

/// Returns the nodes that are in the middle of a pass in a target.
pub(super) fn verifying_nodes(state: &State, target: &str) -> BTreeSet<NodeId> {
    let verifying = state.backups.series.iter().filter(|(key, series)| {
        key.target == target && series.verification.as_ref().is_some_and(|current| current.pass.is_some())
    });
    verifying.filter_map(|(key, _)| verifier(state, key)).collect()
}

/// Returns the series that `node` should verify now: in each target one at a time, and those that wait for a retry.
/// `is_busy` means that the node is uploading or restoring.
pub(super) fn due_verifications(state: &State, node: NodeId, now_ms: u64, is_busy: bool) -> DueVerifications {
    let mut due = DueVerifications { series: Vec::new(), delay: Duration::MAX };
    let limited = state.backups.targets.iter().filter(|(_, target)| target.bandwidth_limit.is_some());
    let busy_targets =
        limited.map(|(name, _)| name).filter(|name| !transferring_nodes(state, name).is_empty());
    let busy_targets = BTreeSet::from_iter(busy_targets);
    let mut first_by_target = BTreeMap::new();
    for (key, series) in &state.backups.series {
        if verifier(state, key) != Some(node) {
            continue;
        }
        let Some(interval_ms) = state.backups.verify_interval_ms(key, series) else { continue };
        let own = || SeriesRef { key: key.clone(), id: series.id };
        let Some(verification) = &series.verification else {
            due.series.push(own());
            continue;
        };
        let yields = is_busy || busy_targets.contains(&key.target);
        let yield_ms = if yields { YIELD_MS_MIN.max(interval_ms / 2) } else { 0 };
        let due_ms = verification.since_ms().saturating_add(interval_ms + yield_ms);
        if due_ms > now_ms {
            due.delay = due.delay.min(Duration::from_millis(due_ms - now_ms));
        } else if verification.failure.is_some() {
            due.series.push(own());
        } else {
            // A pass that has begun goes first.
            let candidate = (verification.pass.is_none(), due_ms, own());
            let first = first_by_target.entry(&key.target).or_insert_with(|| candidate.clone());
            if candidate < *first {
                *first = candidate;
            }
        }
    }
    due.series.extend(first_by_target.into_values().map(|(_, _, series)| series));
    due
}

/// Returns the heads of the backups that are not known to be damaged, newest first.
fn heads<'a>(state: &'a State, series: &'a Series) -> impl Iterator<Item = Resumption> {
    let intact = state.backups.intact_of(series).rev();
    intact.filter_map(|(number, backup)| Some(Resumption { run: backup.head()?.clone(), number }))
}

/// Returns `next` if an intact backup needs it, and otherwise the newest run before it that one needs.
fn resume_at(state: &State, series: &Series, next: &RunLink) -> Option<Resumption> {
    let head = heads(state, series).find(|head| head.run.chain <= next.chain)?;
    if head.run.chain == next.chain && head.run.position >= next.position {
        return Some(Resumption { run: next.clone(), ..head });
    }
    Some(head)
}

fn parse_token(token: &str) -> Option<Link> {
    let [chain, position, attempt, digest] = Vec::from_iter(token.splitn(4, '-'))[..] else { return None };
    let run = RunId {
        chain: chain.parse().ok()?,
        position: position.parse().ok()?,
        attempt: attempt.parse().ok()?,
    };
    Some(Link { run, digest: Digest(digest.to_owned()) })
}

/// Verifies `first` and the runs before it, up to the start of the chain, the first damage or the commit interval.
async fn verify_runs<C: DataClient>(
    client: &C,
    target: &str,
    repository: &Repository<C::Bucket>,
    series: &SeriesName,
    first: Link,
) -> Result<VerifiedRuns, Status> {
    let deadline = client.now() + client.backup_limits().commit_interval;
    let mut verified = VerifiedRuns { bytes: 0, next: Some(first), damage: None };
    while let Some(link) = verified.next.clone() {
        match repository.verify_run(series, &link).await {
            Ok(run) => {
                verified.bytes += run.stored_bytes;
                verified.next = run.previous;
            }
            Err(error) => {
                verified.damage =
                    Some(Damage::from_error(&error).ok_or_else(|| target_status(target)(error))?);
            }
        }
        if verified.damage.is_some() || client.now() >= deadline {
            break;
        }
    }
    Ok(verified)
}

/// Verifies the next runs of a backup, from the newest to the oldest. The page token is trusted, so the caller must
/// have authenticated it.
///
/// # Errors
/// Fails if there is no such backup, it is damaged, or the target fails.
pub async fn verify_backup(
    client: &impl DataClient,
    request: &VerifyBackupRequest,
) -> Result<VerifyBackupResponse, Status> {
    let state = client.read().await?;
    let StoredBackup { target, repository, name, manifest } =
        find_stored(client, &state, &request.name).await?;
    // The token of another backup would name runs that this one does not have.
    let prefix = format!("{target}/{}/", name.uid());
    let invalid = || Reason::InvalidField.status(format!("invalid page_token: it is not for backup {name}"));
    let first = match request.page_token.as_str() {
        "" => manifest.head.clone(),
        token => token.strip_prefix(&prefix).and_then(parse_token).ok_or_else(invalid)?,
    };
    let VerifiedRuns { bytes, next, damage } =
        verify_runs(client, &target, &repository, &name.series, first).await?;
    if damage.is_some() {
        check_not_deleted(&repository, &name).await?;
    }
    if let Some(series) = own_series(&state, &target, SeriesId(name.series.id)) {
        if let Some(damage) = &damage {
            record_damage(client, &series, name.number, damage).await?;
        } else if next.is_none() {
            record_intact(client, &state, &series, &name, &manifest).await?;
        }
    }
    if let Some(Damage { cause, .. }) = damage {
        return Err(Reason::BackupDamaged.status(format!("target {target}: {cause}")));
    }
    let token =
        |Link { run, digest }| format!("{prefix}{}-{}-{}-{}", run.chain, run.position, run.attempt, digest.0);
    Ok(VerifyBackupResponse {
        backup: Some(stored_to_proto(&state, &target, &name, Ok(&manifest))),
        verified_bytes: bytes,
        next_page_token: next.map(token).unwrap_or_default(),
    })
}

/// Records that all objects of a backup have just been verified.
async fn record_intact(
    client: &impl DataClient,
    state: &State,
    series: &SeriesRef,
    name: &BackupName,
    manifest: &Manifest,
) -> Result<(), Status> {
    let number = name.number;
    let known = state.backups.complete.get(&(series.id, number));
    let manifest = known
        .is_some_and(|backup| backup.head().is_none())
        .then(|| Box::new(adopted_backup(series.key.volume, name.clone(), Some(manifest.clone()))));
    let is_repaired = series.find(state)?.damaged.contains(&number);
    let change = SeriesChange::RecordIntact { number, time_ms: client.now_ms(), is_repaired, manifest };
    change_series(client, series, change).await
}

async fn set_verification(
    client: &impl DataClient,
    series: &SeriesRef,
    verification: Verification,
) -> Result<(), Status> {
    change_series(client, series, SeriesChange::SetVerification { verification, intact: Vec::new() }).await
}

/// Starts the schedule of a series if it has none. Returns the repository if a pass is due.
pub(super) async fn begin_verification<C: DataClient>(
    client: &C,
    series: &SeriesRef,
) -> Result<Option<Repository<C::Bucket>>, Status> {
    let state = client.read().await?;
    let current = series.find(&state)?;
    let now_ms = client.now_ms();
    let Some(verification) = &current.verification else {
        let first = Verification { first_ms: now_ms, verified_ms: None, pass: None, failure: None };
        set_verification(client, series, first).await?;
        return Ok(None);
    };
    let interval_ms = state.backups.verify_interval_ms(&series.key, current);
    if interval_ms.is_none_or(|interval_ms| now_ms.saturating_sub(verification.since_ms()) < interval_ms) {
        return Ok(None);
    }
    open_target(client, &state, &series.key.target).await.map(Some)
}

/// Verifies the manifests or the next runs of a series, and commits that.
pub(super) async fn continue_verification<C: DataClient>(
    client: &C,
    series: &SeriesRef,
    repository: &Repository<C::Bucket>,
) -> Result<(), Status> {
    let state = client.read().await?;
    let current = series.find(&state)?;
    let Some(old) = &current.verification else { return Ok(()) };
    let mut new = Verification { pass: None, failure: None, ..*old };
    let Some(pass) = &old.pass else {
        let started_ms = client.now_ms();
        verify_manifests(client, series, repository, intact_backups(&state, current)).await?;
        let newest = heads(&state, current).next();
        new.pass = newest.map(|head| VerificationPass { started_ms, newest: head.number, next: head.run });
        return set_verification(client, series, new).await;
    };
    if let Some(Resumption { run, number }) = resume_at(&state, current, &pass.next) {
        let name = series_name(current);
        let verified = verify_runs(client, &series.key.target, repository, &name, stored_link(&run)).await?;
        // The next step finds that no intact backup needs this run any more.
        if let Some(damage) = &verified.damage {
            record_damage(client, series, number, damage).await?;
        }
        let mut older_chains =
            heads(&state, current).map(|head| head.run).filter(|head| head.chain < run.chain);
        let mut next = verified.next.map(recorded_link);
        if !state.has_bug(Bug::VerifyOnlyNewestChain) {
            next = next.or_else(|| older_chains.next());
        }
        new.pass = next.map(|next| VerificationPass { next, ..*pass });
    }
    if new.pass.is_some() {
        return set_verification(client, series, new).await;
    }
    new.verified_ms = Some(pass.started_ms);
    let numbers = heads(&state, current).map(|head| head.number);
    let intact = numbers.filter(|number| *number <= pass.newest).collect();
    change_series(client, series, SeriesChange::SetVerification { verification: new, intact }).await
}

pub(super) async fn record_verification_failure(
    client: &impl DataClient,
    series: &SeriesRef,
    status: &Status,
) -> Result<(), Status> {
    let state = client.read().await?;
    let Some(old) = &series.find(&state)?.verification else { return Ok(()) };
    let failure = job_failure(status);
    // Messages differ between attempts.
    if old.failure.as_ref().is_some_and(|old| old.reason == failure.reason) {
        return Ok(());
    }
    set_verification(client, series, Verification { failure: Some(failure), ..old.clone() }).await
}
