//! Entry point of the Ashlar daemon.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use ashlar_node::cluster::ClusterError;
use ashlar_node::config::{Config, ConfigArgs, ConfigSource, EXAMPLE, LogFormat};
use ashlar_node::dev::{self, DevArgs};
use ashlar_node::node::{Addresses, Node, NodeError};
use ashlar_node::notify::{self, NotifyState};
use ashlar_node::platform::devices::check_devices;
use ashlar_node::quorum_recovery::{self, RecoverArgs};
use ashlar_node::signals::{Request, Signals};
use ashlar_node::state_directory::StateDirectory;
use ashlar_node::{cluster, limits, log, traces};
use ashlar_volume::{MissingDevices, RestoreSettings};
use clap::{Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::{Pid, Signal};

/// Exit status if the state directory belongs to another version (`EX_CONFIG` in sysexits.h). A restart cannot help, so
/// the systemd unit lists it in `RestartPreventExitStatus`.
const EXIT_INCOMPATIBLE_STATE: u8 = 78;

/// Ashlar storage node: exports volumes to hosts over NVMe/TCP.
///
/// SIGHUP reloads the configuration. SIGTERM and SIGINT shut the node down.
#[derive(Parser)]
#[command(version, name = "ashlard", args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Subcommands>,
    #[command(flatten)]
    config: ConfigArgs,
    /// Validate the configuration and the state directory's version, and exit
    #[arg(long)]
    check: bool,
    /// Print an example configuration and exit
    #[arg(long, conflicts_with_all = ["config", "check"])]
    print_example_config: bool,
    /// Restore lost node state from the devices even if some are missing or outdated; newer data may be lost
    #[arg(long)]
    accept_missing_devices: bool,
    /// Restore a lost state directory from these devices, which need not be in the configuration
    #[arg(long, value_name = "DEVICE", num_args = 1.., value_parser = |path: &str| std::path::absolute(path))]
    restore_from: Vec<PathBuf>,
    /// Log format (overrides the configuration)
    #[arg(short = 'o', long = "output", value_name = "FORMAT")]
    output: Option<LogFormat>,
    /// Exit when this parent process exits
    #[arg(long, value_name = "PID", hide = true)]
    exit_with_parent: Option<i32>,
}

#[derive(Subcommand)]
enum Subcommands {
    Dev(DevArgs),
    /// Offline control plane maintenance (the node must be stopped)
    #[command(subcommand)]
    Control(ControlCommand),
    /// Access a backup target for the parent process
    #[command(name = cluster::TRANSFER_COMMAND, hide = true)]
    Transfer,
}

#[derive(Subcommand)]
enum ControlCommand {
    Recover(RecoverArgs),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // State files contain private keys, and device files contain user data.
    rustix::process::umask(Mode::from_raw_mode(0o077));
    match &arguments.command {
        Some(Subcommands::Dev(args)) => return run_dev_cluster(args),
        Some(Subcommands::Control(ControlCommand::Recover(args))) => {
            return match quorum_recovery::run(args) {
                Ok(text) => print(&text),
                Err(error) => {
                    eprintln!("{error}");
                    ExitCode::FAILURE
                }
            };
        }
        Some(Subcommands::Transfer) => ashlar_transfer::run_worker(),
        None => {}
    }
    if let Some(parent) = arguments.exit_with_parent
        && !exit_with_parent(parent)
    {
        return ExitCode::FAILURE;
    }
    if arguments.print_example_config {
        return print(EXAMPLE);
    }
    let source = arguments.config.source();
    let config = match source.load() {
        Ok(config) => config,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    if arguments.check {
        // Other errors are left to the start: the user who checks need not have access to the directory.
        if let Err(error) = StateDirectory::check_version(&config.state_directory)
            && error.is_other_version()
        {
            eprintln!("{error}");
            return ExitCode::from(EXIT_INCOMPATIBLE_STATE);
        }
        // Only warnings: the node can run with a missing device or address, which may appear later.
        for problem in check_devices(&config.pools) {
            eprintln!("warning: {problem}");
        }
        for problem in cluster::check_addresses(&config) {
            eprintln!("warning: {problem}");
        }
        return print(&format!("{source} is valid\n"));
    }
    let missing_devices =
        if arguments.accept_missing_devices { MissingDevices::Accept } else { MissingDevices::Reject };
    let restore = RestoreSettings { devices: arguments.restore_from.clone(), missing_devices };
    let name = cluster::node_name(&config.cluster);
    let exporter = config.traces.as_ref().map(|settings| traces::start_exporter(settings, name));
    let running_exporter = exporter.as_ref().and_then(|started| started.as_ref().ok());
    let level = log::start(config.log, arguments.output, running_exporter);
    if let Some(Err(error)) = &exporter {
        tracing::error!(%error, "failed to start trace export; continuing without it");
    }
    let exit = serve(&source, &config, level, restore);
    drop(exporter);
    log::finish();
    exit
}

/// Requests SIGTERM when the parent process exits. Returns false if it has already exited.
fn exit_with_parent(parent: i32) -> bool {
    let result = rustix::process::set_parent_process_death_signal(Some(Signal::TERM));
    result.is_ok() && Pid::as_raw(rustix::process::getppid()) == parent
}

/// Runs `ashlard dev` until a stop signal arrives.
fn run_dev_cluster(args: &DevArgs) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let outcome = match runtime {
        // A failed write to standard output must not stop the cluster.
        Ok(runtime) => runtime
            .block_on(dev::run(args, |text| {
                let _ = print(text);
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

/// Creates the failover runtime and runs the node on it.
fn serve(
    source: &ConfigSource,
    config: &Config,
    level: log::LevelHandle,
    restore: RestoreSettings,
) -> ExitCode {
    limits::raise(&config.cores);
    limits::raise_priority();
    limits::resist_memory_pressure();
    // One worker is enough for the traffic between members, and leaves the CPUs to the data cores.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "failed to start failover runtime");
            return ExitCode::FAILURE;
        }
    };
    match tokio::task::LocalSet::new().block_on(&runtime, run(source, config, level, restore)) {
        Ok(()) => {
            tracing::info!("stopped");
            ExitCode::SUCCESS
        }
        Err(error) => {
            tracing::error!("{error}");
            match error {
                NodeError::Cluster(ClusterError::Directory(error)) if error.is_other_version() => {
                    ExitCode::from(EXIT_INCOMPATIBLE_STATE)
                }
                _ => ExitCode::FAILURE,
            }
        }
    }
}

/// Writes to standard output without panicking on a closed pipe or full disk.
fn print(text: &str) -> ExitCode {
    let mut output = std::io::stdout();
    match output.write_all(text.as_bytes()).and_then(|()| output.flush()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("failed to write to standard output: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Starts the node and handles signals until shutdown.
async fn run(
    source: &ConfigSource,
    config: &Config,
    level: log::LevelHandle,
    restore: RestoreSettings,
) -> Result<(), NodeError> {
    // Install handlers first, so that a signal cannot kill the process partway through startup.
    let mut signals = Signals::listen().map_err(NodeError::Signals)?;
    if let Some(settings) = &config.traces {
        traces::sample_writes(settings);
    }
    let (node, addresses) = Node::start(source, config, level, restore).await?;
    report_ready(&addresses, config);
    while signals.next().await == Request::Reload {
        // A reload waits for every data core, which can hang. Shutdown must still work.
        tokio::select! {
            () = node.reload() => {}
            () = signals.stop() => break,
        }
    }
    tracing::info!("stopping; send a second signal to exit immediately");
    notify::send(NotifyState::Stopping);
    tokio::select! {
        result = node.stop() => result,
        () = signals.stop() => {
            tracing::warn!("exiting immediately");
            log::finish();
            std::process::exit(1);
        }
    }
}

/// Logs the `ready` line and notifies systemd.
fn report_ready(addresses: &Addresses, config: &Config) {
    let portals = addresses.portals.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
    let metrics = addresses.metrics.map_or_else(|| "off".to_owned(), |address| address.to_string());
    let cluster = addresses.cluster.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",");
    let cores = config.cores.cpus.len();
    let version = env!("CARGO_PKG_VERSION");
    tracing::info!(portals, metrics, cluster, cores, version, "ready");
    notify::send(NotifyState::Ready);
}
