//! `ashlar host list`: one row per host and volume.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_client::api::ApiArgs;
use ashlar_client::display::host_name;
use ashlar_client::exit::Outcome;
use ashlar_client::naming::named_volumes;
use ashlar_client::output::{self, Column, Format, render_table, table, yes_or_no};
use ashlar_proto::credential::Channel;
use ashlar_proto::v1::host_service_client::HostServiceClient;
use ashlar_proto::v1::{KeyState, ListHostsRequest, Volume};
use serde::Serialize;
use serde_json::json;
use tonic::Status;

use super::keys::state_name;

/// The state of each host's keys, by NQN.
type KeyStates = BTreeMap<String, KeyState>;

/// A host's access to a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Access {
    /// The host is in the volume's allowed list.
    Granted,
    /// The host is in the volume's allowed list, and cannot write.
    ReadOnly,
    /// The volume allows any host.
    AnyHost,
    /// Access was revoked, but the host may still have writes in flight.
    Revoking,
    /// The host has keys, but no volume.
    None,
}

/// Access and connection state of one host for one volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Attachment {
    host_nqn: String,
    volume: String,
    access: Access,
    connected: bool,
    /// The state of the keys that the host must use, or `none`.
    keys: &'static str,
}

/// Returns the access of a host that the volume lists or that is connected to it.
fn access(volume: &Volume, host: &String) -> Access {
    if volume.read_only_host_nqns.contains(host) {
        Access::ReadOnly
    } else if volume.host_nqns.contains(host) {
        Access::Granted
    } else if volume.allow_any_host {
        Access::AnyHost
    } else {
        Access::Revoking
    }
}

fn attachments(volume: &Volume, states: &KeyStates) -> BTreeSet<Attachment> {
    let all = volume.host_nqns.iter().chain(&volume.revoking_host_nqns).chain(&volume.connected_host_nqns);
    let attachment = |host: &String| Attachment {
        host_nqn: host.clone(),
        volume: volume.display_name.clone(),
        access: access(volume, host),
        connected: volume.connected_host_nqns.contains(host),
        keys: if volume.keyed_host_nqns.contains(host) {
            state_name(states.get(host).copied().unwrap_or_default())
        } else {
            "none"
        },
    };
    all.map(attachment).collect()
}

/// Fetches all pages of ListHosts.
async fn key_states(channel: Channel) -> Result<KeyStates, Status> {
    let mut client = HostServiceClient::new(channel);
    let mut states = KeyStates::new();
    let mut page_token = String::new();
    loop {
        let page = client.list_hosts(ListHostsRequest { page_size: 0, page_token }).await?.into_inner();
        states.extend(page.hosts.iter().map(|host| (host.nqn.clone(), host.key_state())));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(states);
        }
    }
}

pub(super) fn list(node: &ApiArgs, format: Format) -> Outcome<String> {
    let action = "listing hosts";
    let (volumes, mut states) = node.call(action, async |channel| {
        Ok((named_volumes(channel.clone()).await?, key_states(channel).await?))
    })?;
    let mut attachments = BTreeSet::from_iter(volumes.iter().flat_map(|volume| attachments(volume, &states)));
    for attachment in &attachments {
        states.remove(&attachment.host_nqn);
    }
    attachments.extend(states.into_iter().map(|(host_nqn, state)| Attachment {
        host_nqn,
        volume: String::new(),
        access: Access::None,
        connected: false,
        keys: state_name(state),
    }));
    match format {
        Format::Table => Ok(render(&attachments)),
        Format::Structured => output::document(&json!({ "hosts": attachments })),
    }
}

fn render(attachments: &BTreeSet<Attachment>) -> String {
    let mut rows = table(&[
        Column::Id("host"),
        Column::Text("volume"),
        Column::Text("access"),
        Column::Text("keys"),
        Column::Text("connected"),
    ]);
    for attachment in attachments {
        let access = match attachment.access {
            Access::Granted => "granted",
            Access::ReadOnly => "read-only",
            Access::AnyHost => "any host",
            Access::Revoking => "revoking",
            Access::None => "none",
        };
        let connected = yes_or_no(attachment.connected);
        // Keys that are left over can be deleted only by their NQN.
        let nqn = attachment.host_nqn.as_str();
        let host = if attachment.access == Access::None { nqn } else { host_name(nqn) };
        rows.add_row([host, &attachment.volume, access, attachment.keys, connected]);
    }
    render_table(&rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attachments_report_access_and_connection_state() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let volume = |allow_any_host| Volume {
            display_name: "db".to_owned(),
            host_nqns: names(&["one", "two"]),
            read_only_host_nqns: names(&["one"]),
            connected_host_nqns: names(&["two", "stranger"]),
            allow_any_host,
            ..Volume::default()
        };
        let summary = |allow_any_host| {
            let attachments = attachments(&volume(allow_any_host), &KeyStates::new()).into_iter();
            attachments
                .map(|attachment| (attachment.host_nqn, attachment.access, attachment.connected))
                .collect::<Vec<_>>()
        };
        let one = ("one".to_owned(), Access::ReadOnly, false);
        let two = ("two".to_owned(), Access::Granted, true);
        let stranger = |access| ("stranger".to_owned(), access, true);
        assert_eq!(summary(true), [one.clone(), stranger(Access::AnyHost), two.clone()]);
        assert_eq!(summary(false), [one, stranger(Access::Revoking), two]);
    }
}
