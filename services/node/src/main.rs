//! The Ashlar daemon: serves what its configuration names.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ashlar_node::config::{Config, EXAMPLE, LogFormat};
use ashlar_node::dev::{self, DevArgs};
use ashlar_node::node::{Addresses, Node, NodeError};
use ashlar_node::notify::{self, NotifyState};
use ashlar_node::recover::{self, RecoverArgs};
use ashlar_node::signals::{Request, Signals};
use ashlar_node::volumes::{self, MissingDevices};
use ashlar_node::{cluster, limits, log, traces};
use clap::{Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::{Pid, Signal};

/// Serves namespaces to hosts over NVMe/TCP.
///
/// SIGHUP reads the configuration again and applies what changed; SIGTERM and SIGINT end it.
#[derive(Parser)]
#[command(version, name = "ashlard", args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Subcommands>,
    /// The configuration file (TOML; see docs/configuration.md)
    #[arg(long, value_name = "FILE", required_unless_present = "print_example_config")]
    config: Option<PathBuf>,
    /// Only say whether the configuration is valid
    #[arg(long, requires = "config")]
    check: bool,
    /// Print a configuration to start from
    #[arg(long, conflicts_with_all = ["config", "check"])]
    print_example_config: bool,
    /// Go on although the node's state was lost and devices that it counted on are missing: they are lost, too
    #[arg(long, requires = "config")]
    accept_missing_devices: bool,
    /// How to write logs, whatever the configuration says
    #[arg(short = 'o', long = "output", value_name = "FORMAT")]
    output: Option<LogFormat>,
    /// Ends when this process does, which has started it
    #[arg(long, value_name = "PROCESS", requires = "config", hide = true)]
    ends_with: Option<i32>,
}

#[derive(Subcommand)]
enum Subcommands {
    Dev(DevArgs),
    /// The node's member of the control plane, while the node is stopped
    #[command(subcommand)]
    Control(ControlCommand),
}

#[derive(Subcommand)]
enum ControlCommand {
    Recover(RecoverArgs),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Its state has keys, and its devices the data of others.
    rustix::process::umask(Mode::from_raw_mode(0o077));
    match &arguments.command {
        Some(Subcommands::Dev(args)) => return develop(args),
        Some(Subcommands::Control(ControlCommand::Recover(args))) => {
            return match recover::run(args) {
                Ok(text) => say(&text),
                Err(error) => {
                    eprintln!("{error}");
                    ExitCode::FAILURE
                }
            };
        }
        None => {}
    }
    if let Some(parent) = arguments.ends_with
        && !ends_with(parent)
    {
        return ExitCode::FAILURE;
    }
    let Some(path) = arguments.config else { return say(EXAMPLE) };
    let config = match Config::load(&path) {
        Ok(config) => config,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    if arguments.check {
        // No reason to refuse it: volumes do without a device, and it may come.
        volumes::unusable(&config.pools).iter().for_each(|wrong| eprintln!("warning: {wrong}"));
        return say(&format!("{} is valid\n", path.display()));
    }
    let missing = match arguments.accept_missing_devices {
        true => MissingDevices::Accept,
        false => MissingDevices::Refuse,
    };
    let name = cluster::called(config.cluster.as_ref());
    let exporter = config.traces.as_ref().map(|settings| traces::start_exporter(settings, name));
    let level = log::start(config.log, arguments.output, exporter.iter().flatten().next());
    if let Some(Err(error)) = &exporter {
        tracing::error!(%error, "failed to start trace export; continuing without it");
    }
    let exit = serve(&path, &config, level, missing);
    drop(exporter);
    log::finish();
    exit
}

/// Has the kernel ask this process to stop when its parent ends, however that ends. No, if it has ended already.
fn ends_with(parent: i32) -> bool {
    let told = rustix::process::set_parent_process_death_signal(Some(Signal::TERM));
    told.is_ok() && Pid::as_raw(rustix::process::getppid()) == parent
}

/// Runs a cluster until it is asked to stop.
fn develop(args: &DevArgs) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let outcome = match runtime {
        // Who does not read it does without.
        Ok(runtime) => runtime
            .block_on(dev::run(args, |text| {
                say(text);
            }))
            .map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the node until it is asked to stop.
fn serve(path: &Path, config: &Config, level: log::LevelSwitch, missing: MissingDevices) -> ExitCode {
    limits::raise(&config.cores);
    // The control side has little to do; the data cores need the CPUs.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "the control thread could not be started");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(run(path, config, level, missing)) {
        Ok(()) => {
            tracing::info!("stopped");
            ExitCode::SUCCESS
        }
        Err(error) => {
            tracing::error!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Writes to standard output. Whoever reads it may have gone, and its disk may be full.
fn say(text: &str) -> ExitCode {
    let mut output = std::io::stdout();
    match output.write_all(text.as_bytes()).and_then(|()| output.flush()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("writing to standard output: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Serves until it is asked to stop.
async fn run(
    path: &Path,
    config: &Config,
    level: log::LevelSwitch,
    missing: MissingDevices,
) -> Result<(), NodeError> {
    // Before anything is started, so that no signal ends the process half-way.
    let mut signals = Signals::listen().map_err(NodeError::Signals)?;
    if let Some(settings) = &config.traces {
        traces::sample_writes(settings);
    }
    let (mut node, addresses) = Node::start(path, config, level, missing).await?;
    tell_ready(&addresses, node.served(), config);
    loop {
        let request = tokio::select! {
            request = signals.next() => Some(request),
            () = node.devices_came() => None,
        };
        let change = async {
            match request {
                Some(_) => node.reload().await,
                None => node.serve().await,
            }
        };
        if request == Some(Request::Stop) {
            break;
        }
        // A change waits for commands on storage, which may hang: the node must end all the same.
        tokio::select! {
            () = change => {}
            () = signals.stop() => break,
        }
    }
    tracing::info!("stopping; a second signal ends it at once");
    notify::send(NotifyState::Stopping);
    tokio::select! {
        result = node.stop() => result,
        () = signals.stop() => {
            tracing::warn!("ended at once");
            log::finish();
            std::process::exit(1);
        }
    }
}

/// Tells where the node is reached and what it serves: `served` may be less than `config` names.
fn tell_ready(addresses: &Addresses, served: &Config, config: &Config) {
    let portals = addresses.portals.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
    let metrics = addresses.metrics.map_or_else(|| "off".to_owned(), |address| address.to_string());
    let namespaces: usize = served.subsystems.values().map(|subsystem| subsystem.namespaces.len()).sum();
    let cluster = addresses.cluster.map_or_else(|| "off".to_owned(), |address| address.to_string());
    let (cores, subsystems) = (config.cores.cpus.len(), served.subsystems.len());
    let version = env!("CARGO_PKG_VERSION");
    tracing::info!(portals, metrics, cluster, cores, subsystems, namespaces, version, "ready");
    notify::send(NotifyState::Ready);
}
