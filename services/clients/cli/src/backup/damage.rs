//! Restores of damaged backups: how they end, what they list, and `ashlar volume acknowledge-damage`.

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::argument;
use ashlar_client::output::{self, Column, render_table, table};
use ashlar_client::requests::fetch_volume;
use ashlar_client::units::format_bytes;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::{AcknowledgeRestoreDamageRequest, Operation, UnrestoredRanges, Volume};
use clap::Args;

use crate::wait::WaitArgs;

/// Options of `ashlar volume acknowledge-damage`.
#[derive(Debug, Clone, Args)]
pub(crate) struct AcknowledgeArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar volume acknowledge-damage`.
pub(crate) fn acknowledge(AcknowledgeArgs { name, node }: &AcknowledgeArgs) -> Outcome {
    let request = AcknowledgeRestoreDamageRequest { name: format!("volumes/{name}") };
    node.call(&format!("acknowledging the damage of volume {name}"), async |channel| {
        BackupServiceClient::new(channel).acknowledge_restore_damage(request).await
    })?;
    output::print_success(&format!("volume {name} no longer lists unrestored ranges"))
}

/// Waits for the restore of the volume with a UID, and returns the volume. Fails if the backup is damaged, since only
/// a repair would let the restore continue.
pub(super) fn wait_for_restore(wait: &WaitArgs, action: &str, uid: &str) -> Outcome<Volume> {
    let fetch = || wait.per_request().call(action, async |channel| fetch_volume(channel, uid).await);
    let damage = |volume: &Volume| {
        let restore = volume.population.as_ref()?;
        (restore.error_reason == Reason::BackupDamaged.text()).then(|| restore.error.clone())
    };
    let is_stuck = |operation: &Operation| {
        !operation.blocked_reason.is_empty() && fetch().is_ok_and(|volume| damage(&volume).is_some())
    };
    wait.for_operation_unless(action, "restoring", &format!("operations/restore-{uid}"), is_stuck)?;
    let volume = fetch()?;
    match damage(&volume) {
        Some(error) => Err(Failure::new(Exit::Failed, action, error)
            .hint(format!("volume {} stays incomplete until then", volume.display_name))),
        None => Ok(volume),
    }
}

/// Renders a heading and a table of the ranges.
pub(crate) fn render(unrestored: &UnrestoredRanges) -> String {
    let mut rows = table(&[Column::Number("offset"), Column::Number("length")]);
    for range in &unrestored.ranges {
        rows.add_row([range.offset.to_string(), range.length.to_string()]);
    }
    let contents = if unrestored.widened { "some blocks in these byte ranges" } else { "these byte ranges" };
    format!(
        "{contents} are damaged in backup {}, and were zeroed:\n{}",
        unrestored.backup,
        render_table(&rows)
    )
}

/// Returns the error with which a command ends after it has listed the ranges.
pub(super) fn partial(action: &str, unrestored: &UnrestoredRanges) -> Failure {
    let bytes = format_bytes(unrestored.ranges.iter().map(|range| range.length).sum());
    let bound = if unrestored.widened { "up to " } else { "" };
    Failure::new(Exit::Partial, action, format!("{bound}{bytes} could not be restored; the rest is intact"))
}

/// Lists what the restore of a volume has left out, and fails unless that is nothing.
pub(super) fn check_complete(action: &str, volume: &Volume) -> Outcome {
    let Some(unrestored) = &volume.unrestored else { return Ok(()) };
    let name = argument(volume);
    output::print_updated(volume, format!("volume {name}: {}", render(unrestored)).trim_end())?;
    Err(partial(action, unrestored)
        .hint(format!("check the data, and then run `ashlar volume acknowledge-damage {name}`")))
}
