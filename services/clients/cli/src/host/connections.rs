//! `ashlar host connections`: one row per NVMe controller.

use ashlar_client::api::ApiArgs;
use ashlar_client::display::host_name;
use ashlar_client::exit::Outcome;
use ashlar_client::naming::Naming;
use ashlar_client::output::{Column, Format, render_table, table, yes_or_no};
use ashlar_proto::CONNECTIONS_BYTES_MAX;
use ashlar_proto::v1::host_service_client::HostServiceClient;
use ashlar_proto::v1::{ListConnectionsRequest, ListConnectionsResponse};

pub(super) fn list(node: &ApiArgs, format: Format) -> Outcome<String> {
    let (response, naming) = node.call("listing connections", async |channel| {
        let mut client =
            HostServiceClient::new(channel.clone()).max_decoding_message_size(CONNECTIONS_BYTES_MAX);
        let response = client.list_connections(ListConnectionsRequest {}).await?.into_inner();
        Ok((response, Naming::fetch(channel).await))
    })?;
    format.render(&response, |response| render(response, &naming))
}

fn render(response: &ListConnectionsResponse, naming: &Naming) -> String {
    let mut rows = table(&[
        Column::Id("host"),
        Column::Text("volume"),
        Column::Text("node"),
        Column::Text("authenticated"),
        Column::Text("encrypted"),
        Column::Text("previous key"),
    ]);
    for connection in &response.connections {
        let volume = naming.name(&connection.project, &connection.volume);
        rows.add_row([
            host_name(&connection.host_nqn),
            if connection.volume.is_empty() { &connection.subsystem_nqn } else { &volume },
            &connection.node,
            yes_or_no(connection.authenticated),
            yes_or_no(connection.encrypted),
            yes_or_no(connection.uses_previous_key),
        ]);
    }
    let warning = |node| format!("warning: node {node} did not respond, so its connections are unknown\n");
    render_table(&rows) + &response.unreachable_nodes.iter().map(warning).collect::<String>()
}
