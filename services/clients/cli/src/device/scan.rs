//! `ashlar device scan`: lists the blank disks of all nodes.

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::format_bytes;
use ashlar_proto::device_path::DevicePath;
use ashlar_proto::v1::device_service_client::DeviceServiceClient;
use ashlar_proto::v1::{Disk, ScanDisksRequest};
use clap::Args;

use crate::wait::WaitArgs;

/// Options of `ashlar device scan`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ScanArgs {
    /// Nodes to scan. Defaults to all
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Also list the other disks, and why they are not usable
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

/// Runs `ashlar device scan`. If a node does not answer, it prints the disks of the others and then fails.
pub(super) fn run(args: &ScanArgs, format: Format) -> Outcome {
    let action = "scanning disks";
    let request = ScanDisksRequest { nodes: args.nodes.clone(), include_unusable: args.all };
    let response = args
        .wait
        .per_request()
        .call(action, async |channel| DeviceServiceClient::new(channel).scan_disks(request).await)?;
    let response = response.into_inner();
    output::print(&format.render(&response, |response| render(&response.disks, args.all))?)?;
    if response.unscanned_nodes.is_empty() {
        return Ok(());
    }
    let causes = response
        .unscanned_nodes
        .iter()
        .map(|node| format!("node {} did not answer ({})", node.node, node.reason));
    Err(Failure::new(Exit::Partial, action, Vec::from_iter(causes).join(", ")).hint("see `ashlar node list`"))
}

fn render(disks: &[Disk], has_unusable: bool) -> String {
    if disks.is_empty() && !has_unusable {
        return "no blank disks found; `ashlar device scan --all` shows why the others are not usable\n"
            .to_owned();
    }
    let mut columns =
        vec![Column::Id("disk"), Column::Number("size"), Column::Text("medium"), Column::Text("model")];
    if has_unusable {
        columns.push(Column::Text("status"));
    }
    let mut rows = table(&columns);
    for disk in disks {
        let name = DevicePath::from_fields(&disk.node, &disk.path).to_string();
        let model = if disk.model.is_empty() { "-" } else { disk.model.as_str() };
        let mut row = vec![name, format_bytes(disk.size_bytes), disk.medium.clone(), model.to_owned()];
        if has_unusable {
            row.push(if disk.usable { "blank".to_owned() } else { disk.reason.clone() });
        }
        rows.add_row(row);
    }
    render_table(&rows)
}
