//! User-space instructions per request, which callgrind counts on the only data core of each daemon.
//!
//! The devices are loop devices, because a write to a memory device completes at once and is hardly ever suspended.
//! The profiles of the primary are kept in `target/bench/callgrind`, for `callgrind_annotate` or KCachegrind.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{io, thread};

use ashlar_tests::cluster::NO_GRAY_FAILURE_DETECTION;
use ashlar_tests::command::succeed;
use ashlar_tests::loop_device::LoopDevice;
use ashlar_tests::testbed::{Build, Endpoint, Pair, Server, pools};
use tempfile::TempDir;

use crate::report::{Goal, row};
use crate::{Settings, threads};

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/scripts");
const PROFILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/bench/callgrind");
/// The CPU of the daemons and the load generator.
const SHARED_CPU: &str = "0";
/// Polling would add instructions that depend on timing.
const CORES: &str = "count = 1\npin = false\nspin_us = 0";
/// Small, because everything is slow under Valgrind. In a smaller volume, many writes in flight would overlap.
const VOLUME_MIB: u64 = 64;
/// The devices are sparse. Their size determines that of the journal, and so how rare checkpoints are.
const DEVICE_MIB: u64 = 256 << 10;
/// The instructions of any request, as a ratio to the baseline's.
const RATIO_GOAL: Goal = Goal::AtMost(1.03);

/// Where the two replicas of each volume are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Placement {
    Local,
    /// The devices of the other placements have no volatile cache.
    LocalWithCaches,
    TwoNodes,
}

/// What a case runs its load on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Subject {
    Plain,
    /// A volume with a snapshot, after all its blocks have been overwritten once.
    WithSnapshot,
    /// Two volumes on the same devices, each with the full load.
    Competing,
    Encrypted,
}

/// Random requests from one host queue.
#[derive(Debug, Clone, Copy)]
struct Load {
    operation: &'static str,
    kib: u32,
    depth: u32,
}

impl Load {
    const fn writes(depth: u32) -> Self {
        Self { operation: "write", kib: 4, depth }
    }

    const fn reads(depth: u32) -> Self {
        Self { operation: "read", kib: 4, depth }
    }

    /// Runs the load on all `volumes` at the same time.
    fn run(self, volumes: &[Endpoint], seconds: u64) {
        let Self { operation, kib, depth } = self;
        let arguments = format!(
            "--cpus {SHARED_CPU} --rw {operation} --size {kib}k --depth {depth} --warmup 0s --time {seconds}s"
        );
        thread::scope(|scope| {
            for volume in volumes {
                scope.spawn(|| volume.perf(&arguments));
            }
        });
    }
}

/// A row of the table.
#[derive(Debug)]
struct Case {
    name: &'static str,
    subject: Subject,
    load: Load,
}

const fn case(name: &'static str, subject: Subject, load: Load) -> Case {
    Case { name, subject, load }
}

const LOCAL: &[Case] = &[
    case("local write, depth 1", Subject::Plain, Load::writes(1)),
    case("local write, depth 128", Subject::Plain, Load::writes(128)),
    case("local read, depth 1", Subject::Plain, Load::reads(1)),
    case("local read, depth 128", Subject::Plain, Load::reads(128)),
    case("local write of 128 KiB, depth 8", Subject::Plain, Load { kib: 128, ..Load::writes(8) }),
    case("local write with a snapshot, depth 128", Subject::WithSnapshot, Load::writes(128)),
    case("local write beside a competing volume, depth 128", Subject::Competing, Load::writes(128)),
    case("encrypted write, depth 128", Subject::Encrypted, Load::writes(128)),
];

const LOCAL_WITH_CACHES: &[Case] = &[
    case("write with volatile caches, depth 1", Subject::Plain, Load::writes(1)),
    case("write with volatile caches, depth 128", Subject::Plain, Load::writes(128)),
];

const TWO_NODES: &[Case] = &[
    case("write to two nodes, depth 1", Subject::Plain, Load::writes(1)),
    case("write to two nodes, depth 128", Subject::Plain, Load::writes(128)),
    case("read on two nodes, depth 128", Subject::Plain, Load::reads(128)),
];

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

    fn keyring(&self) -> PathBuf {
        self.directory.path().join("keyring")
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
        let suffix = format!("(lwpid {})", threads::data_threads(server.node.pid())[0]);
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

    /// Returns the instructions per request on all `servers` together. The first is the primary of `volumes`.
    fn cost(&self, settings: &Settings, servers: &[&Server], volumes: &[Endpoint], case: &Case) -> f64 {
        let primary = servers[0];
        case.load.run(volumes, 2);

        // Unlike the report of `ashlar perf`, this includes the requests that are in flight when its time is up.
        let requests_before = primary.volume_operations(case.load.operation);
        for server in servers {
            self.monitor(server, "zero");
        }
        case.load.run(volumes, settings.rounds * settings.seconds);
        let executed: f64 = servers.iter().map(|server| self.instructions(server)).sum();
        self.save_profile(primary, &case.name.replace(',', "").replace(' ', "-"));
        let requests = primary.volume_operations(case.load.operation) - requests_before;
        let in_sync = primary.series("ashlar_volume_replicas", "state=\"in_sync\"");
        assert!(in_sync.iter().all(|replicas| *replicas == 2.0), "a volume became degraded: {in_sync:?}");
        executed / requests
    }

    /// Returns the cost of each case. The first of `servers` is the primary of `plain`, which is named `db`.
    fn measure(
        &self,
        settings: &Settings,
        servers: &[&Server],
        plain: &Endpoint,
        cases: &[&Case],
    ) -> Vec<f64> {
        plain.fill(VOLUME_MIB);
        let subjects = Vec::from_iter(cases.iter().map(|case| self.prepare(servers[0], plain, case.subject)));
        for server in servers {
            self.monitor(server, "instrumentation on");
        }
        // Valgrind now translates all code again, which can stall a node until its replica is evicted.
        Load::writes(128).run(std::slice::from_ref(plain), 3);
        servers[0].wait_until_healthy("db");
        let runs = cases.iter().zip(&subjects);
        runs.map(|(case, volumes)| self.cost(settings, servers, volumes, case)).collect()
    }

    /// Returns the filled volumes of a case, and creates them unless they are `plain`.
    fn prepare(&self, server: &Server, plain: &Endpoint, subject: Subject) -> Vec<Endpoint> {
        let create = |name: &str, options: &str| {
            let options = format!("--size {VOLUME_MIB}m --failure-domain device {options}");
            let volume = server.create_volume(name, &options);
            volume.fill(VOLUME_MIB);
            volume
        };
        match subject {
            Subject::Plain => vec![plain.clone()],
            Subject::Competing => vec![plain.clone(), create("neighbor", "")],
            Subject::WithSnapshot => {
                let volume = create("layered", "");
                succeed(&mut server.cli("snapshot create layered@first"));
                volume.fill(VOLUME_MIB);
                vec![volume]
            }
            Subject::Encrypted => {
                let key = succeed(server.cli("key generate").arg(self.keyring()));
                succeed(&mut server.cli(&format!("key activate {key}")));
                vec![create("secret", "--encrypted")]
            }
        }
    }
}

/// Starts the daemons of `build` on new devices, and returns the cost of each case.
fn measure(
    settings: &Settings,
    build: &Build,
    profiles: &Path,
    placement: Placement,
    cases: &[&Case],
) -> io::Result<Vec<f64>> {
    let devices = [LoopDevice::sparse(DEVICE_MIB)?, LoopDevice::sparse(DEVICE_MIB)?];
    for device in &devices {
        match placement {
            Placement::LocalWithCaches => device.with_cache()?,
            Placement::Local | Placement::TwoNodes => device.without_cache()?,
        }
    }
    let paths = devices.each_ref().map(|device| build.format(device.path(), ""));
    let callgrind = Callgrind::wrap(build, profiles);
    let size = format!("{VOLUME_MIB}m");
    if placement == Placement::TwoNodes {
        let tables = paths.map(|path| format!("{NO_GRAY_FAILURE_DETECTION}{}", pools(1, &[path])));
        let pair = Pair::start(&callgrind.build(), CORES, tables, &size);
        return Ok(callgrind.measure(settings, &[&pair.primary, &pair.secondary], &pair.volume, cases));
    }
    let keyring = callgrind.keyring();
    let tables =
        format!("{NO_GRAY_FAILURE_DETECTION}{}[encryption]\nkeyring = {keyring:?}\n", pools(2, &paths));
    let server = Server::start_cluster(&callgrind.build(), CORES, &tables);
    let volume = server.create_mirror("db", &size);
    Ok(callgrind.measure(settings, &[&server], &volume, cases))
}

fn compare(settings: &Settings, placement: Placement, cases: &[Case]) -> io::Result<()> {
    let cases = Vec::from_iter(cases.iter().filter(|case| case.name.contains(&settings.only)));
    if cases.is_empty() {
        return Ok(());
    }
    let profiles = Path::new(PROFILES);
    let counts = measure(settings, &Build::current(), profiles, placement, &cases)?;
    let Some(baseline) = settings.baseline.clone().map(Build) else {
        for (case, count) in cases.iter().zip(counts) {
            row(&format!("{}: instructions", case.name), count.round(), Goal::None, "");
        }
        return Ok(());
    };
    let baseline_counts = measure(settings, &baseline, &profiles.join("baseline"), placement, &cases)?;
    for ((case, count), baseline_count) in cases.iter().zip(counts).zip(baseline_counts) {
        let figure = format!("{}: instructions ÷ baseline", case.name);
        let details = format!("{count:.0} ÷ {baseline_count:.0}");
        row(&figure, count / baseline_count, RATIO_GOAL, &details);
    }
    Ok(())
}

pub(crate) fn run(settings: &Settings) -> io::Result<()> {
    compare(settings, Placement::Local, LOCAL)?;
    compare(settings, Placement::LocalWithCaches, LOCAL_WITH_CACHES)?;
    compare(settings, Placement::TwoNodes, TWO_NODES)
}
