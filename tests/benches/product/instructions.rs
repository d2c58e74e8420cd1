//! User-space instructions per 4 KiB request, which callgrind counts on the only data core of each node.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::command::succeed;
use ashlar_tests::testbed::{Build, Endpoint, Pair, Server, pools};
use tempfile::TempDir;

use crate::counts::{SHARED_CPU, total};
use crate::cpu_cost::MEMORY_DEVICES;
use crate::report::{Goal, row};
use crate::{Settings, threads};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/scripts");
/// Polling would add instructions that depend on timing.
const CORES: &str = "count = 1\npin = false\nspin_us = 0";
/// Small, because everything is slow under Valgrind. In a smaller volume, many writes in flight would overlap.
const VOLUME_MIB: u64 = 64;

/// Instructions per request, on all nodes together.
#[derive(Debug)]
struct Costs {
    write: f64,
    read: f64,
}

/// A copy of a build whose `ashlard` runs under callgrind.
#[derive(Debug)]
struct Callgrind {
    /// Holds the wrapper for `ashlard` and the files that Valgrind creates.
    directory: TempDir,
}

impl Callgrind {
    fn wrap(build: &Build) -> Self {
        // A first download would count against the time that a daemon may take to start.
        succeed(Command::new(format!("{SCRIPTS}/conda-program")).args(["--path", "valgrind"]));
        let callgrind = Self { directory: tempfile::tempdir().expect("create directory") };
        let directory = callgrind.directory.path();
        let binaries = build.0.canonicalize().expect("find binaries");
        let script = format!(
            "#!/bin/sh\nexec taskset --cpu-list {SHARED_CPU} '{SCRIPTS}/callgrind' --instr-atstart=no \
             --separate-threads=yes --fair-sched=yes '--callgrind-out-file={}/profile-%p' '{}' '{}/ashlard' \"$@\"\n",
            directory.display(),
            callgrind.vgdb_prefix(),
            binaries.display(),
        );
        let wrapper = directory.join("ashlard");
        fs::write(&wrapper, script).expect("write wrapper");
        fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).expect("make wrapper executable");
        symlink(binaries.join("ashlar"), directory.join("ashlar")).expect("link the CLI");
        callgrind
    }

    fn build(&self) -> Build {
        Build(self.directory.path().to_owned())
    }

    /// Returns the option that tells Valgrind and `vgdb` where their pipes are.
    fn vgdb_prefix(&self) -> String {
        format!("--vgdb-prefix={}/vgdb", self.directory.path().display())
    }

    /// Runs one of Valgrind's monitor commands and returns its output.
    fn monitor(&self, server: &Server, command: &str) -> String {
        let mut vgdb = Command::new(format!("{SCRIPTS}/conda-program"));
        vgdb.arg("vgdb").arg(self.vgdb_prefix()).arg(format!("--pid={}", server.node.pid()));
        succeed(vgdb.args(command.split_whitespace()))
    }

    /// Returns the instructions that the data core has executed since the instrumentation was turned on.
    fn instructions(&self, server: &Server) -> f64 {
        // Valgrind has its own thread numbers: "Thread 4: status = VgTs_Runnable (lwpid 25429)".
        let suffix = format!("(lwpid {})", threads::data_cores(server.node.pid())[0]);
        let scheduler = self.monitor(server, "v.info scheduler");
        let line = scheduler.lines().find(|line| line.ends_with(&suffix)).expect("find the data core");
        let number = line.split([' ', ':']).nth(1).expect("find the thread number");

        let prefix = format!("events-{number}: ");
        let status = self.monitor(server, "status internal");
        let count = status.lines().find_map(|line| line.strip_prefix(&prefix));
        count.expect("find the instruction count").trim().parse().expect("parse the instruction count")
    }

    /// Measures a volume whose primary is the first of `servers`.
    fn measure(&self, settings: &Settings, servers: &[&Server], volume: &Endpoint) -> Costs {
        volume.fill(VOLUME_MIB);
        for server in servers {
            self.monitor(server, "instrumentation on");
        }
        // Valgrind now translates all code again, which can stall a node until its replica is evicted.
        volume.perf(&format!("--cpus {SHARED_CPU} --rw write --depth 128 --warmup 0s --time 5s"));
        servers[0].wait_until_healthy("db");
        let instructions = || servers.iter().map(|server| self.instructions(server)).sum::<f64>();
        let cost = |rw: &str| {
            // Unlike the report of `ashlar perf`, this includes the requests that are in flight when its time is up.
            let label = format!("operation=\"{rw}\"");
            let requests = || total(servers[0], "ashlar_volume_operations_total", &label);
            let load = format!("--cpus {SHARED_CPU} --rw {rw} --depth 128 --warmup 0s");
            volume.perf(&format!("{load} --time 2s"));
            let requests_before = requests();
            let instructions_before = instructions();
            volume.perf(&format!("{load} --time {}s", settings.rounds * settings.seconds));
            let executed = instructions() - instructions_before;
            executed / (requests() - requests_before)
        };
        let costs = Costs { write: cost("write"), read: cost("read") };
        assert!(
            total(servers[0], "ashlar_volume_replicas", "state=\"in_sync\"") == 2.0,
            "the volume became degraded during the measurement"
        );
        costs
    }
}

fn local_mirror(settings: &Settings, build: &Build) -> Costs {
    let callgrind = Callgrind::wrap(build);
    let tables = format!("{NO_GRAY_FAILURE_DETECTION}{}", pools(2, &MEMORY_DEVICES));
    let server = Server::start_cluster(&callgrind.build(), CORES, &tables);
    let volume = server.create_mirror("db", &format!("{VOLUME_MIB}m"));
    callgrind.measure(settings, &[&server], &volume)
}

fn two_nodes(settings: &Settings, build: &Build) -> Costs {
    let callgrind = Callgrind::wrap(build);
    let tables = MEMORY_DEVICES.map(|device| format!("{NO_GRAY_FAILURE_DETECTION}{}", pools(1, &[device])));
    let pair = Pair::start(&callgrind.build(), CORES, tables, &format!("{VOLUME_MIB}m"));
    callgrind.measure(settings, &[&pair.primary, &pair.secondary], &pair.volume)
}

fn report(placement: &str, costs: &Costs, baseline: &Costs) {
    for (rw, new, old) in [("write", costs.write, baseline.write), ("read", costs.read, baseline.read)] {
        let figure = format!("{placement}, depth 128: user-space instructions per {rw} ÷ baseline");
        row(&figure, new / old, Goal::AtMost(1.03), &format!("{new:.0} ÷ {old:.0}"));
    }
}

pub(crate) fn run(settings: &Settings) {
    let [old, new] = settings.builds().map(|build| local_mirror(settings, &build));
    report("local mirror", &new, &old);
    let [old, new] = settings.builds().map(|build| two_nodes(settings, &build));
    report("two nodes", &new, &old);
}
