//! `ashlar backup restore --in-place`.

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::argument;
use ashlar_client::output;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use ashlar_proto::v1::event_service_client::EventServiceClient;
use ashlar_proto::v1::{EventType, ListEventsRequest, RestoreBackupInPlaceRequest, Volume};

use super::damage;
use crate::wait::WaitArgs;

/// Number of recent events that are searched for the end of the restore.
const EVENTS_MAX: u32 = 1000;

/// Returns whether the restore of a volume has ended in a revert.
fn was_canceled(action: &str, node: &ApiArgs, volume: &Volume) -> Outcome<bool> {
    let request = ListEventsRequest { page_size: EVENTS_MAX, page_token: String::new(), allow_stale: false };
    let page =
        node.call(action, async |channel| EventServiceClient::new(channel).list_events(request).await)?;
    let newest = page
        .into_inner()
        .events
        .into_iter()
        .filter(|event| event.volume_uid == volume.uid)
        .map(|event| event.r#type())
        .find(|kind| matches!(kind, EventType::VolumeRestored | EventType::VolumeReverted));
    Ok(!volume.reverting_to.is_empty() || newest == Some(EventType::VolumeReverted))
}

/// Starts the restore, and with `wait` follows it to its end.
pub(super) fn restore(
    action: &str,
    request: RestoreBackupInPlaceRequest,
    node: &ApiArgs,
    wait: Option<&WaitArgs>,
) -> Outcome {
    let started = node
        .call(action, async |channel| {
            BackupServiceClient::new(channel).restore_backup_in_place(request).await
        })?
        .into_inner();
    let volume = started.volume.clone().unwrap_or_default();
    let name = argument(&volume);
    let snapshot = &started.snapshot;
    let undo = format!("`ashlar volume revert {name}@{snapshot}` returns to the previous contents");
    let Some(wait) = wait else {
        return output::print_updated(&started, &format!("restore into volume {name} started; {undo}"));
    };
    let volume = damage::wait_for_restore(wait, action, &volume.uid)?;
    if was_canceled(action, node, &volume)? {
        return Err(Failure::new(Exit::Precondition, action, "a revert has canceled the restore"));
    }
    damage::check_complete(action, &volume)?;
    output::print_updated(
        &volume,
        &format!(
            "volume {name} restored; attach it again on its host\n{undo}, until you delete that \
             snapshot"
        ),
    )
}
