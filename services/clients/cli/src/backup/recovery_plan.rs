//! Shows the plan of `ashlar backup recover`: everything that it will apply.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_client::describe;
use ashlar_client::display::format_time;
use ashlar_client::exit::Outcome;
use ashlar_client::output;
use ashlar_client::units::format_bytes;
use ashlar_proto::v1::{
    CreateVolumeRequest, PlanRecoveryResponse, RecoveredGrant, RecoveryAction, RecoveryNote, VolumeRecovery,
};

use crate::policy::summarize;

/// Number of hexadecimal digits in the ID of a plan: 128 bits, so that a target cannot offer another with the same.
const ID_DIGITS: usize = 32;

/// Returns a digest of all that a plan applies.
pub(super) fn id(plan: &PlanRecoveryResponse) -> Outcome<String> {
    let mut hasher = blake3::Hasher::new();
    hasher.update(plan.target.as_bytes());
    for entry in &plan.volumes {
        let mut value = output::message(entry)?;
        value.sort_all_objects();
        hasher.update(value.to_string().as_bytes());
    }
    Ok(hasher.finalize().to_hex()[..ID_DIGITS].to_owned())
}

pub(super) fn volume_name(entry: &VolumeRecovery) -> &str {
    entry.volume.as_ref().map_or("", |volume| &volume.display_name)
}

/// Returns whether an entry changes anything.
pub(super) fn has_effect(entry: &VolumeRecovery) -> bool {
    entry.action() != RecoveryAction::Keep || entry.adopts_series || !entry.policies.is_empty()
}

fn describe_settings(volume: &CreateVolumeRequest) -> String {
    let mut parts = vec![format_bytes(volume.size_bytes)];
    if volume.encrypted() {
        parts.push("encrypted".to_owned());
    }
    let settings = describe::spec::settings(volume.spec());
    parts.extend(settings.into_iter().filter(|setting| setting.is_notable).map(|setting| setting.text));
    parts.join(", ")
}

fn describe_grant(grant: &RecoveredGrant) -> String {
    let access = if grant.read_only { "read-only" } else { "read-write" };
    let keys = if grant.needs_keys { ", with keys" } else { "" };
    format!("{} ({access}{keys})", grant.host_nqn.escape_debug())
}

fn describe_entry(entry: &VolumeRecovery) -> String {
    let backup = format!("backup {} of {}", entry.backup_name, format_time(entry.backup_time));
    let action = match entry.action() {
        RecoveryAction::Create => format!("restore {backup}"),
        RecoveryAction::Restart => format!("start over with {backup}"),
        RecoveryAction::Keep | RecoveryAction::Unspecified => "exists, and keeps its data".to_owned(),
    };
    let series = if entry.adopts_series { "; continue its series" } else { "" };
    let mut text = format!("{}: {action}{series}\n", volume_name(entry));
    let mut add = |key: &str, value: &str| text.push_str(&format!("  {key:<9} {value}\n"));
    if let Some(volume) = &entry.volume
        && entry.action() == RecoveryAction::Create
    {
        add("id", if entry.volume_uid.is_empty() { "new" } else { &entry.volume_uid });
        add("settings", &describe_settings(volume));
    }
    for grant in &entry.grants {
        add("grant", &describe_grant(grant));
    }
    for policy in &entry.policies {
        add("policy", &summarize(policy).escape_debug().to_string());
    }
    text
}

/// Renders notes under a heading, or nothing if there are none.
pub(super) fn render_notes(heading: &str, notes: &[RecoveryNote]) -> String {
    let mut by_message = BTreeMap::<&str, BTreeSet<&str>>::new();
    for note in notes {
        by_message.entry(&note.message).or_default().extend(note.volumes.iter().map(String::as_str));
    }
    if by_message.is_empty() {
        return String::new();
    }
    let mut text = format!("\n{heading}:\n");
    for (message, volumes) in by_message {
        text.push_str(&format!("  {}: {message}\n", Vec::from_iter(volumes).join(", ")));
    }
    text
}

pub(super) fn render(plan: &PlanRecoveryResponse, id: &str) -> String {
    let target = plan.target.trim_start_matches("backupTargets/");
    let mut text = format!("Plan {id} for target {target}:\n\n");
    text.extend(plan.volumes.iter().map(describe_entry));
    if plan.volumes.is_empty() {
        text.push_str("nothing to recover\n");
    }
    text + &render_notes("Warnings", &plan.warnings)
        + &render_notes("Cannot be restored in full", &plan.problems)
}
