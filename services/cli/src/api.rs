//! The management API of a running node: on its socket, or over the network with a credential.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use ashlar_proto::credential::{Channel, NotReached, connect};
use ashlar_proto::reason::Reason;
use ashlar_telemetry::SpanKind;
use clap::Args;
use tonic::{Code, Status};

use crate::context::Contexts;
use crate::exit::{Exit, Failure, Outcome};
use crate::units::parse_duration;

/// Where the node is.
#[derive(Debug, Clone, Args)]
pub(crate) struct SocketArgs {
    /// Socket of a node's API, in the folder of its state; or a file of `ashlar credential create`. Else what
    /// ASHLAR_API names, or the context in use, or /var/lib/ashlar/api.sock
    #[arg(long, value_name = "PATH")]
    api: Option<PathBuf>,
    /// Cluster to ask, as `ashlar context list` shows it; else what ASHLAR_CONTEXT names
    #[arg(long, value_name = "NAME", conflicts_with = "api")]
    context: Option<String>,
}

/// Where the node is and how long it may take, for every command that asks one.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeArgs {
    #[command(flatten)]
    pub(crate) socket: SocketArgs,
    /// Longest time to wait for the answer
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    pub(crate) timeout: Duration,
}

/// Where the API of the node on this machine is, unless its configuration says otherwise.
const SOCKET: &str = "/var/lib/ashlar/api.sock";

/// Longer than anybody follows anything.
const FOREVER: Duration = Duration::from_hours(24 * 365);

impl NodeArgs {
    /// Longest time to wait for an answer.
    pub(crate) fn limit(&self) -> Duration {
        self.timeout
    }

    /// For what has no end.
    pub(crate) fn unhurried(&self) -> Self {
        Self { timeout: FOREVER, ..self.clone() }
    }

    /// Connects and does something. `doing` begins with a gerund, as in every failure.
    pub(crate) fn ask<T>(
        &self,
        doing: &str,
        work: impl AsyncFnOnce(Channel) -> Result<T, Status>,
    ) -> Outcome<T> {
        self.socket.ask(self.timeout, doing, work)
    }
}

impl SocketArgs {
    /// How the API is reached: what the command says counts more than the environment, and that more than what was
    /// chosen once for all commands.
    fn place(&self) -> Outcome<PathBuf> {
        let set = |name| env::var_os(name).filter(|value| !value.is_empty());
        let of = |name: &str| {
            let contexts = Contexts::own().ok_or_else(|| {
                Failure::new(Exit::NotFound, format!("looking for context {name}"), "HOME is not set")
            });
            contexts?.find(name)
        };
        if let Some(path) = &self.api {
            return Ok(path.clone());
        }
        if let Some(name) = &self.context {
            return of(name);
        }
        if let Some(path) = set("ASHLAR_API") {
            return Ok(path.into());
        }
        if let Some(name) = set("ASHLAR_CONTEXT") {
            return of(&name.to_string_lossy());
        }
        let chosen = Contexts::own().map(|contexts| contexts.chosen()).transpose()?.flatten();
        Ok(chosen.unwrap_or_else(|| PathBuf::from(SOCKET)))
    }

    /// As [`NodeArgs::ask`], within `limit`.
    pub(crate) fn ask<T>(
        &self,
        limit: Duration,
        doing: &str,
        work: impl AsyncFnOnce(Channel) -> Result<T, Status>,
    ) -> Outcome<T> {
        let api = self.place()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Failure::new(Exit::Failed, doing, error))?;
        let work = async {
            let path = api.display();
            let unreachable = |why: String| {
                Failure::new(Exit::Unavailable, doing, format!("{path}: {why}")).next(
                    "check that ashlard runs with [[pool]]s or [cluster] and that you may use its socket, or name another with --api",
                )
            };
            let connected = connect(&api, limit).await;
            let channel = connected.map_err(|error| match error {
                NotReached::NoCredential(_) | NotReached::NoAddress => {
                    let why = format!("{path} is neither the socket of a node nor a credential: {error}");
                    Failure::usage(doing, why).next("make one with `ashlar credential create`")
                }
                _ => unreachable(error.to_string()),
            })?;
            let answer = tokio::time::timeout(limit, work(channel)).await;
            let late =
                |_| Failure::new(Exit::Unavailable, doing, format!("{path} gave no answer within {limit:?}"));
            answer.map_err(late)?.map_err(|status| failure(doing, &status))
        };
        let error = |outcome: &Outcome<T>| outcome.as_ref().err().map(Failure::to_string);
        runtime.block_on(ashlar_telemetry::in_span(doing, SpanKind::Client, work, error))
    }
}

/// What a refusal means for whoever asked (CONTROL C14).
fn failure(doing: &str, status: &Status) -> Failure {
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
            let why =
                "ashlard does not do this: its configuration lacks [cluster] or [[pool]], or it is older";
            return Failure::new(Exit::Precondition, doing, why);
        }
        // The connection broke before the answer came.
        Code::Unknown if Reason::of(status).is_none() => {
            let why = format!("ashlard went away ({})", status.message());
            return Failure::new(Exit::Unavailable, doing, why)
                .next("look whether it was done, then try again");
        }
        _ => Exit::Failed,
    };
    let failure = Failure::new(exit, doing, status.message());
    match Reason::of(status) {
        Some(Reason::AnyHostAllowed) => {
            failure.next("`ashlar volume grant VOLUME NQN --only` lets in that host, and no other any more")
        }
        Some(Reason::NoOtherDevice) => failure.next("format another device and add it to the pool"),
        _ => failure,
    }
}
