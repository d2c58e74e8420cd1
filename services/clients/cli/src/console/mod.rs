//! `ashlar console`: serves the web console.

mod login;
mod terminal;

use std::net::SocketAddr;
use std::path::PathBuf;

use ashlar_client::api::EndpointArgs;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_console::{Access, Config, Console, PublicUrl, StartError, Tls, TlsFiles};
use clap::{Args, Subcommand};
use rustix::process::{Pid, Signal};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

const ACTION: &str = "starting the console";

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ConsoleArgs {
    #[command(subcommand)]
    command: Option<ConsoleCommand>,
    /// Port on 127.0.0.1 [default: 4480, or a free one]
    #[arg(long, conflicts_with = "listen")]
    port: Option<u16>,
    /// Serve other users at this address, with TLS. Requires a credential with the role `console`
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// URL that browsers use, if it has a host name or is that of a proxy (repeatable)
    #[arg(long = "url", value_name = "URL")]
    urls: Vec<PublicUrl>,
    /// PEM certificate chain, which is reloaded when it changes [default: self-signed]
    #[arg(long, value_name = "PATH", requires_all = ["listen", "tls_key"])]
    tls_certificate: Option<PathBuf>,
    /// PEM private key of the certificate
    #[arg(long, value_name = "PATH", requires = "tls_certificate")]
    tls_key: Option<PathBuf>,
    /// Leave TLS to a reverse proxy on this machine. Requires a loopback address
    #[arg(long, requires = "listen", conflicts_with = "tls_certificate")]
    no_tls: bool,
    /// Exit when this parent process exits
    #[arg(long, value_name = "PID", hide = true)]
    exit_with_parent: Option<i32>,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

#[derive(Debug, Subcommand)]
enum ConsoleCommand {
    /// Print a one-time link that logs you in to a shared console
    Login(login::LoginArgs),
}

impl ConsoleArgs {
    /// Returns whether the command runs the server, which writes a log instead of exporting traces.
    pub(crate) fn is_server(&self) -> bool {
        self.command.is_none()
    }

    fn access(&self) -> Access {
        let Some(listen) = self.listen else { return Access::Local { port: self.port } };
        let tls = match (self.tls_certificate.clone(), self.tls_key.clone()) {
            (Some(certificate), Some(key)) => Tls::Files(TlsFiles { certificate, key }),
            _ if self.no_tls => Tls::Disabled,
            _ => Tls::SelfSigned,
        };
        Access::Network { listen, tls }
    }
}

pub(crate) fn run(args: &ConsoleArgs, format: Format) -> Outcome {
    if let Some(ConsoleCommand::Login(args)) = &args.command {
        return login::run(args, format);
    }
    if let Some(parent) = args.exit_with_parent {
        exit_with_parent(parent)?;
    }
    // The logs of libraries stay off, because they can contain request headers.
    tracing_subscriber::registry()
        .with(
            tracing_subscriber::fmt::layer().with_writer(std::io::stderr).with_ansi(false).with_target(false),
        )
        .with(Targets::new().with_target("ashlar_console", LevelFilter::INFO))
        .init();
    let config = Config { api: args.endpoint.resolve()?, access: args.access(), urls: args.urls.clone() };
    let runtime = tokio::runtime::Runtime::new().map_err(failed)?;
    runtime.block_on(serve(config, format))
}

fn failed(error: std::io::Error) -> Failure {
    Failure::new(Exit::Failed, ACTION, error)
}

fn exit_with_parent(parent: i32) -> Outcome {
    rustix::process::set_parent_process_death_signal(Some(Signal::TERM))
        .map_err(|error| failed(error.into()))?;
    if Pid::as_raw(rustix::process::getppid()) != parent {
        return Err(Failure::new(Exit::Failed, ACTION, format!("process {parent} has exited")));
    }
    Ok(())
}

async fn serve(config: Config, format: Format) -> Outcome {
    let console = Console::bind(config).await.map_err(explain)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    let mut enter_key = terminal::enter_key();
    announce(&console, format)?;
    let stop = async {
        loop {
            tokio::select! {
                // A closed standard output must not stop the console.
                Some(()) = enter_key.recv() => drop(announce(&console, format)),
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                _ = hangup.recv() => break,
            }
        }
    };
    console.serve(stop).await;
    Ok(())
}

/// Prints one line on standard output: a new login link or, for a shared console, its URL.
fn announce(console: &Console, format: Format) -> Outcome {
    let url = console.url().origin();
    let link = console.login_link();
    let fingerprint = console.fingerprint();
    if matches!(format, Format::Structured) {
        let item = serde_json::json!({ "url": url, "login_link": link, "certificate_sha256": fingerprint });
        return output::print(&output::stream_item(&item));
    }
    let mut notes = match &link {
        Some(_) if terminal::is_foreground() => {
            "Open this link. It works once; press Enter for another, or Ctrl-C to stop.\n".to_owned()
        }
        Some(_) => String::new(),
        None => format!("To log in, run `ashlar console login {url}` with your own credential.\n"),
    };
    if let Some(fingerprint) = fingerprint {
        notes += &format!("SHA-256 fingerprint of the certificate: {fingerprint}\n");
    }
    output::prompt(&notes);
    output::print(&format!("{}\n", link.unwrap_or(url)))
}

fn explain(error: StartError) -> Failure {
    let (exit, hint) = match &error {
        StartError::Listen { .. } => (Exit::Failed, "choose another address with --port or --listen"),
        StartError::TlsRequired(_) => (Exit::Usage, "remove --no-tls, or listen on 127.0.0.1"),
        StartError::UrlRequired(_) | StartError::Url(_) => {
            (Exit::Usage, "add the address that users open, such as --url https://console.example:4480")
        }
        StartError::Tls(_) => (Exit::Failed, "check --tls-certificate and --tls-key"),
        StartError::Unavailable(_) => {
            (Exit::Unavailable, "check that ashlard is running, or set --api to a socket or credential file")
        }
        StartError::Rejected(_) => (Exit::Precondition, "create another with `ashlar credential create`"),
        StartError::ConsoleRoleRequired => (
            Exit::Precondition,
            "create one with `ashlar credential create --role console` and pass it as --api",
        ),
        StartError::UserRoleRequired => (Exit::Precondition, "add --listen, or use your own credential"),
    };
    Failure::new(exit, ACTION, error).hint(hint)
}
