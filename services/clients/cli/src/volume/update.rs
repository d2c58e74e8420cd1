//! `ashlar volume set|rename|resize|grant|revoke|move|recover`: updates to a volume.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::display::allowed_hosts;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::argument;
use ashlar_client::output;
use ashlar_client::requests::{fetch_projects, fetch_volume, update_volume};
use ashlar_client::units::{format_bytes, parse_volume_size};
use ashlar_proto::project::DEFAULT_PROJECT;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    GrantHostRequest, MoveVolumeRequest, RecoverVolumeRequest, RevokeHostRequest, Volume,
};
use clap::Args;

use super::spec::ChangeArgs;

/// Options of `ashlar volume rename`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RenameArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// New name. PROJECT/NAME moves the volume to that project, with its snapshots
    new_name: String,
    /// Confirm that the volume loses a policy, snapshots or backups
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume resize`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ResizeArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// New size, or +SIZE to add to the current size. Volumes cannot shrink
    #[arg(value_parser = NewSize::parse)]
    size: NewSize,
    /// Confirm a size that is more than the cluster can store
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// The argument of `ashlar volume resize`, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NewSize {
    Total(u64),
    Added(u64),
}

impl NewSize {
    fn parse(text: &str) -> Result<Self, String> {
        match text.trim().strip_prefix('+') {
            Some(added) => parse_volume_size(added).map(Self::Added),
            None => parse_volume_size(text).map(Self::Total),
        }
    }
}

/// Options of `ashlar volume set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    #[command(flatten)]
    settings: ChangeArgs,
    /// Confirm that the volume loses a replica, a policy, snapshots or backups, or becomes write-through
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume grant`.
#[derive(Debug, Clone, Args)]
pub(crate) struct GrantArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Host NQN (on Linux, see /etc/nvme/hostnqn)
    #[arg(required_unless_present = "allow_any_host")]
    host: Option<String>,
    /// Allow any host to connect
    #[arg(long, conflicts_with_all = ["host", "only", "read_only"])]
    allow_any_host: bool,
    /// Revoke access from all other hosts and turn off --allow-any-host
    #[arg(long)]
    only: bool,
    /// Make the volume write protected for the host
    #[arg(long, conflicts_with = "only")]
    read_only: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume revoke`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RevokeArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Host NQN (on Linux, see /etc/nvme/hostnqn), or the name of a host that has attached the volume
    #[arg(required_unless_present = "all")]
    host: Option<String>,
    /// Revoke access from all hosts and turn off --allow-any-host
    #[arg(long, conflicts_with = "host")]
    all: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume move`.
#[derive(Debug, Clone, Args)]
pub(crate) struct MoveArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Node to become the primary. It needs no replica
    #[arg(value_name = "NODE")]
    to: String,
    /// Move even if hosts have no path to the node. Their I/O stalls until they connect to it
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume recover`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RecoverArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Node whose replica becomes authoritative, unless another is known to be newer
    #[arg(long, value_name = "NODE")]
    from: String,
    /// Confirm that recent writes will be lost. No node with newer data may still be serving hosts
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Calls UpdateVolume with `fields` as the update mask.
fn update(node: &ApiArgs, action: &str, yes: bool, desired: &Volume, fields: &[&str]) -> Outcome<Volume> {
    node.call_confirmed(action, yes, async |channel, confirmation| {
        update_volume(channel, desired.clone(), fields, confirmation).await
    })
}

/// Warns if a volume lists one of `hosts` without keys, in a cluster with several projects.
pub(super) fn warn_of_hosts_without_keys(node: &ApiArgs, volume: &Volume, hosts: &[String]) {
    let Some(host) = hosts.iter().find(|host| !volume.keyed_host_nqns.contains(host)) else { return };
    // The change has succeeded, so a failure to list the projects is not an error.
    let Ok(listed) = node.call("listing projects", fetch_projects) else { return };
    // A tenant sees only its own project, but the default one always exists.
    if listed.projects.iter().any(|project| project.display_name != DEFAULT_PROJECT) {
        output::note(&format!(
            "ashlar: warning: host {host} has no keys, so anyone in another project who learns its NQN can connect \
             in its place; run `ashlar host create {host}`, or use `ashlar volume attach`"
        ));
    }
}

/// Runs `ashlar volume rename`.
pub(super) fn rename(RenameArgs { name, new_name, yes, node }: &RenameArgs) -> Outcome {
    let mut desired =
        Volume { name: format!("volumes/{name}"), display_name: new_name.clone(), ..Volume::default() };
    let mut fields = vec!["display_name"];
    if let Some((project, bare_name)) = new_name.split_once('/') {
        project.clone_into(&mut desired.project);
        bare_name.clone_into(&mut desired.display_name);
        fields.push("project");
    }
    let volume = update(node, &format!("renaming volume {name}"), *yes, &desired, &fields)?;
    if fields.contains(&"project") {
        warn_of_hosts_without_keys(node, &volume, &volume.host_nqns);
    }
    let coverage = crate::policy::describe_coverage(node, &volume);
    let summary = format!("volume {name} renamed to {}{coverage}", argument(&volume));
    output::print_updated(&volume, &summary)
}

/// Runs `ashlar volume resize`.
pub(super) fn resize(args: &ResizeArgs) -> Outcome {
    let action = format!("resizing volume {}", args.name);
    let volume = match args.size {
        NewSize::Total(size_bytes) => {
            let desired = Volume { name: format!("volumes/{}", args.name), size_bytes, ..Volume::default() };
            update(&args.node, &action, args.yes, &desired, &["size_bytes"])?
        }
        NewSize::Added(added_bytes) => grow_by(args, &action, added_bytes)?,
    };
    let summary = format!("volume {} resized to {}", args.name, format_bytes(volume.size_bytes));
    output::print_updated(&volume, &summary)
}

/// Adds to the size of a volume. The request has the resulting size, so a retry of it cannot add twice.
fn grow_by(args: &ResizeArgs, action: &str, added_bytes: u64) -> Outcome<Volume> {
    let current = args.node.call(action, async |channel| fetch_volume(channel, &args.name).await)?;
    let size_bytes = current.size_bytes.saturating_add(added_bytes);
    let desired =
        Volume { name: current.name, size_bytes, padding_bytes: current.padding_bytes, ..Volume::default() };
    update(&args.node, action, args.yes, &desired, &["size_bytes"]).map_err(|failure| match failure.exit() {
        Exit::Unavailable => failure.hint(format!(
            "the volume may have grown already, so retry with `ashlar volume resize {} {size_bytes}B`",
            args.name
        )),
        _ => failure,
    })
}

/// The settings whose change moves replicas in the background.
const PLACEMENT_FIELDS: [&str; 3] = ["replica_count", "failure_domain", "class"];

/// Runs `ashlar volume set`.
pub(super) fn set(args: &SetArgs) -> Outcome {
    let SetArgs { name, settings, yes, node } = args;
    let action = format!("updating volume {name}");
    let (spec, mask) = settings.to_spec()?;
    let moves_replicas =
        PLACEMENT_FIELDS.iter().any(|field| mask.touches(field)) || !spec.pinned_node.is_empty();
    let desired = Volume { name: format!("volumes/{name}"), spec: Some(spec), ..Volume::default() };
    let paths = mask.paths();
    let volume = update(node, &action, *yes, &desired, &Vec::from_iter(paths.iter().map(String::as_str)))?;

    let mut shown = describe::spec::settings(volume.spec());
    shown.retain(|setting| setting.is_notable || mask.touches(setting.field));
    let shown = Vec::from_iter(shown.into_iter().map(|setting| setting.text));
    let mut summary = format!("volume {name} updated: {}", shown.join(", "));
    if moves_replicas {
        summary += &format!("; run `ashlar replica list {name}` to see progress");
    }
    output::print_updated(&volume, &summary)
}

/// Prints a volume's allowed hosts after an access change.
fn print_allowed_hosts(name: &str, volume: &Volume) -> Outcome {
    let hosts = allowed_hosts(volume);
    output::print_updated(volume, &format!("volume {name} updated; allowed hosts: {hosts}"))
}

/// Runs `ashlar volume grant`. Concurrent access changes are preserved unless `--only` is set.
pub(super) fn grant(args: &GrantArgs) -> Outcome {
    let GrantArgs { name, host, allow_any_host, only, read_only, node } = args;
    let Some(host) = host else {
        let desired =
            Volume { name: format!("volumes/{name}"), allow_any_host: *allow_any_host, ..Volume::default() };
        let action = format!("granting any host access to volume {name}");
        return print_allowed_hosts(name, &update(node, &action, false, &desired, &["allow_any_host"])?);
    };
    let action = format!("granting {host} access to volume {name}");
    let resource = format!("volumes/{name}");
    let host_nqn = host.clone();
    let volume = if *only {
        let desired = Volume { name: resource, host_nqns: vec![host_nqn], ..Volume::default() };
        update(node, &action, false, &desired, &["host_nqns", "allow_any_host"])?
    } else {
        node.call(&action, async |channel| {
            let request =
                GrantHostRequest { name: resource, host_nqn, read_only: *read_only, ..Default::default() };
            let response = VolumeServiceClient::new(channel).grant_host(request).await?;
            Ok(response.into_inner().volume.unwrap_or_default())
        })?
    };
    warn_of_hosts_without_keys(node, &volume, std::slice::from_ref(host));
    print_allowed_hosts(name, &volume)
}

/// Runs `ashlar volume revoke`. Fails if the host had no access, so that a mistyped NQN does not look like success.
pub(super) fn revoke(args: &RevokeArgs) -> Outcome {
    let RevokeArgs { name, host, all, node } = args;
    let (Some(host), false) = (host, all) else {
        let desired = Volume { name: format!("volumes/{name}"), ..Volume::default() };
        let action = format!("revoking all access to volume {name}");
        return print_allowed_hosts(
            name,
            &update(node, &action, false, &desired, &["host_nqns", "allow_any_host"])?,
        );
    };
    let action = format!("revoking {host} access to volume {name}");
    let resource = format!("volumes/{name}");
    let host_nqn = host.clone();
    let (had_access, volume) = node.call(&action, async |channel| {
        let before = fetch_volume(channel.clone(), name).await?;
        let request = RevokeHostRequest { name: resource, host_nqn };
        let volume = VolumeServiceClient::new(channel).revoke_host(request).await?.into_inner().volume;
        let volume = volume.unwrap_or_default();
        // The host may have had access under the NQN of an attachment.
        let remains =
            |nqn: &String| volume.host_nqns.contains(nqn) || volume.revoking_host_nqns.contains(nqn);
        let had_access = !before.host_nqns.iter().chain(&before.revoking_host_nqns).all(remains);
        Ok((had_access, volume))
    })?;
    if !had_access {
        return Err(Failure::new(Exit::NotFound, action, "host does not have access")
            .hint("run `ashlar host list` to see the allowed hosts"));
    }
    print_allowed_hosts(name, &volume)
}

/// Runs `ashlar volume move`.
pub(super) fn move_primary(args: &MoveArgs) -> Outcome {
    let action = format!("moving volume {} to {}", args.name, args.to);
    let request = MoveVolumeRequest {
        name: format!("volumes/{}", args.name),
        node: format!("nodes/{}", args.to),
        force: args.force,
    };
    args.node.call(&action, async |channel| VolumeServiceClient::new(channel).move_volume(request).await)?;
    let mut summary = format!("node {} is now the primary of volume {}", args.to, args.name);
    // The move has succeeded, so a failure to get the conditions is not an error.
    if args.force
        && let Ok(volume) = args.node.call(&action, async |channel| fetch_volume(channel, &args.name).await)
        && let Some(stalled) = volume.conditions.iter().find(|condition| condition.kind == "HostPathMissing")
    {
        summary += &format!("\nwarning: I/O is stalled: {}; {}", stalled.cause, stalled.remedy);
    }
    output::print_success(&summary)
}

/// Runs `ashlar volume recover`.
pub(super) fn recover(args: &RecoverArgs) -> Outcome {
    let RecoverArgs { name, from, accept_data_loss, node } = args;
    let action = format!("recovering volume {name} from node {from}");
    if !accept_data_loss {
        return Err(Failure::usage(action, "recent writes and snapshots can be lost")
            .hint("follow the remedy in `ashlar volume show`, and use --accept-data-loss to confirm"));
    }
    let request = RecoverVolumeRequest {
        name: format!("volumes/{name}"),
        node: format!("nodes/{from}"),
        accept_data_loss: *accept_data_loss,
    };
    node.call(&action, async |channel| VolumeServiceClient::new(channel).recover_volume(request).await)?;
    output::print_success(&format!(
        "volume {name} recovered; `ashlar events` lists the replicas and snapshots that were given up"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leading_plus_sign_makes_a_size_relative() {
        assert_eq!(NewSize::parse("2G"), Ok(NewSize::Total(2 << 30)));
        assert_eq!(NewSize::parse("+2G"), Ok(NewSize::Added(2 << 30)));
        for invalid in ["+", "+2", "++2G", "+-2G", "-2G", "2G+"] {
            assert!(NewSize::parse(invalid).is_err(), "{invalid}");
        }
    }
}
