//! `ashlar status`, `volume list` and `volume show` on a host, whose credential reveals only its own attachments.

use ashlar_attach::persistent::{AttachmentStatus, PathStatus};
use ashlar_client::api::ApiArgs;
use ashlar_client::display::health_name;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_client::units::format_bytes;
use ashlar_proto::reason::Reason;
use ashlar_proto::v1::GetClusterRequest;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use serde_json::{Value, json};

use crate::attachments;

const ACTION: &str = "listing the volumes of this host";

/// Returns whether this machine has attached volumes with a credential, and `node` cannot describe the cluster: it is
/// that credential, or the socket of a node that is in no cluster or does not run.
pub(crate) fn is_host(node: &ApiArgs) -> Outcome<bool> {
    let chosen = node.endpoint.chosen()?;
    let has_credential =
        attachments::run(ACTION, async |attacher| attacher.has_credential(chosen.as_deref()));
    let has_endpoint = node.endpoint.resolve()?.exists();
    match has_credential {
        Ok(true) => {}
        // The ordinary error would send the user looking for a daemon that a host does not run.
        Err(failure) if chosen.is_none() && !has_endpoint => {
            return Err(failure.hint("run the command as root"));
        }
        Ok(false) | Err(_) => return Ok(false),
    }
    if !has_endpoint {
        return Ok(true);
    }
    let reason = node.call(ACTION, async |channel| {
        let refusal = ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await.err();
        Ok(refusal.and_then(|status| Reason::from_status(&status)))
    });
    Ok(matches!(reason, Ok(Some(Reason::NotInCluster | Reason::NotAllowed))))
}

fn fetch(volume: Option<&str>) -> Outcome<Vec<AttachmentStatus>> {
    attachments::run(ACTION, async |attacher| attacher.statuses(volume).await)
}

/// Returns the output of `ashlar status`.
pub(crate) fn status(format: Format) -> Outcome<String> {
    let all = fetch(None)?;
    if format == Format::Structured {
        return document(&all);
    }
    let mut text =
        "This machine is a host. For the state of the cluster, run `ashlar status` on a node.\n\n".to_owned();
    if all.is_empty() {
        return Ok(text + "No volume is attached; run `ashlar volume attach VOLUME`.\n");
    }
    text += &render_list(&all);
    for status in &all {
        for problem in &status.problems {
            text += &format!("\nvolume {}: {problem}\n", status.record.name);
        }
    }
    Ok(text)
}

/// Returns the output of `ashlar volume list`.
pub(crate) fn list(format: Format) -> Outcome<String> {
    let all = fetch(None)?;
    match format {
        Format::Table => Ok(render_list(&all)),
        Format::Structured => document(&all),
    }
}

/// Returns the output of `ashlar volume show`.
pub(crate) fn show(volume: Option<&str>, format: Format) -> Outcome<String> {
    let all = fetch(volume)?;
    if let Some(name) = volume
        && all.is_empty()
    {
        let failure =
            Failure::new(Exit::NotFound, format!("getting volume {name}"), "it is not attached to this host");
        return Err(failure.hint(format!("run `ashlar volume attach {name}`, or run this command on a node")));
    }
    match format {
        Format::Table => Ok(Vec::from_iter(all.iter().map(render_details)).join("\n")),
        Format::Structured => document(&all),
    }
}

fn path_name(status: PathStatus) -> &'static str {
    match status {
        PathStatus::Live => "live",
        PathStatus::Connecting => "connecting",
        PathStatus::Missing => "missing",
    }
}

fn size(status: &AttachmentStatus) -> String {
    status.disk.as_ref().map_or_else(|| "?".to_owned(), |disk| format_bytes(disk.bytes))
}

fn mounts(status: &AttachmentStatus) -> String {
    match &status.record.mount {
        _ if !status.mount_points.is_empty() => status.mount_points.join(", "),
        Some(mount) => format!("{} (not mounted)", mount.directory.display()),
        None => "-".to_owned(),
    }
}

fn render_list(all: &[AttachmentStatus]) -> String {
    let mut rows = table(&[
        Column::Text("volume"),
        Column::Number("size"),
        Column::Text("health"),
        Column::Number("paths"),
        Column::Text("device"),
        Column::Text("mount"),
    ]);
    for status in all {
        let live = status.paths.values().filter(|path| **path == PathStatus::Live).count();
        rows.add_row([
            status.record.name.clone(),
            size(status),
            health_name(status.health).to_owned(),
            format!("{live}/{}", status.paths.len()),
            status.record.device(),
            mounts(status),
        ]);
    }
    render_table(&rows)
}

fn render_details(status: &AttachmentStatus) -> String {
    let record = &status.record;
    let device = match &status.disk {
        Some(disk) => format!("{} ({})", record.device(), disk.path()),
        None => format!("{} (not connected)", record.device()),
    };
    let mut lines = vec![
        ("volume", record.name.clone()),
        ("project", record.project.clone()),
        ("ID", record.volume.to_string()),
        ("size", size(status)),
        ("health", health_name(status.health).to_owned()),
        ("device", device),
        ("mount", mounts(status)),
        ("options", if status.options.is_empty() { "-".to_owned() } else { status.options.join(" ") }),
    ];
    lines.extend(
        status.paths.iter().map(|(address, path)| ("path", format!("{address} ({})", path_name(*path)))),
    );
    lines.extend(status.problems.iter().map(|problem| ("problem", problem.clone())));
    String::from_iter(lines.into_iter().map(|(name, value)| format!(" {name:8} {value}\n")))
}

fn to_json(status: &AttachmentStatus) -> Value {
    let record = &status.record;
    let path = |(address, path): (&_, &PathStatus)| json!({ "address": address, "state": path_name(*path) });
    json!({
        "volume": record.name,
        "project": record.project,
        "uid": record.volume.to_string(),
        "size_bytes": status.disk.as_ref().map(|disk| disk.bytes),
        "health": status.health.as_str_name(),
        "device": record.device(),
        "mount": record.mount.as_ref().map(|mount| mount.directory.to_string_lossy()),
        "mounted_at": status.mount_points,
        "paths": Vec::from_iter(status.paths.iter().map(path)),
        "options": status.options,
        "problems": status.problems,
    })
}

fn document(all: &[AttachmentStatus]) -> Outcome<String> {
    output::document(&json!({ "is_host": true, "attachments": Vec::from_iter(all.iter().map(to_json)) }))
}
