//! `ashlar volume attach` and `detach`, which run on the host that uses the volume.

use std::path::PathBuf;

use ashlar_attach::persistent::{AttachRequest, Attached, DetachRequest, Detached, Endpoint, Lifetime, Mkfs};
use ashlar_client::api::EndpointArgs;
use ashlar_client::exit::{Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_host_tools::attachment::host_nqn;
use clap::Args;
use serde_json::json;

use crate::attachments;

/// Options that say who this host is, and how it reaches the cluster.
#[derive(Debug, Clone, Args)]
struct ThisHostArgs {
    /// This host's NQN. Defaults to the one that `ashlar host nqn` prints
    #[arg(long, value_name = "NQN", env = "ASHLAR_HOST_NQN")]
    host_nqn: Option<String>,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

impl ThisHostArgs {
    fn endpoint(&self) -> Outcome<Endpoint> {
        Ok(match self.endpoint.chosen()? {
            Some(path) => Endpoint::Chosen(path),
            None => Endpoint::Default(self.endpoint.resolve()?),
        })
    }
}

/// Options of `ashlar volume attach`.
#[derive(Debug, Clone, Args)]
pub(crate) struct AttachArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Mount the volume's ext4 or XFS file system on this empty directory, now and after every boot
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
    /// Create a file system if the volume is blank: ext4, unless TYPE is given
    #[arg(
        long,
        value_name = "TYPE",
        num_args = 0..=1,
        require_equals = true,
        value_parser = ["ext4", "xfs"],
        conflicts_with_all = ["shared", "read_only"]
    )]
    mkfs: Option<Option<String>>,
    /// Options for the mount, separated by commas
    #[arg(long, value_name = "OPTIONS", value_delimiter = ',', requires = "mount")]
    mount_options: Vec<String>,
    /// Allow other hosts to attach the volume with --shared too. They must coordinate their writes
    #[arg(long)]
    shared: bool,
    /// Make the volume write protected for this host
    #[arg(long)]
    read_only: bool,
    /// The volume is a virtual machine's disk: hide its contents from this host's LVM, md and ZFS until it is detached
    #[arg(long, conflicts_with_all = ["mount", "mkfs"])]
    guest: bool,
    #[command(flatten)]
    host: ThisHostArgs,
}

/// Options of `ashlar volume detach`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DetachArgs {
    /// Volume name or ID
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Detach even if the volume or the cluster is unreachable. Unwritten data is lost
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    host: ThisHostArgs,
}

pub(super) fn attach(args: &AttachArgs, format: Format) -> Outcome {
    let action = format!("attaching volume {}", args.name);
    let request = AttachRequest {
        volume: args.name.clone(),
        endpoint: args.host.endpoint()?,
        host_nqn: host_nqn(args.host.host_nqn.as_deref())?,
        host_name: attachments::host_name(),
        program: std::env::current_exe().map_err(|error| Failure::file(&action, &error))?,
        is_shared: args.shared,
        is_read_only: args.read_only,
        is_for_guest: args.guest,
        lifetime: Lifetime::UntilDetached,
        mount: args.mount.clone(),
        mount_flags: args.mount_options.clone(),
        mkfs: match &args.mkfs {
            None => Mkfs::Never,
            Some(None) => Mkfs::Any,
            Some(Some(filesystem)) => Mkfs::Only(filesystem.clone()),
        },
    };
    let attached = attachments::run(&action, async |attacher| attacher.attach(&request).await)?;
    for warning in &attached.warnings {
        output::note(&format!("ashlar: warning: {warning}"));
    }
    if format == Format::Table {
        return output::print(&summary(&attached));
    }
    let record = &attached.record;
    output::print_document(&json!({
        "volume": record.name,
        "project": record.project,
        "uid": record.volume.to_string(),
        "device": record.device(),
        "mount": record.mount.as_ref().map(|mount| mount.directory.to_string_lossy()),
        "createdFilesystem": attached.created_filesystem,
        "authenticated": record.keys.is_some(),
        "paths": record.addresses.len(),
        "livePaths": attached.live_paths,
    }))
}

fn summary(attached: &Attached) -> String {
    let record = &attached.record;
    let security = match &record.keys {
        Some(_) if record.uses_tls => "authenticated and encrypted",
        Some(_) => "authenticated",
        None => "not authenticated, because this kernel lacks CONFIG_NVME_HOST_AUTH",
    };
    let mut text = format!("volume {} attached as {}\n", record.name, record.device());
    text += &format!("{} of {} paths connected, {security}\n", attached.live_paths, record.addresses.len());
    if let Some(filesystem) = &attached.created_filesystem {
        text += &format!("created an {filesystem} file system\n");
    }
    if let Some(mount) = &record.mount {
        text += &format!("mounted at {}\n", mount.directory.display());
    }
    text
}

pub(super) fn detach(args: &DetachArgs) -> Outcome {
    let name = &args.name;
    let request = DetachRequest {
        volume: name.clone(),
        endpoint: args.host.endpoint()?,
        host_nqn: host_nqn(args.host.host_nqn.as_deref())?,
        is_forced: args.force,
    };
    let action = format!("detaching volume {name}");
    let summary = match attachments::run(&action, async |attacher| attacher.detach(&request).await)? {
        Detached::Completely => format!("volume {name} detached"),
        Detached::LeftToHolder => format!("volume {name} detached here; the system that holds it keeps it"),
        Detached::NotAttached => format!("volume {name} is not attached to this host"),
        Detached::OnlyOnHost(error) => format!(
            "volume {name} detached, but the cluster still reserves it for this host ({error}); run \
             `ashlar volume revoke {name} {}` as an administrator",
            request.host_nqn
        ),
    };
    output::print_success(&summary)
}
