//! The reservation table of `ashlar volume show`, and `ashlar volume clear-reservation`.

use ashlar_client::api::ApiArgs;
use ashlar_client::confirm;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, render_table, table};
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{ClearReservationRequest, ReservationType, Volume};
use clap::Args;

/// Options of `ashlar volume clear-reservation`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClearArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Confirm that fenced hosts may write again
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: ApiArgs,
}

pub(super) fn clear(args: &ClearArgs) -> Outcome {
    let action = format!("clearing the reservation of volume {}", args.name);
    confirm::require(&action, args.yes, "fenced hosts will be able to write")?;
    let request = ClearReservationRequest { name: format!("volumes/{}", args.name) };
    args.node
        .call(&action, async |channel| VolumeServiceClient::new(channel).clear_reservation(request).await)?;
    output::print_success(&format!("reservation of volume {} cleared", args.name))
}

/// Renders a table with one row per registrant, preceded by an empty line, or nothing if there are none.
pub(super) fn render(volumes: &[Volume]) -> String {
    let mut registrants = table(&["volume", "registered host", "key", "holds"].map(Column::Text));
    for volume in volumes {
        let Some(reservation) = &volume.reservation else { continue };
        for registrant in &reservation.registrants {
            let held = if registrant.holder { describe(reservation.reservation_type()) } else { "" };
            let key = format!("{:#x}", registrant.key);
            registrants.add_row([&volume.display_name, &registrant.host_id, &key, held]);
        }
    }
    if registrants.is_empty() { String::new() } else { format!("\n{}", render_table(&registrants)) }
}

fn describe(reservation_type: ReservationType) -> &'static str {
    match reservation_type {
        ReservationType::Unspecified => "unknown type",
        ReservationType::WriteExclusive => "write exclusive",
        ReservationType::ExclusiveAccess => "exclusive access",
        ReservationType::WriteExclusiveRegistrantsOnly => "write exclusive, registrants only",
        ReservationType::ExclusiveAccessRegistrantsOnly => "exclusive access, registrants only",
        ReservationType::WriteExclusiveAllRegistrants => "write exclusive, all registrants",
        ReservationType::ExclusiveAccessAllRegistrants => "exclusive access, all registrants",
    }
}
