//! Starts the daemon under test and reads its data core's counters.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;
use ashlar_tests::{built, cluster, metrics};

use crate::Settings;
use crate::error::{BenchError, io};
use crate::load::{self, split_args};

/// NQN of the benchmark subsystem.
pub(crate) const SUBSYSTEM: &str = "nqn.2026-01.io.ashlar:bench";

/// A daemon with one data core.
pub(crate) struct Daemon {
    node: Node,
    address: SocketAddr,
    metrics: SocketAddr,
    ashlar: PathBuf,
}

/// A sample of the data core's counters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CoreTime {
    /// Busy time in seconds, excluding sleeping and polling.
    pub(crate) busy_s: f64,
    /// Number of io_uring system calls.
    pub(crate) system_calls: f64,
}

/// A load that keeps connections open until it is dropped.
pub(crate) struct IdleHost(Child);

impl Drop for IdleHost {
    fn drop(&mut self) {
        // The process may already have exited, but must still be reaped.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Daemon {
    /// Starts a daemon that exports `namespaces`, given as `[[subsystem.namespace]]` TOML tables.
    pub(crate) fn start(settings: &Settings, namespaces: &str) -> Result<Self, BenchError> {
        let subsystem = format!("[[subsystem]]\nnqn = \"{SUBSYSTEM}\"\nallow_any_host = true\n{namespaces}");
        Self::start_serving(settings, &subsystem)
    }

    /// Starts a one-node cluster with a 1 GiB mirrored volume on `pools`, given as TOML tables. Also returns the
    /// volume's subsystem NQN.
    pub(crate) fn start_with_volume(settings: &Settings, pools: &str) -> Result<(Self, String), BenchError> {
        let daemon = Self::start_serving(settings, &format!("[cluster]\nlisten = \"127.0.0.1:0\"\n{pools}"))?;
        let subsystem = cluster::create_mirror(&daemon.node, "1G");
        Ok((daemon, subsystem))
    }

    fn start_serving(settings: &Settings, exports: &str) -> Result<Self, BenchError> {
        let ports = free_ports(2).map_err(io("looking for free ports"))?;
        let (address, metrics) = (ports[0], ports[1]);
        let node = Node::start(&[address, metrics], |directory| {
            format!(
                "[cores]\ncpus = [{}]\n[log]\nlevel = \"warn\"\n[metrics]\nlisten = \"{metrics}\"\n\
                 [[portal]]\nlisten = \"{address}\"\n[state]\ndirectory = \"{}\"\n{exports}",
                settings.target_cpu,
                directory.join("state").display()
            )
        })?;
        Ok(Self { node, address, metrics, ashlar: built::binary("ashlar")? })
    }

    /// Returns the daemon's CPU time in seconds.
    pub(crate) fn cpu_seconds(&self) -> Result<f64, BenchError> {
        Ok(self.node.cpu_seconds()?)
    }

    /// Runs `ashlar perf` against the benchmark subsystem.
    pub(crate) fn perf(&self, settings: &Settings, arguments: &str) -> Result<serde_json::Value, BenchError> {
        self.perf_on(SUBSYSTEM, settings, &format!("--time {}s {arguments}", settings.seconds))
    }

    /// Runs `ashlar perf` against `subsystem`. `arguments` must set the duration.
    pub(crate) fn perf_on(
        &self,
        subsystem: &str,
        settings: &Settings,
        arguments: &str,
    ) -> Result<serde_json::Value, BenchError> {
        let mut all = split_args("perf -o json --warmup 500ms");
        all.extend(split_args(&format!(
            "--address {} --subsystem {subsystem} --cpus {}",
            self.address, settings.load_cpu
        )));
        all.extend(split_args(arguments));
        load::json("ashlar perf", &self.ashlar, &all)
    }

    /// Starts a load that only keeps `queues` I/O queues connected, one read per second over all of them.
    pub(crate) fn hold_connections(
        &self,
        settings: &Settings,
        queues: usize,
    ) -> Result<IdleHost, BenchError> {
        let arguments = format!(
            "perf --address {} --subsystem {SUBSYSTEM} --nsid 1 --rw read --depth 1 --rate 1 --time 300s \
             --queues {queues} --cpus {}",
            self.address, settings.load_cpu
        );
        let child = Command::new(&self.ashlar)
            .args(split_args(&arguments))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .map_err(io("starting ashlar perf"))?;
        Ok(IdleHost(child))
    }

    /// Reads the core's counters from the metrics.
    pub(crate) fn core_time(&self) -> Result<CoreTime, BenchError> {
        Ok(CoreTime {
            busy_s: self.metric("ashlar_core_time_seconds_total", "state=\"busy\"")?,
            system_calls: self.metric("ashlar_core_syscalls_total", "")?,
        })
    }

    /// Returns the sum of a metric over all series whose labels contain `label`.
    pub(crate) fn metric(&self, name: &str, label: &str) -> Result<f64, BenchError> {
        let text = metrics::scrape(self.metrics).map_err(io("reading the daemon's metrics"))?;
        let values: Vec<f64> = text
            .lines()
            .filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])))
            .filter(|line| line.contains(label))
            .filter_map(|line| line.rsplit(' ').next()?.parse().ok())
            .collect();
        if values.is_empty() {
            return Err(BenchError::Output { program: "ashlard's /metrics", expected: name.to_owned() });
        }
        Ok(values.iter().sum())
    }
}
