//! Selects the namespace and paths for `ashlar io` and `ashlar perf`.

use std::net::SocketAddr;

use ashlar_initiator::MissingNamespace;
use ashlar_nvme::{Nqn, Nsid};
use clap::Args;

use crate::api::EndpointArgs;
use crate::connect::{self, ConnectionArgs};
use crate::exit::{Failure, Outcome};
use crate::volume;

/// Environment variable that provides the default subsystem NQN.
const SUBSYSTEM_VAR: &str = "ASHLAR_SUBSYSTEM";

/// Options that select a namespace by subsystem NQN or by volume name.
#[derive(Debug, Clone, Args)]
pub(crate) struct TargetArgs {
    /// Target address, as HOST or HOST:PORT. Repeat, or separate with commas, for multipath
    #[arg(
        short = 'a',
        long,
        env = "ASHLAR_ADDRESS",
        default_value = "127.0.0.1:4420",
        value_delimiter = ','
    )]
    address: Vec<String>,
    /// Subsystem NQN. Required unless --volume is set
    #[arg(short = 'n', long, value_name = "NQN", env = SUBSYSTEM_VAR)]
    subsystem: Option<String>,
    /// Namespace identifier
    #[arg(long, default_value_t = 1)]
    nsid: u32,
    /// Volume to use. Replaces --address and --subsystem
    #[arg(long, value_name = "NAME")]
    volume: Option<String>,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

/// A resolved namespace and its paths.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    /// One address per path.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Subsystem NQN.
    pub(crate) subsystem: Nqn,
    /// Namespace ID.
    pub(crate) nsid: Nsid,
}

impl TargetArgs {
    /// Returns how to treat a target that does not know the subsystem. A new volume may not have reached every
    /// node yet, so it is retried.
    pub(crate) fn unknown_subsystem_policy(&self) -> MissingNamespace {
        if self.volume.is_some() { MissingNamespace::Wait } else { MissingNamespace::Fail }
    }

    /// Resolves the options, querying the API for the paths of `--volume`.
    pub(crate) fn resolve(&self, connection: &ConnectionArgs) -> Outcome<Target> {
        let usage_error = |reason| Err(Failure::usage("selecting a namespace", reason));
        let (addresses, subsystem) = match (&self.volume, &self.subsystem) {
            // --volume overrides a subsystem from the environment.
            (Some(_), Some(_)) if std::env::var_os(SUBSYSTEM_VAR).is_none() => {
                return usage_error("--volume and --subsystem are mutually exclusive");
            }
            (Some(name), _) => {
                let volume = volume::fetch_with_paths(name, &self.endpoint, connection.timeout)?;
                (volume.addresses, volume.subsystem_nqn)
            }
            (None, Some(subsystem)) => (self.address.clone(), subsystem.clone()),
            (None, None) => return usage_error("specify --volume NAME, or --subsystem NQN with --address"),
        };
        Ok(Target {
            addresses: addresses.iter().map(|address| connect::resolve(address)).collect::<Outcome<_>>()?,
            subsystem: connect::parse_subsystem(&subsystem)?,
            nsid: Nsid(self.nsid),
        })
    }
}
