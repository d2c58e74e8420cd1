//! `ashlar backup dismiss`.

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::output;
use ashlar_proto::v1::DismissStoppedBackupsRequest;
use ashlar_proto::v1::backup_service_client::BackupServiceClient;
use clap::Args;

/// Options of `ashlar backup dismiss`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DismissArgs {
    /// Volume name or ID
    #[arg(required_unless_present = "all")]
    volume: Option<String>,
    /// Select all volumes
    #[arg(long, conflicts_with = "volume")]
    all: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar backup dismiss`.
pub(super) fn run(DismissArgs { volume, all, node }: &DismissArgs) -> Outcome {
    let name = volume.as_deref().unwrap_or("-");
    let subject = if *all { "all volumes".to_owned() } else { format!("volume {name}") };
    let request = DismissStoppedBackupsRequest { volume: format!("volumes/{name}") };
    node.call(&format!("dismissing the warning about stopped backups of {subject}"), async |channel| {
        BackupServiceClient::new(channel).dismiss_stopped_backups(request).await
    })?;
    output::print_success(&format!("no longer warning about stopped backups of {subject}"))
}
