//! Selects the namespace and paths for `ashlar io` and `ashlar perf`.

use std::net::SocketAddr;
use std::str::FromStr;

use ashlar_auth::{DhchapKeys, KeyError};
use ashlar_client::api::EndpointArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::requests::{fetch_keys, fetch_with_paths};
use ashlar_initiator::{HostConfig, MissingNamespace, TlsMode};
use ashlar_nvme::{Nqn, Nsid};
use ashlar_proto::v1::{HostKeys, RequiredSecurity};
use clap::Args;

use crate::connect::{self, ConnectionArgs};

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
    #[arg(long, value_name = "VOLUME")]
    volume: Option<String>,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

/// A resolved namespace and its paths.
#[derive(Debug, Clone)]
pub(crate) struct Target {
    /// One address per path.
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) subsystem: Nqn,
    pub(crate) nsid: Nsid,
    /// The initiator's identity, keys and connection options.
    pub(crate) config: HostConfig,
}

impl TargetArgs {
    /// Returns how to treat a target that does not know the subsystem. A new volume may not have reached every
    /// node yet, so it is retried.
    pub(crate) fn unknown_subsystem_policy(&self) -> MissingNamespace {
        if self.volume.is_some() { MissingNamespace::Wait } else { MissingNamespace::Fail }
    }

    /// Resolves the options. For `--volume`, queries the API for the paths, and for keys unless they are given.
    pub(crate) fn resolve(&self, connection: &ConnectionArgs) -> Outcome<Target> {
        let usage_error = |reason| Err(Failure::usage("selecting a namespace", reason));
        let mut config = connection.config()?;
        let (addresses, subsystem) = match (&self.volume, &self.subsystem) {
            // --volume overrides a subsystem from the environment.
            (Some(_), Some(_)) if std::env::var_os(SUBSYSTEM_VAR).is_none() => {
                return usage_error("--volume and --subsystem are mutually exclusive");
            }
            (Some(name), _) => {
                let volume = fetch_with_paths(name, &self.endpoint, connection.timeout)?;
                let host = config.host_nqn.to_string();
                if volume.keyed_host_nqns.contains(&host)
                    && config.dhchap.is_none()
                    && config.tls == TlsMode::Off
                {
                    let action = format!("getting the keys of host {host}");
                    let fetch = async |channel| fetch_keys(channel, &host).await;
                    let keys = self.endpoint.call(connection.timeout, &action, fetch)?;
                    use_keys(&mut config, &keys, volume.spec().required_security.unwrap_or_default())
                        .map_err(|error| Failure::new(Exit::Failed, action, error))?;
                }
                (volume.addresses, volume.subsystem_nqn)
            }
            (None, Some(subsystem)) => (self.address.clone(), subsystem.clone()),
            (None, None) => return usage_error("specify --volume NAME, or --subsystem NQN with --address"),
        };
        Ok(Target {
            addresses: addresses.iter().map(|address| connect::resolve(address)).collect::<Outcome<_>>()?,
            subsystem: connect::parse_subsystem(&subsystem)?,
            nsid: Nsid(self.nsid),
            config,
        })
    }
}

fn use_keys(config: &mut HostConfig, keys: &HostKeys, required: RequiredSecurity) -> Result<(), KeyError> {
    fn parse<K: FromStr>(text: &str) -> Result<Option<K>, K::Err> {
        if text.is_empty() { Ok(None) } else { text.parse().map(Some) }
    }
    let controller = parse(&keys.controller_key)?;
    config.dhchap = parse(&keys.host_key)?.map(|host| DhchapKeys { host, controller });
    config.tls = match parse(&keys.tls_key)? {
        Some(key) => TlsMode::Key(key),
        None if required.tls => TlsMode::Concatenation,
        None => TlsMode::Off,
    };
    Ok(())
}
