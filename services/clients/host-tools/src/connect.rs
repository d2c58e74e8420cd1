//! NVMe/TCP connection setup shared by all commands: options, and mapping of errors to exit codes.

use std::fmt;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use ashlar_auth::DhchapKeys;
use ashlar_auth::keys::KeyError;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::units::parse_duration;
use ashlar_initiator::{FlowControl, HostConfig, HostError, TlsMode};
use ashlar_nvme::pdu::DigestUse;
use ashlar_nvme::{Nqn, Status};
use clap::{Args, ValueEnum};

use crate::earlier_loss::reports_lost_writes;
use crate::identity::IdentityFiles;

/// Default NVMe/TCP port (NVMe-TCP 1.0 §3.1.1).
const PORT_DEFAULT: u16 = 4420;

/// An explicit on/off value, for options whose default a bare flag would hide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Switch {
    /// On.
    On,
    /// Off.
    Off,
}

/// Target address and connection options.
#[derive(Debug, Clone, Args)]
pub(crate) struct HostArgs {
    /// Target address, as HOST or HOST:PORT (default port 4420)
    #[arg(short = 'a', long, env = "ASHLAR_ADDRESS", default_value = "127.0.0.1:4420")]
    pub(crate) address: String,
    #[command(flatten)]
    pub(crate) connection: ConnectionArgs,
}

/// Host identity and NVMe/TCP connection options.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConnectionArgs {
    /// Host NQN. Defaults to /etc/nvme/hostnqn, or is derived from /etc/machine-id
    #[arg(long, value_name = "NQN", env = "ASHLAR_HOST_NQN")]
    host_nqn: Option<String>,
    /// Host identifier. Defaults to /etc/nvme/hostid, or is derived from the host NQN
    #[arg(long, value_name = "UUID", env = "ASHLAR_HOST_ID")]
    host_id: Option<String>,
    /// File with the host's DH-HMAC-CHAP key, as printed by `nvme gen-dhchap-key`
    #[arg(long, value_name = "PATH", env = "ASHLAR_DHCHAP_KEY_FILE")]
    dhchap_key_file: Option<PathBuf>,
    /// File with the controller's DH-HMAC-CHAP key, for bidirectional authentication
    #[arg(
        long,
        value_name = "PATH",
        env = "ASHLAR_DHCHAP_CONTROLLER_KEY_FILE",
        requires = "dhchap_key_file"
    )]
    dhchap_controller_key_file: Option<PathBuf>,
    /// File with the host's TLS key, as printed by `nvme gen-tls-key`. All connections then use TLS
    #[arg(long, value_name = "PATH", env = "ASHLAR_TLS_KEY_FILE")]
    tls_key_file: Option<PathBuf>,
    /// Use TLS with a key that is generated during DH-HMAC-CHAP authentication
    #[arg(long, requires = "dhchap_key_file", conflicts_with = "tls_key_file")]
    concat: bool,
    /// Enable header digests
    #[arg(long)]
    pub(crate) header_digest: bool,
    /// Enable data digests
    #[arg(long)]
    pub(crate) data_digest: bool,
    /// Timeout for connecting and for admin commands
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
}

/// A namespace of a subsystem.
#[derive(Debug, Clone, Args)]
pub(crate) struct NamespaceArgs {
    /// NQN of the subsystem
    #[arg(short = 'n', long, value_name = "NQN", env = "ASHLAR_SUBSYSTEM")]
    pub(crate) subsystem: String,
    /// Namespace identifier
    #[arg(long, default_value_t = 1)]
    pub(crate) nsid: u32,
}

/// Resolves `HOST` or `HOST:PORT` and returns the first address.
pub(crate) fn resolve(text: &str) -> Outcome<SocketAddr> {
    let action = || format!("resolving address {text:?}");
    if let Ok(address) = text.parse::<std::net::Ipv6Addr>() {
        return Ok(SocketAddr::from((address, PORT_DEFAULT)));
    }
    let resolved =
        if has_port(text) { text.to_socket_addrs() } else { (text, PORT_DEFAULT).to_socket_addrs() };
    let not_found = |reason: &dyn fmt::Display| {
        Failure::new(Exit::NotFound, action(), reason)
            .hint("specify a resolvable name or an IP address, as HOST or HOST:PORT")
    };
    let mut addresses = resolved.map_err(|error| not_found(&error))?;
    addresses.next().ok_or_else(|| not_found(&"no addresses found"))
}

fn has_port(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        !port.is_empty()
            && port.bytes().all(|b| b.is_ascii_digit())
            && (!host.contains(':') || host.ends_with(']'))
    })
}

/// Parses the value of `--subsystem`.
pub(crate) fn parse_subsystem(text: &str) -> Outcome<Nqn> {
    Nqn::parse(text).map_err(|error| Failure::usage("parsing --subsystem", error))
}

fn read_key<K: FromStr<Err = KeyError>>(path: &Path, action: &str) -> Outcome<K> {
    // The path is not quoted, in case a key was given in its place.
    let text = ashlar_text_file::read_value(path).map_err(|error| Failure::usage(action, error))?;
    text.parse().map_err(|error| Failure::usage(action, error))
}

impl ConnectionArgs {
    /// Builds the initiator configuration. The caller sets the queue parameters.
    pub(crate) fn config(&self) -> Outcome<HostConfig> {
        let identity = IdentityFiles::system().identity(self.host_nqn.as_deref(), self.host_id.as_deref())?;
        let digest = |on| if on { DigestUse::On } else { DigestUse::Off };
        let mut config = HostConfig::new(identity.nqn, identity.id);
        if let Some(path) = &self.dhchap_key_file {
            let controller = self.dhchap_controller_key_file.as_deref();
            let controller =
                controller.map(|path| read_key(path, "reading --dhchap-controller-key-file")).transpose()?;
            config.dhchap =
                Some(DhchapKeys { host: read_key(path, "reading --dhchap-key-file")?, controller });
        }
        if let Some(path) = &self.tls_key_file {
            config.tls = TlsMode::Key(read_key(path, "reading the TLS key file")?);
        } else if self.concat {
            config.tls = TlsMode::Concatenation;
        }
        config.header_digest = digest(self.header_digest);
        config.data_digest = digest(self.data_digest);
        config.flow_control = FlowControl::Disabled;
        config.admin_timeout = self.timeout;
        Ok(config)
    }
}

/// The action in progress, used as context for initiator errors.
#[derive(Debug, Clone)]
pub(crate) struct ErrorContext(String);

impl ErrorContext {
    /// Creates a context from an action such as "connecting to NQN".
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Converts `error` to a failure with the matching exit code and hint.
    pub(crate) fn failed(&self, error: &HostError) -> Failure {
        let (exit, hint) = classify_error(error);
        let failure = Failure::new(exit, &*self.0, error);
        match hint {
            Some(text) => failure.hint(text),
            None => failure,
        }
    }
}

fn classify_error(error: &HostError) -> (Exit, Option<&'static str>) {
    match error {
        HostError::Connect { .. } => (
            Exit::Unavailable,
            Some("check the address, that the target is running, and that no firewall blocks it"),
        ),
        HostError::TimedOut { .. } => (
            Exit::Unavailable,
            Some("check the network, its firewalls and the target's load, or increase --timeout"),
        ),
        HostError::ConnectionLost { .. } => (Exit::Unavailable, Some("see the target's log for the reason")),
        HostError::NoPath { .. } => (
            Exit::Unavailable,
            Some("run `ashlar cluster check`, connect to all nodes of the volume, or increase --reconnect"),
        ),
        HostError::NamespaceMismatch { .. } => {
            (Exit::Conflict, Some("specify only addresses that export the same namespace"))
        }
        HostError::NoNamespace(_) => (Exit::NotFound, Some("run `ashlar nvme list` to see the namespaces")),
        HostError::AuthenticationRequired => (Exit::Precondition, Some("set --dhchap-key-file")),
        HostError::Authentication(_) | HostError::Tls { .. } | HostError::ControllerNotAuthenticated => {
            (Exit::Precondition, Some("check that the host and the target have the same keys"))
        }
        HostError::ConcatenationRequired => (Exit::Precondition, Some("add --concat")),
        HostError::ConcatenationUnavailable | HostError::Limit { .. } => (Exit::Precondition, None),
        _ if reports_lost_writes(error) => (
            Exit::Failed,
            Some(
                "writes since the last flush may have been lost; run `ashlar events` for the cause, and repeat them",
            ),
        ),
        HostError::Command(error) => classify_status(error.status()),
        _ => (Exit::Failed, None),
    }
}

fn classify_status(status: Status) -> (Exit, Option<&'static str>) {
    match status {
        Status::CONNECT_INVALID_HOST => (
            Exit::Precondition,
            Some(
                "allow this host's NQN (printed by `ashlar nvme discover`) with `ashlar volume grant` or \
                 in the target's configuration, or set --host-nqn; if it is allowed, it may need keys \
                 (--dhchap-key-file, --tls-key-file)",
            ),
        ),
        Status::CONNECT_INVALID_PARAMETERS => {
            (Exit::NotFound, Some("run `ashlar nvme discover` to see the subsystems available to this host"))
        }
        Status::CONNECT_CONTROLLER_BUSY => (Exit::Unavailable, Some("try again")),
        Status::INVALID_NAMESPACE_OR_FORMAT => {
            (Exit::NotFound, Some("run `ashlar nvme list` to see the namespaces"))
        }
        Status::NAMESPACE_NOT_READY | Status::TRANSIENT_TRANSPORT_ERROR | Status::COMMAND_INTERRUPTED => {
            (Exit::Unavailable, Some("try again"))
        }
        Status::NAMESPACE_WRITE_PROTECTED | Status::RESERVATION_CONFLICT => (Exit::Precondition, None),
        Status::UNRECOVERED_WRITE => {
            (Exit::Failed, Some("run `ashlar cluster check` and `ashlar events` for the cause"))
        }
        Status::INTERNAL_PATH_ERROR => (
            Exit::Unavailable,
            Some(
                "the volume may be waiting for space; run `ashlar cluster check`, or increase --reconnect to wait longer",
            ),
        ),
        _ if status.is_path_related() => (Exit::Unavailable, Some("use another path to the namespace")),
        _ => (Exit::Failed, None),
    }
}

#[cfg(test)]
mod tests {
    use ashlar_initiator::CommandError;
    use ashlar_nvme::opcode::NvmOpcode;
    use ashlar_nvme::status::{Retry, StatusField};

    use super::*;

    #[test]
    fn port_defaults_to_4420() {
        for (text, address) in [
            ("127.0.0.1", "127.0.0.1:4420"),
            ("127.0.0.1:8009", "127.0.0.1:8009"),
            ("::1", "[::1]:4420"),
            ("[::1]:8009", "[::1]:8009"),
        ] {
            assert_eq!(resolve(text).expect(text).to_string(), address);
        }
    }

    #[test]
    fn unresolvable_address_is_not_found() {
        let failure = resolve("").expect_err("no address");
        assert_eq!(failure.exit(), Exit::NotFound);
        assert!(failure.to_string().contains("HOST:PORT"));
    }

    #[test]
    fn denied_host_error_has_hint() {
        let (exit, hint) = classify_status(Status::CONNECT_INVALID_HOST);
        assert_eq!(exit, Exit::Precondition);
        assert!(hint.is_some_and(|text| text.contains("--host-nqn")));
    }

    #[test]
    fn failed_flush_points_to_the_events() {
        let field = StatusField::new(Status::UNRECOVERED_WRITE, Retry::Futile);
        let error = HostError::Command(CommandError { field, result: 0, opcode: NvmOpcode::Flush.code() });
        let text = ErrorContext::new("flushing db").failed(&error).to_string();
        assert!(text.contains("may have been lost") && text.contains("`ashlar events`"), "{text}");
    }

    #[test]
    fn refused_connection_is_unavailable() {
        let error = HostError::Connect {
            address: SocketAddr::from(([127, 0, 0, 1], 4420)),
            cause: "connection refused".to_owned(),
        };
        let failure = ErrorContext::new("connecting to nqn.2024-01.example:a").failed(&error);
        assert_eq!(failure.exit(), Exit::Unavailable);
        let text = failure.to_string();
        assert!(text.contains("127.0.0.1:4420") && text.contains("running"), "{text}");
    }
}
