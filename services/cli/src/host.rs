//! `ashlar host`: host access and connections to volumes.

use std::collections::BTreeSet;

use ashlar_proto::v1::Volume;
use clap::Subcommand;
use serde::Serialize;
use serde_json::json;

use crate::api::ApiArgs;
use crate::exit::Outcome;
use crate::output::{self, Column, Format, render_table, table};
use crate::volume::list::all_volumes;
use crate::watch::ListArgs;

/// List hosts and their access to volumes
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum HostCommand {
    /// List each host's volumes, access and connection state
    List(ListArgs),
}

/// Runs `ashlar host`.
pub(crate) fn run(command: &HostCommand, format: Format) -> Outcome {
    let HostCommand::List(args) = command;
    args.watch.show(|| list(&args.node, format))
}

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
}

/// Access and connection state of one host for one volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Attachment {
    host_nqn: String,
    volume: String,
    access: Access,
    connected: bool,
}

fn attachments(volume: &Volume) -> BTreeSet<Attachment> {
    let all = volume.host_nqns.iter().chain(&volume.revoking_host_nqns).chain(&volume.connected_host_nqns);
    let attachment = |host: &String| Attachment {
        host_nqn: host.clone(),
        volume: volume.display_name.clone(),
        access: match () {
            () if volume.read_only_host_nqns.contains(host) => Access::ReadOnly,
            () if volume.host_nqns.contains(host) => Access::Granted,
            () if volume.allow_any_host => Access::AnyHost,
            () => Access::Revoking,
        },
        connected: volume.connected_host_nqns.contains(host),
    };
    all.map(attachment).collect()
}

fn list(node: &ApiArgs, format: Format) -> Outcome<String> {
    let action = "listing hosts";
    let volumes = node.call(action, all_volumes)?;
    let attachments: BTreeSet<Attachment> = volumes.iter().flat_map(attachments).collect();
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
        Column::Text("connected"),
    ]);
    for attachment in attachments {
        let access = match attachment.access {
            Access::Granted => "granted",
            Access::ReadOnly => "read-only",
            Access::AnyHost => "any host",
            Access::Revoking => "revoking",
        };
        let connected = if attachment.connected { "yes" } else { "no" };
        rows.add_row([attachment.host_nqn.as_str(), &attachment.volume, access, connected]);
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
            let attachments = attachments(&volume(allow_any_host)).into_iter();
            attachments
                .map(|attachment| (attachment.host_nqn, attachment.access, attachment.connected))
                .collect::<Vec<_>>()
        };
        let (one, two) =
            (("one".to_owned(), Access::ReadOnly, false), ("two".to_owned(), Access::Granted, true));
        let stranger = |access| ("stranger".to_owned(), access, true);
        assert_eq!(summary(true), [one.clone(), stranger(Access::AnyHost), two.clone()]);
        assert_eq!(summary(false), [one, stranger(Access::Revoking), two]);
    }
}
