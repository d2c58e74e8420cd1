//! `ashlar volume create|connect`: creates volumes and prints their connect commands.

use ashlar_client::api::ApiArgs;
use ashlar_client::describe;
use ashlar_client::display::describe_population;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::naming::argument;
use ashlar_client::output::{self, Format};
use ashlar_client::requests::{fetch_keys, fetch_with_paths};
use ashlar_client::units::{format_bytes, parse_volume_size};
use ashlar_nvme::connect_command;
use ashlar_proto::v1::volume_service_client::VolumeServiceClient;
use ashlar_proto::v1::{CheckVolumeRequest, CreateVolumeRequest, HostKeys, Volume};
use clap::Args;

use super::spec::{SpecArgs, parse_key_value};

/// Introduces the `nvme connect` commands of a new volume.
const ATTACH_COMMENT: &str = "# To attach the volume, run as root on the host:";

/// Options of `ashlar volume create`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArgs {
    /// Volume size, such as 10G. Device space is allocated on first write
    #[arg(long, value_name = "SIZE", value_parser = parse_volume_size)]
    size: u64,
    /// Logical block size: 4096, or 512 for applications that require it
    #[arg(long, value_name = "BYTES", default_value_t = 4096)]
    block_size: u32,
    #[command(flatten)]
    new: NewVolumeArgs,
    /// Show the replica placement without creating the volume
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    node: ApiArgs,
}

/// The name and the options of a new volume.
#[derive(Debug, Clone, Args)]
pub(crate) struct NewVolumeArgs {
    /// Volume name, unique in its project
    pub(crate) name: String,
    #[command(flatten)]
    options: NewVolumeOptions,
}

impl NewVolumeArgs {
    pub(crate) fn request(&self) -> Outcome<CreateVolumeRequest> {
        self.options.request(&self.name)
    }

    /// Returns the request for a volume that has no source to inherit a replica count from.
    pub(super) fn request_without_source(&self) -> Outcome<CreateVolumeRequest> {
        let mut request = self.request()?;
        let spec = request.spec_mut();
        if spec.replica_count == 0 {
            spec.replica_count = if spec.pinned_node.is_empty() { 2 } else { 1 };
        }
        Ok(request)
    }
}

/// Options of all commands that create a volume.
#[derive(Debug, Clone, Args)]
pub(super) struct NewVolumeOptions {
    #[command(flatten)]
    spec: SpecArgs,
    /// Prefer a node with this topology label, such as zone=a, for the primary and one replica. Repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    preferred_topology: Vec<(String, String)>,
    /// NQN of a host to allow. Repeatable
    #[arg(long = "host", value_name = "NQN")]
    hosts: Vec<String>,
    /// Allow any host to connect
    #[arg(long, conflicts_with_all = ["hosts", "require"])]
    allow_any_host: bool,
    /// Encrypt the data at rest; see `ashlar key` [default: the cluster's setting, or that of the source]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encrypted: Option<bool>,
}

impl NewVolumeOptions {
    pub(super) fn request(&self, name: &str) -> Outcome<CreateVolumeRequest> {
        let (mut spec, _) = self.spec.to_spec()?;
        spec.preferred_topology = self.preferred_topology.iter().cloned().collect();
        Ok(CreateVolumeRequest {
            display_name: name.to_owned(),
            spec: Some(spec),
            host_nqns: self.hosts.clone(),
            allow_any_host: self.allow_any_host,
            encrypted: self.encrypted,
            ..CreateVolumeRequest::default()
        })
    }
}

/// Options of `ashlar volume connect`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Print the commands for this host, including its secret keys
    #[arg(long, value_name = "NQN")]
    host: Option<String>,
    #[command(flatten)]
    node: ApiArgs,
}

/// Runs `ashlar volume create`.
pub(super) fn create(args: &CreateArgs) -> Outcome {
    let action = format!("creating volume {}", args.new.name);
    let mut request = args.new.request_without_source()?;
    request.size_bytes = args.size;
    request.spec_mut().block_size = args.block_size;
    let created = args.node.call(&action, async |channel| {
        let mut client = VolumeServiceClient::new(channel);
        if args.dry_run {
            let request = CheckVolumeRequest { request: Some(request) };
            return Ok(client.check_volume(request).await?.into_inner().volume);
        }
        Ok(client.create_volume(request).await?.into_inner().volume)
    })?;
    let volume = created.unwrap_or_default();
    if args.dry_run {
        let summary =
            format!("volume {} would be created: {} (dry run)", volume.display_name, placement(&volume));
        return output::print_updated(&volume, &summary);
    }
    super::update::warn_of_hosts_without_keys(&args.node, &volume, &volume.host_nqns);
    print_created(&volume, "created")
}

fn placement(volume: &Volume) -> String {
    let pools = Vec::from_iter(volume.replicas.iter().map(|replica| replica.pool.as_str()));
    let encrypted = if volume.encrypted { ", encrypted" } else { "" };
    let write_cache = describe::spec::write_cache(volume.spec());
    format!("{}{encrypted}, {write_cache}, replicas in {}", format_bytes(volume.size_bytes), pools.join(", "))
}

/// Prints a new volume with its connect commands, or with the command that lets a host connect.
pub(crate) fn print_created(volume: &Volume, outcome: &str) -> Outcome {
    let name = argument(volume);
    let next_step = if let Some(step) = ashlar_proxmox::next_step(volume) {
        step
    } else if volume.allow_any_host || !volume.host_nqns.is_empty() {
        format!("{ATTACH_COMMENT}\n{}", connect_commands(volume))
    } else {
        format!(
            "no host can connect yet: run `ashlar volume attach {name}` on a node, or on a host with a credential \
             from `ashlar credential create`; for nvme-cli, run `ashlar volume grant {name} NQN`"
        )
    };
    let summary = format!("volume {name} {outcome}: {}\n{next_step}", placement(volume));
    output::print_updated(volume, summary.trim_end())
}

/// Runs `ashlar volume connect`.
pub(super) fn connect(args: &ConnectArgs, format: Format) -> Outcome {
    let volume = fetch_with_paths(&args.name, &args.node.endpoint, args.node.timeout)?;
    if format == Format::Structured {
        return output::print(&format.render(&volume, connect_commands)?);
    }
    if let Some(state) = describe_population(&volume) {
        let action = format!("getting the commands for volume {}", args.name);
        return Err(Failure::new(Exit::Precondition, action, state.trim_end())
            .hint("wait until it is complete, or run `ashlar volume promote` on a standby"));
    }
    let Some(host) = &args.host else {
        return output::print(&connect_commands(&volume));
    };
    let action = format!("getting the commands of host {host} for volume {}", args.name);
    if !volume.allow_any_host && !volume.host_nqns.contains(host) {
        return Err(Failure::new(Exit::Precondition, action, "the host has no access")
            .hint("run `ashlar volume grant`; a viewer credential cannot use --host"));
    }
    let mut keys = HostKeys::default();
    if volume.keyed_host_nqns.contains(host) || volume.spec().required_security.is_some() {
        keys = args.node.call(&action, async |channel| fetch_keys(channel, host).await)?;
    }
    check_keys(&action, &volume, &keys)?;
    output::print(&host_commands(&volume, host, &keys))
}

/// Fails if the volume would refuse a host with these keys. Any key is enough for TLS.
fn check_keys(action: &str, volume: &Volume, keys: &HostKeys) -> Outcome {
    if volume.spec().required_security.is_some_and(|required| required.authentication)
        && keys.host_key.is_empty()
    {
        let cause = "the volume requires authentication, but the host has no DH-HMAC-CHAP key";
        return Err(Failure::new(Exit::Precondition, action, cause).hint(
            "run `ashlar host rotate NQN --generate host,controller`, then `ashlar host rotate NQN --finish`",
        ));
    }
    Ok(())
}

/// Returns one `nvme connect` command per path, each followed by `options`.
fn path_commands(volume: &Volume, options: &str) -> String {
    let commands =
        volume.addresses.iter().filter_map(|address| connect_command(address, &volume.subsystem_nqn));
    commands.map(|command| format!("{command}{options}\n")).collect()
}

/// Returns the commands for a host without keys.
fn connect_commands(volume: &Volume) -> String {
    let advice = format!(
        "# `ashlar volume connect {} --host NQN` prints the commands for a host that has keys.\n",
        argument(volume)
    );
    match (volume.spec().required_security, volume.keyed_host_nqns.len()) {
        (None, 0) => path_commands(volume, ""),
        (None, keyed) if keyed < volume.host_nqns.len() => path_commands(volume, "") + &advice,
        _ => advice,
    }
}

/// Returns the commands for one host, which contain its keys.
fn host_commands(volume: &Volume, host: &str, keys: &HostKeys) -> String {
    // An NQN may contain characters that a shell interprets.
    let host = format!(" --hostnqn='{}'", host.replace('\'', r"'\''"));
    let mut preparation = String::new();
    let mut options = host.clone();
    for (option, key) in [("dhchap-secret", &keys.host_key), ("dhchap-ctrl-secret", &keys.controller_key)] {
        if !key.is_empty() {
            options += &format!(" --{option}={key}");
        }
    }
    if !keys.tls_key.is_empty() {
        // All paths share one key in the kernel's keyring. A version 0 identity is the same for every key, so a new key
        // replaces the previous one.
        let subsystem = &volume.subsystem_nqn;
        let key = &keys.tls_key;
        preparation = format!(
            "nvme check-tls-key --insert --identity=0{host} --subsysnqn={subsystem} --keydata={key}\n"
        );
        options += " --tls";
    } else if volume.spec().required_security.is_some_and(|required| required.tls) {
        options += " --concat";
    }
    preparation + &path_commands(volume, &options)
}

#[cfg(test)]
mod tests {
    use ashlar_nvme::NVME_CONNECT_OPTIONS;
    use ashlar_proto::v1::{RequiredSecurity, VolumeSpec};

    use super::*;

    #[test]
    fn keys_are_printed_only_for_a_named_host() {
        let host = "nqn.2014-08.org.example:it's";
        let volume = Volume {
            addresses: vec!["10.0.0.1:4420".to_owned()],
            host_nqns: vec![host.to_owned()],
            keyed_host_nqns: vec![host.to_owned()],
            ..Volume::default()
        };
        assert!(connect_commands(&volume).lines().all(|line| line.starts_with('#')));
        let keys = HostKeys { host_key: "DHHC-1:01:a:".to_owned(), ..HostKeys::default() };
        let command = host_commands(&volume, host, &keys);
        let expected = r" --hostnqn='nqn.2014-08.org.example:it'\''s' --dhchap-secret=DHHC-1:01:a:";
        assert!(command.trim_end().ends_with(expected), "{command}");
    }

    #[test]
    fn tls_key_does_not_satisfy_required_authentication() {
        let is_accepted = |authentication, host_key: &str| {
            let required_security = Some(RequiredSecurity { authentication, tls: true });
            let keys =
                HostKeys { host_key: host_key.to_owned(), tls_key: "tls".to_owned(), ..HostKeys::default() };
            let spec = Some(VolumeSpec { required_security, ..VolumeSpec::default() });
            check_keys("connecting", &Volume { spec, ..Volume::default() }, &keys).is_ok()
        };
        assert!(!is_accepted(true, ""));
        assert!(is_accepted(true, "secret") && is_accepted(false, ""));
    }

    #[test]
    fn summary_of_a_new_volume_names_its_write_cache_mode() {
        assert!(placement(&Volume::default()).contains(", write-back, "));
        let mut volume = Volume::default();
        volume.spec_mut().write_through = Some(true);
        assert!(placement(&volume).contains(", write-through, "));
    }

    #[test]
    fn one_connect_command_per_path() {
        let volume = Volume {
            subsystem_nqn: "nqn.2026-01.io.ashlar:volume.1".to_owned(),
            addresses: vec!["10.0.0.1:4420".to_owned(), "[fd00::1]:4421".to_owned()],
            ..Volume::default()
        };
        assert_eq!(
            connect_commands(&volume),
            format!(
                "nvme connect -t tcp -a 10.0.0.1 -s 4420 -n nqn.2026-01.io.ashlar:volume.1 {NVME_CONNECT_OPTIONS}\n\
                 nvme connect -t tcp -a fd00::1 -s 4421 -n nqn.2026-01.io.ashlar:volume.1 {NVME_CONNECT_OPTIONS}\n"
            )
        );
    }
}
