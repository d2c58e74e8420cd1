//! `ashlar backup recover`: shows a plan, applies exactly that, waits for the data, and reports what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ashlar_client::api::ApiArgs;
use ashlar_client::confirm;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::argument;
use ashlar_client::output::{self, Format};
use ashlar_client::progress::Progress;
use ashlar_client::requests::all_volumes;
use ashlar_proto::VolumeClaim;
use ashlar_proto::readiness::Readiness;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::backup_recovery_service_client::BackupRecoveryServiceClient;
use ashlar_proto::v1::{
    ApplyRecoveryRequest, PlanRecoveryRequest, PlanRecoveryResponse, RecoveryAction, RecoveryNote, Volume,
    VolumeRecovery,
};
use clap::Args;
use serde_json::{Value, json};

use super::claims;
use super::names::TargetArg;
use super::recovery_plan::{self, has_effect, render_notes, volume_name};
use crate::volume::spec::parse_key_value;
use crate::wait::WaitArgs;

const ACTION: &str = "recovering volumes";

/// The least time allowed for a plan, which reads all series of the target. It is the limit of the API.
const PLAN_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum size of a plan: several kilobytes for each of 10,000 volumes.
const PLAN_BYTES_MAX: usize = 256 << 20;

/// Interval at which all volumes are listed while they are being restored.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Options of `ashlar backup recover`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RecoverArgs {
    /// Volume names or series IDs, or VOLUME@NAME to choose the backup [default: all that had not been deleted]
    #[arg(value_name = "BACKUP")]
    volumes: Vec<String>,
    /// Only the volumes with this label. Can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_key_value)]
    labels: Vec<(String, String)>,
    /// Only the volumes of this cluster. Needed if several clusters share the target
    #[arg(long, value_name = "ID")]
    from_cluster: Option<String>,
    #[command(flatten)]
    target: TargetArg,
    /// Give a volume another name. OLD is its name or series ID. Can be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = parse_key_value)]
    rename: Vec<(String, String)>,
    /// Give no host access
    #[arg(long)]
    skip_grants: bool,
    /// Create no policies
    #[arg(long)]
    skip_policies: bool,
    /// Make all volumes thin, for pools that can hold their data but cannot reserve their sizes
    #[arg(long)]
    thin: bool,
    /// Show the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Apply the plan without asking
    #[arg(long)]
    yes: bool,
    /// Confirm that the cluster or control plane that made the backups is permanently gone
    #[arg(long)]
    old_cluster_gone: bool,
    /// Fail unless the plan has this ID, as printed by a dry run
    #[arg(long, value_name = "ID")]
    plan: Option<String>,
    /// Write the Kubernetes manifests of the claims to this file instead of printing them
    #[arg(long, value_name = "FILE", conflicts_with = "no_wait")]
    claims: Option<PathBuf>,
    /// The StorageClass in these manifests. Without one, a claim cannot be expanded
    #[arg(long, value_name = "NAME")]
    storage_class: Option<String>,
    /// Return without waiting for the data. Repeat the command to wait, and to get the manifests
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

fn note(volume: &str, message: impl Into<String>) -> RecoveryNote {
    RecoveryNote { message: message.into(), volumes: vec![volume.to_owned()] }
}

fn fetch_plan(args: &RecoverArgs) -> Outcome<PlanRecoveryResponse> {
    let request = PlanRecoveryRequest {
        target: args.target.resource_name(),
        volumes: args.volumes.clone(),
        labels: args.labels.iter().cloned().collect(),
        source_cluster: args.from_cluster.clone().unwrap_or_default(),
        new_names: args.rename.iter().cloned().collect(),
        skip_grants: args.skip_grants,
        skip_policies: args.skip_policies,
        thin: args.thin,
    };
    let node = args.wait.per_request();
    let node = ApiArgs { timeout: node.timeout.max(PLAN_TIMEOUT), ..node };
    let response = node.call("planning the recovery", async |channel| {
        let mut client = BackupRecoveryServiceClient::new(channel).max_decoding_message_size(PLAN_BYTES_MAX);
        client.plan_recovery(request).await
    })?;
    Ok(response.into_inner())
}

/// Asks for a word on a terminal. Fails without one, and for any other answer.
fn ask(question: &str, word: &str, format: Format) -> Outcome {
    if format != Format::Table || !confirm::can_ask() {
        return Err(Failure::usage(ACTION, "the plan is not confirmed, and nothing was changed")
            .hint("check it, make sure that the old cluster is gone, and use --yes and --old-cluster-gone"));
    }
    confirm::ask(ACTION, &format!("\n{question}"), word)
}

fn confirm(args: &RecoverArgs, format: Format) -> Outcome {
    if !args.old_cluster_gone {
        let question = "The volumes keep their NQNs, and this cluster takes over their backups.\nIs the cluster or \
            control plane that made the backups permanently gone?";
        ask(question, "gone", format)?;
    }
    if !args.yes {
        ask("Apply the plan?", "yes", format)?;
    }
    Ok(())
}

/// What became of an entry.
enum Application {
    Done {
        uid: String,
    },
    Refused(String),
    /// The remaining entries must not be tried.
    Stopped(String),
}

fn apply_entry(wait: &WaitArgs, target: &str, entry: &VolumeRecovery) -> Application {
    if !has_effect(entry) {
        return Application::Done { uid: entry.volume_uid.clone() };
    }
    let request = ApplyRecoveryRequest {
        target: target.to_owned(),
        recovery: Some(entry.clone()),
        old_cluster_gone: true,
    };
    let applied = wait.start().poll(&format!("recovering volume {}", volume_name(entry)), async |channel| {
        match BackupRecoveryServiceClient::new(channel).apply_recovery(request.clone()).await {
            Ok(response) => Ok(Readiness::Ready(Application::Done { uid: response.into_inner().volume_uid })),
            Err(status) if Reason::from_status(&status) == Some(Reason::ClusterLives) => {
                Ok(Readiness::Ready(Application::Stopped(status.message().to_owned())))
            }
            Err(status) => Err(status),
        }
    });
    applied.unwrap_or_else(|failure| match failure.exit() {
        Exit::Unavailable => Application::Stopped(format!("{}; repeat the recovery", failure.reason())),
        _ => Application::Refused(failure.reason().to_owned()),
    })
}

/// Applies the entries of a plan, and adds the failures to its problems. Returns the names of the volumes by UID.
fn apply(wait: &WaitArgs, plan: &mut PlanRecoveryResponse) -> BTreeMap<String, String> {
    let mut applied = BTreeMap::new();
    let mut entries = plan.volumes.iter();
    while let Some(entry) = entries.next() {
        let name = volume_name(entry);
        match apply_entry(wait, &plan.target, entry) {
            Application::Done { uid } => {
                applied.insert(uid, name.to_owned());
            }
            Application::Refused(cause) => plan.problems.push(note(name, format!("not restored: {cause}"))),
            Application::Stopped(cause) => {
                let skipped = entries.by_ref().filter(|entry| has_effect(entry)).map(volume_name);
                let volumes = [name].into_iter().chain(skipped).map(str::to_owned).collect();
                plan.problems.push(RecoveryNote { message: format!("not restored: {cause}"), volumes });
            }
        }
    }
    applied
}

/// Waits until each volume is complete or cannot become so, and returns the complete ones.
fn wait_for_data(
    wait: &WaitArgs,
    applied: &BTreeMap<String, String>,
    problems: &mut Vec<RecoveryNote>,
) -> Outcome<Vec<Volume>> {
    let start = Instant::now();
    let mut progress = None;
    let mut reported = BTreeSet::new();
    loop {
        let mut volumes =
            wait.start().poll(ACTION, async |channel| Ok(Readiness::Ready(all_volumes(channel).await?)))?;
        volumes.retain(|volume| applied.contains_key(&volume.uid));
        let restores = volumes.iter().filter_map(|volume| volume.population.as_ref());
        let running = Vec::from_iter(restores.filter(|one| one.error_reason != Reason::BackupDamaged.text()));
        if running.is_empty() || wait.has_expired(start) {
            report_incomplete(applied, &volumes, problems);
            volumes.retain(|volume| volume.population.is_none());
            return Ok(volumes);
        }
        let remaining = running.iter().map(|one| one.total_bytes.saturating_sub(one.done_bytes));
        let remaining = remaining.fold(0, u64::saturating_add);
        let (bar, total) =
            progress.get_or_insert_with(|| (Progress::new("restoring", Some(remaining)), remaining));
        bar.set(total.saturating_sub(remaining));
        for restore in running.iter().filter(|one| !one.error.is_empty()) {
            if reported.insert(restore.error_reason.clone()) {
                bar.println(&format!(
                    "ashlar: {ACTION}: blocked: {}; will resume automatically",
                    restore.error
                ));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn report_incomplete(
    applied: &BTreeMap<String, String>,
    volumes: &[Volume],
    problems: &mut Vec<RecoveryNote>,
) {
    let by_uid = BTreeMap::from_iter(volumes.iter().map(|volume| (&volume.uid, volume)));
    for (uid, name) in applied {
        let message = match by_uid.get(uid).map(|volume| &volume.population) {
            Some(None) => continue,
            None => "was deleted during the recovery".to_owned(),
            Some(Some(restore)) if restore.error_reason == Reason::BackupDamaged.text() => format!(
                "not restored: {}; repeat the recovery to get the backup before {}",
                restore.error, restore.backup
            ),
            Some(Some(_)) => "is still being restored; repeat the recovery to wait for it".to_owned(),
        };
        problems.push(note(name, message));
    }
}

/// Returns the manifests for the claims of the volumes, and adds what to check about them to the warnings.
fn claim_manifests(volumes: &[Volume], class: &str, warnings: &mut Vec<RecoveryNote>) -> Vec<Value> {
    let mut by_claim = BTreeMap::<(&str, String, String), Vec<&Volume>>::new();
    for volume in volumes {
        if let Some(claim) = claims::claim_of(volume) {
            by_claim.entry((volume.project.as_str(), claim.namespace, claim.name)).or_default().push(volume);
        }
    }
    let mut manifests = Vec::new();
    if BTreeSet::from_iter(by_claim.keys().map(|(project, ..)| *project)).len() > 1 {
        warnings.push(RecoveryNote {
            message: "the claims are of several projects, and thus of several Kubernetes clusters; repeat the recovery \
                with --project to get the manifests of each"
                .to_owned(),
            volumes: by_claim.values().flatten().map(|volume| argument(volume)).collect(),
        });
        return manifests;
    }
    for ((_, namespace, name), owners) in by_claim {
        let [volume] = owners[..] else {
            warnings.push(RecoveryNote {
                message: format!(
                    "all had claim {namespace}/{name}; recover one by its name to get its manifests"
                ),
                volumes: owners.iter().map(|volume| argument(volume)).collect(),
            });
            continue;
        };
        if claims::has_unknown_modes(volume) {
            let message = "the modes of its claim were not recorded; check volumeMode and accessModes";
            warnings.push(note(&argument(volume), message));
        }
        manifests.extend(claims::manifests(volume, &VolumeClaim { namespace, name }, class));
    }
    manifests
}

/// Counts the volumes with `uids`, apart from those that existed and have kept their data.
fn render_counts<'a>(
    plan: &PlanRecoveryResponse,
    outcome: &str,
    uids: impl Iterator<Item = &'a String>,
) -> String {
    let kept = plan.volumes.iter().filter(|entry| entry.action() == RecoveryAction::Keep);
    let kept = BTreeSet::from_iter(kept.map(|entry| entry.volume_uid.as_str()));
    let mut text =
        format!("\nvolumes {outcome}: {}\n", uids.filter(|uid| !kept.contains(uid.as_str())).count());
    if !kept.is_empty() {
        text.push_str(&format!("volumes that already existed: {}\n", kept.len()));
    }
    text
}

/// Fails if a plan has problems, which have been printed.
fn check_complete(plan: &PlanRecoveryResponse) -> Outcome {
    let affected = BTreeSet::from_iter(plan.problems.iter().flat_map(|note| &note.volumes));
    if affected.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Failed, ACTION, format!("{} of them cannot be restored in full", affected.len()))
        .hint("see the list in the output, remove the causes, and repeat the command"))
}

fn print_document(plan: &PlanRecoveryResponse, id: &str, manifests: &[Value]) -> Outcome {
    let mut document = output::message(plan)?;
    document["plan_id"] = json!(id);
    document["claims"] = json!(manifests);
    output::print_document(&document)
}

/// Runs `ashlar backup recover`.
pub(super) fn recover(args: &RecoverArgs, format: Format) -> Outcome {
    let mut plan = fetch_plan(args)?;
    let id = recovery_plan::id(&plan)?;
    if format == Format::Table {
        output::print(&recovery_plan::render(&plan, &id))?;
    }
    if let Some(expected) = args.plan.as_ref().filter(|expected| **expected != id) {
        return Err(Failure::new(Exit::Conflict, ACTION, format!("the plan is no longer {expected}"))
            .hint("make sure that the old cluster is not writing to the target, and check the new plan"));
    }
    if args.dry_run {
        if format == Format::Structured {
            print_document(&plan, &id, &[])?;
        }
        return check_complete(&plan);
    }
    if plan.volumes.iter().any(has_effect) {
        confirm(args, format)?;
    }
    let applied = apply(&args.wait, &mut plan);
    let mut complete = Vec::new();
    if !args.no_wait {
        complete = wait_for_data(&args.wait, &applied, &mut plan.problems)?;
    }
    let manifests =
        claim_manifests(&complete, args.storage_class.as_deref().unwrap_or_default(), &mut plan.warnings);
    let yaml: String = manifests.iter().map(|manifest| format!("---\n{}", output::yaml(manifest))).collect();
    if let Some(path) = &args.claims {
        std::fs::write(path, &yaml)
            .map_err(|error| Failure::file(format!("writing {}", path.display()), &error))?;
    }
    if format == Format::Structured {
        print_document(&plan, &id, &manifests)?;
        return check_complete(&plan);
    }
    let mut text = String::new();
    if args.claims.is_none() && !manifests.is_empty() {
        text = format!("\nManifests for `kubectl apply`:\n{yaml}...\n");
    }
    if args.no_wait {
        text.push_str(&render_counts(&plan, "being recovered", applied.keys()));
    } else {
        text.push_str(&render_counts(&plan, "recovered", complete.iter().map(|volume| &volume.uid)));
    }
    text.push_str(&render_notes("Warnings", &plan.warnings));
    text.push_str(&render_notes("Not restored in full", &plan.problems));
    output::print(&text)?;
    check_complete(&plan)
}
