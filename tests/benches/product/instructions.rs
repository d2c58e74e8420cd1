//! User-space instructions per 4 KiB request, which callgrind counts on the only data core of each node.
//!
//! The profiles of the primary are kept in `target/bench/callgrind`, for `callgrind_annotate` or KCachegrind.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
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
const PROFILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/bench/callgrind");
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
    /// Where to keep the profiles.
    profiles: PathBuf,
}

impl Callgrind {
    fn wrap(build: &Build, profiles: &Path) -> Self {
        // A first download would count against the time that a daemon may take to start.
        succeed(Command::new(format!("{SCRIPTS}/conda-program")).args(["--path", "valgrind"]));
        fs::create_dir_all(profiles).expect("create directory");
        let directory = tempfile::tempdir().expect("create directory");
        let callgrind = Self { directory, profiles: profiles.to_owned() };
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

    /// Returns Valgrind's number of the data core's thread.
    fn data_core(&self, server: &Server) -> u32 {
        // The line has the form "Thread 4: status = VgTs_Runnable (lwpid 25429)".
        let suffix = format!("(lwpid {})", threads::data_cores(server.node.pid())[0]);
        let scheduler = self.monitor(server, "v.info scheduler");
        let line = scheduler.lines().find(|line| line.ends_with(&suffix)).expect("find the data core");
        line.split([' ', ':']).nth(1).and_then(|number| number.parse().ok()).expect("find the thread number")
    }

    /// Returns the instructions that the data core has executed since the counts were reset.
    fn instructions(&self, server: &Server) -> f64 {
        let prefix = format!("events-{}: ", self.data_core(server));
        let status = self.monitor(server, "status internal");
        let count = status.lines().find_map(|line| line.strip_prefix(&prefix));
        count.expect("find the instruction count").trim().parse().expect("parse the instruction count")
    }

    /// Saves the data core's profile since the counts were reset, in the file `name`.
    fn save_profile(&self, server: &Server, name: &str) {
        self.monitor(server, "dump");
        // Callgrind writes `profile-PID.DUMP-THREAD` for each thread.
        let prefix = format!("profile-{}.", server.node.pid());
        let suffix = format!("-{:02}", self.data_core(server));
        for entry in fs::read_dir(self.directory.path()).expect("list profiles").flatten() {
            let file = entry.file_name().to_string_lossy().into_owned();
            if file.starts_with(&prefix) && file.ends_with(&suffix) {
                fs::copy(entry.path(), self.profiles.join(name)).expect("copy profile");
                fs::remove_file(entry.path()).expect("remove profile");
            }
        }
    }

    /// Returns the instructions per request of the kind `rw`, on all `servers` together.
    fn cost(&self, settings: &Settings, servers: &[&Server], volume: &Endpoint, rw: &str) -> f64 {
        let primary = servers[0];
        primary.wait_until_healthy("db");
        let load = format!("--cpus {SHARED_CPU} --rw {rw} --depth 128 --warmup 0s");
        volume.perf(&format!("{load} --time 2s"));

        // Unlike the report of `ashlar perf`, this includes the requests that are in flight when its time is up.
        let label = format!("operation=\"{rw}\"");
        let requests_before = total(primary, "ashlar_volume_operations_total", &label);
        for server in servers {
            self.monitor(server, "zero");
        }
        volume.perf(&format!("{load} --time {}s", settings.rounds * settings.seconds));
        let executed: f64 = servers.iter().map(|server| self.instructions(server)).sum();
        let requests = total(primary, "ashlar_volume_operations_total", &label) - requests_before;
        assert!(
            total(primary, "ashlar_volume_replicas", "state=\"in_sync\"") == 2.0,
            "the volume became degraded during the measurement"
        );
        self.save_profile(primary, rw);
        executed / requests
    }

    /// Measures a volume whose primary is the first of `servers`.
    fn measure(&self, settings: &Settings, servers: &[&Server], volume: &Endpoint) -> Costs {
        volume.fill(VOLUME_MIB);
        for server in servers {
            self.monitor(server, "instrumentation on");
        }
        // Valgrind now translates all code again, which can stall a node until its replica is evicted.
        volume.perf(&format!("--cpus {SHARED_CPU} --rw write --depth 128 --warmup 0s --time 5s"));
        let write = self.cost(settings, servers, volume, "write");
        let read = self.cost(settings, servers, volume, "read");
        Costs { write, read }
    }
}

fn local_mirror(settings: &Settings, callgrind: &Callgrind) -> Costs {
    let tables = format!("{NO_GRAY_FAILURE_DETECTION}{}", pools(2, &MEMORY_DEVICES));
    let server = Server::start_cluster(&callgrind.build(), CORES, &tables);
    let volume = server.create_mirror("db", &format!("{VOLUME_MIB}m"));
    callgrind.measure(settings, &[&server], &volume)
}

fn two_nodes(settings: &Settings, callgrind: &Callgrind) -> Costs {
    let tables = MEMORY_DEVICES.map(|device| format!("{NO_GRAY_FAILURE_DETECTION}{}", pools(1, &[device])));
    let pair = Pair::start(&callgrind.build(), CORES, tables, &format!("{VOLUME_MIB}m"));
    callgrind.measure(settings, &[&pair.primary, &pair.secondary], &pair.volume)
}

fn report(placement: &str, rw: &str, count: f64, baseline: Option<f64>) {
    let figure = format!("{placement}, depth 128: user-space instructions per {rw}");
    match baseline {
        Some(baseline) => {
            let details = format!("{count:.0} ÷ {baseline:.0}");
            row(&format!("{figure} ÷ baseline"), count / baseline, Goal::AtMost(1.03), &details);
        }
        None => row(&figure, count.round(), Goal::None, ""),
    }
}

fn compare(settings: &Settings, placement: &str, measure: fn(&Settings, &Callgrind) -> Costs) {
    let profiles = Path::new(PROFILES).join(placement.replace(' ', "-"));
    let baseline = settings.baseline.clone().map(|directory| {
        let callgrind = Callgrind::wrap(&Build(directory), &profiles.join("baseline"));
        measure(settings, &callgrind)
    });
    let costs = measure(settings, &Callgrind::wrap(&Build::current(), &profiles));
    report(placement, "write", costs.write, baseline.as_ref().map(|baseline| baseline.write));
    report(placement, "read", costs.read, baseline.as_ref().map(|baseline| baseline.read));
}

pub(crate) fn run(settings: &Settings) {
    compare(settings, "local mirror", local_mirror);
    compare(settings, "two nodes", two_nodes);
}
