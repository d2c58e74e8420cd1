//! `ashlar volume set|rename|resize|grant|revoke|move|recover`: updates to a volume.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::display::allowed_hosts;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::argument;
use ashlar_client::output;
use ashlar_client::requests::{fetch_volume, update_volume};
use ashlar_client::units::{format_bytes, parse_size, parse_volume_size};
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{
    GrantHostRequest, MoveVolumeRequest, RecoverVolumeRequest, RevokeHostRequest, Volume,
};
use clap::Args;

use super::create::{Provisioning, WriteCache, parse_key_value};
use super::limits::LimitArgs;
use super::locality::{self, Locality};
use super::security::{self, Mechanism};

/// Options of `ashlar volume rename`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RenameArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// New name. PROJECT/NAME moves the volume to that project, with its snapshots
    new_name: String,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume resize`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ResizeArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// New size. Volumes cannot shrink
    #[arg(value_parser = parse_volume_size)]
    size: u64,
    #[command(flatten)]
    node: ApiArgs,
}

/// Options of `ashlar volume set`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    #[command(flatten)]
    settings: VolumeSettings,
    #[command(flatten)]
    limits: LimitArgs,
    /// Confirm `--write-cache write-through`, which cannot be undone
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Settings for `ashlar volume set`. At least one is required.
#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = true, args = ["iops_limit", "iops_burst", "bandwidth_limit", "bandwidth_burst"])]
struct VolumeSettings {
    /// Number of replicas
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=3))]
    replicas: Option<u32>,
    /// Failure domain to spread the replicas over: node, device or a topology key
    #[arg(long, value_name = "DOMAIN")]
    failure_domain: Option<String>,
    /// Pool class to move the replicas to, or `any`
    #[arg(long)]
    class: Option<String>,
    /// Move all replicas to this node, and keep them there
    #[arg(long, value_name = "NODE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pin: Option<String>,
    /// Let a pinned volume use any node
    #[arg(long, conflicts_with = "pin")]
    unpin: bool,
    /// Maximum resync rate per second. With 0, resync is throttled only by host I/O
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    resync_limit: Option<u64>,
    /// Security mechanisms that every host must use. Disconnects the hosts that do not
    #[arg(long, value_name = "MECHANISMS", value_delimiter = ',')]
    require: Vec<Mechanism>,
    /// Space to provision while the volume has snapshots
    #[arg(long, value_name = "MODE")]
    snapshot_provisioning: Option<Provisioning>,
    /// Whether hosts must flush their writes. First disconnect all hosts and revoke their access. A write-through
    /// volume cannot become write-back
    #[arg(long, value_name = "MODE")]
    write_cache: Option<WriteCache>,
    /// Whether the volume follows a host that runs on a storage node. Also ends the effect of `ashlar volume move`
    #[arg(long, value_name = "MODE")]
    locality: Option<Locality>,
    /// Refuse to delete the volume, revert it or restore a backup into it, also on behalf of Kubernetes
    #[arg(long)]
    protect: bool,
    /// Remove that protection
    #[arg(long, conflicts_with = "protect")]
    unprotect: bool,
    /// Add or change a label, by which policies select volumes. Repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_key_value)]
    labels: Vec<(String, String)>,
    /// Remove a label. Repeatable
    #[arg(long = "remove-label", value_name = "KEY")]
    removed_labels: Vec<String>,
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
    /// Node whose replica becomes authoritative
    #[arg(long, value_name = "NODE")]
    from: String,
    /// Confirm that recent writes will be lost. No node with newer data may still be serving hosts
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// Calls UpdateVolume with `fields` as the update mask.
fn update(node: &ApiArgs, action: &str, desired: Volume, fields: &[&str]) -> Outcome<Volume> {
    node.call(action, async |channel| update_volume(channel, desired, fields).await)
}

/// Runs `ashlar volume rename`.
pub(super) fn rename(RenameArgs { name, new_name, node }: &RenameArgs) -> Outcome {
    let mut desired =
        Volume { name: format!("volumes/{name}"), display_name: new_name.clone(), ..Volume::default() };
    let mut fields = vec!["display_name"];
    if let Some((project, bare_name)) = new_name.split_once('/') {
        project.clone_into(&mut desired.project);
        bare_name.clone_into(&mut desired.display_name);
        fields.push("project");
    }
    let volume = update(node, &format!("renaming volume {name}"), desired, &fields)?;
    output::print_updated(&volume, &format!("volume {name} renamed to {}", argument(&volume)))
}

/// Runs `ashlar volume resize`.
pub(super) fn resize(args: &ResizeArgs) -> Outcome {
    let action = format!("resizing volume {}", args.name);
    let name = format!("volumes/{}", args.name);
    let desired = Volume { name, size_bytes: args.size, ..Volume::default() };
    let volume = update(&args.node, &action, desired, &["size_bytes"])?;
    let summary = format!("volume {} resized to {}", args.name, format_bytes(volume.size_bytes));
    output::print_updated(&volume, &summary)
}

/// Value of `--class` that matches any pool.
const ANY_CLASS: &str = "any";

/// Runs `ashlar volume set`.
pub(super) fn set(args: &SetArgs) -> Outcome {
    let SetArgs { name, settings, limits, yes, node } = args;
    let VolumeSettings {
        replicas,
        failure_domain,
        class,
        pin,
        unpin,
        resync_limit,
        require,
        snapshot_provisioning,
        write_cache,
        locality,
        protect,
        unprotect,
        labels,
        removed_labels,
    } = settings;
    let action = format!("updating volume {name}");
    if *write_cache == Some(WriteCache::WriteThrough) && !yes {
        return Err(Failure::usage(action, "a write-through volume can never become write-back again")
            .hint("check with `ashlar device list` that its drives have no volatile cache, and use --yes to confirm"));
    }
    let desired = Volume {
        name: format!("volumes/{name}"),
        replica_count: replicas.unwrap_or_default(),
        failure_domain: failure_domain.clone().unwrap_or_default(),
        class: class.clone().filter(|class| class != ANY_CLASS).unwrap_or_default(),
        pinned_node: pin.clone().unwrap_or_default(),
        resync_limit: resync_limit.unwrap_or_default(),
        io_limits: Some(limits.limits()),
        required_security: security::required(require)?,
        thick_snapshots: *snapshot_provisioning == Some(Provisioning::Thick),
        write_through: *write_cache == Some(WriteCache::WriteThrough),
        locality: locality::to_proto(*locality),
        delete_protection: *protect,
        labels: labels.iter().cloned().collect(),
        ..Volume::default()
    };
    let fields = [
        replicas.map(|_| "replica_count"),
        failure_domain.as_ref().map(|_| "failure_domain"),
        class.as_ref().map(|_| "class"),
        (pin.is_some() || *unpin).then_some("pinned_node"),
        resync_limit.map(|_| "resync_limit"),
        snapshot_provisioning.map(|_| "thick_snapshots"),
        write_cache.map(|_| "write_through"),
        locality.map(|_| "locality"),
        (*protect || *unprotect).then_some("delete_protection"),
    ];
    let label_keys = labels.iter().map(|(key, _)| key).chain(removed_labels);
    let label_fields = Vec::from_iter(label_keys.map(|key| format!("labels.{key}")));
    let mut fields: Vec<&str> = fields.into_iter().chain(limits.fields()).flatten().collect();
    fields.extend(label_fields.iter().map(String::as_str));
    if !require.is_empty() {
        fields.extend(security::FIELDS);
    }
    let volume = update(node, &action, desired, &fields)?;
    let progress = if replicas.is_some() || failure_domain.is_some() || class.is_some() || pin.is_some() {
        format!("; run `ashlar replica list {name}` to see progress")
    } else {
        String::new()
    };
    let replicas = if volume.replica_count == 1 {
        "1 replica".to_owned()
    } else {
        format!("{} replicas", volume.replica_count)
    };
    let class = if volume.class.is_empty() { ANY_CLASS } else { &volume.class };
    let mut limit = match volume.resync_limit {
        0 => "no resync limit".to_owned(),
        limit => format!("resync limit {}/s", format_bytes(limit)),
    };
    if let Some(io_limit) = describe::volume::io_limits(volume.io_limits) {
        limit += &format!(", I/O limit {io_limit}");
    }
    if let Some(mechanisms) = describe::volume::required_security(volume.required_security) {
        limit += &format!(", requires {mechanisms}");
    }
    if snapshot_provisioning.is_some() {
        limit += if volume.thick_snapshots { ", thick snapshots" } else { ", thin snapshots" };
    }
    if write_cache.is_some() {
        limit += &format!(", {}", describe::volume::write_cache(&volume));
    }
    if locality.is_some() || pin.is_some() || *unpin {
        limit += &format!(", {}", describe::volume::locality_setting(&volume));
    }
    if *protect || *unprotect {
        limit += if volume.delete_protection { ", protected from deletion" } else { ", not protected" };
    }
    if !label_fields.is_empty() {
        let mut labels = Vec::from_iter(volume.labels.iter().map(|(key, value)| format!("{key}={value}")));
        labels.sort();
        limit += &format!(", labels [{}]", labels.join(", "));
    }
    let summary = format!(
        "volume {name} updated: {replicas}, class {class}, {limit}, failure domain {}{progress}",
        volume.failure_domain
    );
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
        return print_allowed_hosts(name, &update(node, &action, desired, &["allow_any_host"])?);
    };
    let action = format!("granting {host} access to volume {name}");
    let resource = format!("volumes/{name}");
    let host_nqn = host.clone();
    if *only {
        let desired = Volume { name: resource, host_nqns: vec![host_nqn], ..Volume::default() };
        let volume = update(node, &action, desired, &["host_nqns", "allow_any_host"])?;
        return print_allowed_hosts(name, &volume);
    }
    let volume = node.call(&action, async |channel| {
        let request =
            GrantHostRequest { name: resource, host_nqn, read_only: *read_only, ..Default::default() };
        let response = VolumeServiceClient::new(channel).grant_host(request).await?;
        Ok(response.into_inner().volume.unwrap_or_default())
    })?;
    print_allowed_hosts(name, &volume)
}

/// Runs `ashlar volume revoke`. Fails if the host had no access, so that a mistyped NQN does not look like success.
pub(super) fn revoke(args: &RevokeArgs) -> Outcome {
    let RevokeArgs { name, host, all, node } = args;
    let (Some(host), false) = (host, all) else {
        let desired = Volume { name: format!("volumes/{name}"), ..Volume::default() };
        let action = format!("revoking all access to volume {name}");
        return print_allowed_hosts(name, &update(node, &action, desired, &["host_nqns", "allow_any_host"])?);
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
        return Err(Failure::usage(action, "recent writes would be lost")
            .hint("follow the remedy in `ashlar volume show`, and use --accept-data-loss to confirm"));
    }
    let request = RecoverVolumeRequest {
        name: format!("volumes/{name}"),
        node: format!("nodes/{from}"),
        accept_data_loss: *accept_data_loss,
    };
    node.call(&action, async |channel| VolumeServiceClient::new(channel).recover_volume(request).await)?;
    output::print_success(&format!("volume {name} recovered from node {from}"))
}
