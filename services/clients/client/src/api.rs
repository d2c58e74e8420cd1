//! Management API client: endpoint selection, timeouts, and mapping of gRPC errors to exit codes.

use std::cell::Cell;
use std::env;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use ashlar_proto::credential::{Channel, ConnectError, HOST_STATE_DIRECTORY, connect_from};
use ashlar_proto::reason::Reason;
use ashlar_telemetry::SpanKind;
use clap::Args;
use tonic::{Code, Status};

use crate::contexts::Contexts;
use crate::exit::{Exit, Failure, Outcome};
use crate::project;
use crate::units::parse_duration;

/// The calls to make on a connection.
type Work<'a> = Box<dyn FnOnce(Channel) -> Pin<Box<dyn Future<Output = Result<(), Status>> + 'a>> + 'a>;

/// Options that select the API endpoint.
#[derive(Debug, Clone, Args)]
pub struct EndpointArgs {
    /// API socket or credential file. Defaults to $ASHLAR_API, then the current context, then /var/lib/ashlar/api.sock
    #[arg(long, value_name = "PATH")]
    api: Option<PathBuf>,
    /// Name of the context to use. Defaults to $ASHLAR_CONTEXT
    #[arg(long, value_name = "CONTEXT", conflicts_with = "api")]
    context: Option<String>,
}

/// Options shared by all commands that call the management API.
#[derive(Debug, Clone, Args)]
pub struct ApiArgs {
    #[command(flatten)]
    pub endpoint: EndpointArgs,
    /// Request timeout
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// Default API socket of the local node.
const DEFAULT_SOCKET: &str = "/var/lib/ashlar/api.sock";

/// Effectively unlimited timeout, for streaming calls.
pub const NO_TIMEOUT: Duration = Duration::from_hours(24 * 365);

impl ApiArgs {
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a copy with the timeout disabled, for streaming calls.
    pub fn without_timeout(&self) -> Self {
        Self { timeout: NO_TIMEOUT, ..self.clone() }
    }

    /// Returns a copy that uses the socket or credential file at `path`.
    pub fn with_path(&self, path: PathBuf) -> Self {
        Self { endpoint: EndpointArgs::with_path(path), timeout: self.timeout }
    }

    /// Connects to the API and runs `work`. `action` labels errors and the trace span; see [`Failure::new`].
    pub fn call<T>(&self, action: &str, work: impl AsyncFnOnce(Channel) -> Result<T, Status>) -> Outcome<T> {
        self.endpoint.call(self.timeout, action, work)
    }
}

impl EndpointArgs {
    /// Returns options that select the socket or credential file at `path`.
    pub fn with_path(path: PathBuf) -> Self {
        Self { api: Some(path), context: None }
    }

    /// Returns the path of the socket or credential file: the one that the user has chosen, or the local node's socket.
    pub fn resolve(&self) -> Outcome<PathBuf> {
        Ok(self.chosen()?.unwrap_or_else(|| PathBuf::from(DEFAULT_SOCKET)))
    }

    /// Returns the socket or credential file that the user has chosen. Flags take precedence over environment
    /// variables, which take precedence over the current context.
    pub fn chosen(&self) -> Outcome<Option<PathBuf>> {
        let env_var = |name| env::var_os(name).filter(|value| !value.is_empty());
        let context_path = |name: &str| {
            let contexts = Contexts::for_current_user().ok_or_else(|| {
                Failure::new(Exit::NotFound, format!("loading context {name}"), "HOME is not set")
            });
            contexts?.find(name)
        };
        if let Some(path) = &self.api {
            return Ok(Some(path.clone()));
        }
        if let Some(name) = &self.context {
            return context_path(name).map(Some);
        }
        if let Some(path) = env_var("ASHLAR_API") {
            return Ok(Some(path.into()));
        }
        if let Some(name) = env_var("ASHLAR_CONTEXT") {
            return context_path(&name.to_string_lossy()).map(Some);
        }
        Contexts::for_current_user().map_or(Ok(None), |contexts| contexts.current_endpoint())
    }

    /// Like [`ApiArgs::call`], with an explicit timeout.
    pub fn call<T>(
        &self,
        timeout: Duration,
        action: &str,
        work: impl AsyncFnOnce(Channel) -> Result<T, Status>,
    ) -> Outcome<T> {
        let result = &Cell::new(None);
        let store = |value| result.set(Some(value));
        self.run(
            timeout,
            action,
            Box::new(move |channel| Box::pin(async move { work(channel).await.map(store) })),
        )?;
        result.take().ok_or_else(|| Failure::new(Exit::Failed, action, "the call has no result"))
    }

    /// The part of [`Self::call`] that is compiled once, instead of for each of a hundred calls.
    fn run(&self, timeout: Duration, action: &str, work: Work<'_>) -> Outcome<()> {
        let api = self.resolve()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Failure::new(Exit::Failed, action, error))?;
        let work = async {
            let path = api.display();
            let unreachable = |reason: String| {
                Failure::new(Exit::Unavailable, action, format!("{path}: {reason}")).hint(
                    "check that ashlard is running and reachable, or set --api or ASHLAR_API to an accessible socket or \
                     credential file, for example that of another node",
                )
            };
            let connected = connect_from(&api, timeout, 0, project::selected()).await;
            let connection = connected.map_err(|error| match error {
                ConnectError::InvalidCredential(_) | ConnectError::NoAddress => {
                    let reason = format!("{path} is not an API socket or a credential file: {error}");
                    Failure::usage(action, reason).hint("create a credential with `ashlar credential create`")
                }
                _ if is_socket_of_host(&api) && !api.exists() => host_failure(action),
                _ => unreachable(error.to_string()),
            })?;
            let address = &connection.address;
            let response = tokio::time::timeout(timeout, work(connection.channel(None))).await;
            let timed_out = |_| {
                Failure::new(
                    Exit::Unavailable,
                    action,
                    format!("no response from {address} within {timeout:?}"),
                )
            };
            response.map_err(timed_out)?.map_err(|status| match Reason::from_status(&status) {
                Some(Reason::NotInCluster) if is_socket_of_host(&api) => host_failure(action),
                _ => status_to_failure(action, address, &status),
            })
        };
        let error = |outcome: &Outcome<()>| outcome.as_ref().err().map(Failure::to_string);
        runtime.block_on(ashlar_telemetry::in_span(action, SpanKind::Client, work, error))
    }
}

/// Returns whether `api` is the default socket, on a machine that has attached volumes with a credential.
fn is_socket_of_host(api: &Path) -> bool {
    api == Path::new(DEFAULT_SOCKET) && Path::new(HOST_STATE_DIRECTORY).join("credentials").exists()
}

fn host_failure(action: &str) -> Failure {
    Failure::new(Exit::Precondition, action, "this machine is a host, and runs no node of a cluster")
        .hint("run the command on a node, or pass an administrator's credential with --api")
}

/// Converts a gRPC status to a failure with an exit code and a hint.
pub fn status_to_failure(action: &str, address: &str, status: &Status) -> Failure {
    let exit = match status.code() {
        Code::InvalidArgument | Code::OutOfRange => Exit::Usage,
        Code::NotFound => Exit::NotFound,
        Code::AlreadyExists | Code::Aborted => Exit::Conflict,
        Code::FailedPrecondition
        | Code::ResourceExhausted
        | Code::PermissionDenied
        | Code::Unauthenticated => Exit::Precondition,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => Exit::Unavailable,
        Code::Unimplemented => {
            let reason = "not supported by this version of ashlard";
            return Failure::new(Exit::Precondition, action, reason);
        }
        // The connection was lost before the response arrived.
        Code::Unknown if Reason::from_status(status).is_none() => {
            let reason = format!("lost the connection to {address} ({})", status.message());
            return Failure::new(Exit::Unavailable, action, reason)
                .hint("check whether the change was applied before retrying");
        }
        _ => Exit::Failed,
    };
    // Only transport errors have a source.
    if std::error::Error::source(status).is_some() {
        return Failure::new(exit, action, format!("{address}: {}", status.message()));
    }
    let failure = Failure::new(exit, action, status.message());
    match Reason::from_status(status) {
        Some(Reason::AnyHostAllowed) => {
            failure.hint("run `ashlar volume grant VOLUME NQN --only` to restrict the volume to one host")
        }
        _ => failure,
    }
}

/// Returns whether a change may have been made although its call has failed.
pub fn is_outcome_unknown(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => true,
        Code::Unknown => Reason::from_status(status).is_none(),
        _ => false,
    }
}
