//! The `ashlard dev` local cluster.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use ashlar_proto::v1::GetClusterRequest;
use ashlar_proto::v1::cluster_service_client::ClusterServiceClient;
use ashlar_tests::ports::free_port;
use rustix::process::{Pid, Signal, kill_process};

use crate::devices::api;
use crate::replication::eventually;
use crate::volumes::temp_dir;

/// An `ashlard dev` process, stopped gracefully on drop so that its nodes exit too.
struct Dev(Child);

impl Dev {
    fn stop(&mut self) -> bool {
        let id = i32::try_from(self.0.id()).ok().and_then(Pid::from_raw).expect("valid PID");
        // The process may already have exited; its status is checked below.
        let _ = kill_process(id, Signal::TERM);
        self.0.wait().is_ok_and(|status| status.success())
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            self.stop();
        }
    }
}

/// Starts the cluster and waits for the usage hints.
fn start(dir: &Path) -> Dev {
    let cli = ashlar_tests::built::binary("ashlar").expect("build ashlar");
    let process = Command::new(env!("CARGO_BIN_EXE_ashlard"))
        .args(["dev", "--nodes", "2", "--directory"])
        .arg(dir)
        .env("PATH", cli.parent().expect("the binary is in a directory"))
        .stdout(Stdio::piped())
        .spawn()
        .expect("run ashlard");
    let mut dev = Dev(process);
    let output = BufReader::new(dev.0.stdout.take().expect("stdout is piped"));
    let lines: Vec<String> =
        output.lines().map_while(Result::ok).take_while(|line| !line.contains("volume connect")).collect();
    assert!(
        lines.first().is_some_and(|line| line.starts_with("2 nodes are running, each with a")),
        "{lines:?}"
    );
    assert!(lines.iter().any(|line| line.starts_with("Web console: http://127.0.0.1:")), "{lines:?}");
    assert!(is_console_running(dir));
    dev
}

fn is_console_running(dir: &Path) -> bool {
    let arguments = format!("console\0--api\0{}", dir.canonicalize().expect("locate directory").display());
    let processes = fs::read_dir("/proc").expect("list processes").flatten();
    let mut commands =
        processes.filter_map(|process| fs::read_to_string(process.path().join("cmdline")).ok());
    commands.any(|command| command.contains(&arguments))
}

/// Starts the cluster, checks that a second instance is rejected, runs `check`, and stops the cluster.
fn run(dir: &Path, check: impl FnOnce()) {
    let mut dev = start(dir);
    let second = Command::new(env!("CARGO_BIN_EXE_ashlard")).args(["dev", "--directory"]).arg(dir).output();
    let second = second.expect("run ashlard");
    let stderr = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(!second.status.success() && second.stdout.is_empty(), "a second instance must fail: {stderr}");
    assert!(stderr.contains(&format!("is locked by process {}", dev.0.id())), "{stderr}");
    check();
    assert!(dev.stop());
    assert!(!is_console_running(dir));
}

#[test]
fn dev_cluster_persists_between_runs() {
    let dir = temp_dir();
    for number in 1..=2 {
        // Existing configuration files are kept, which lets the test use free ports.
        let portal = free_port().expect("reserve port");
        let cluster = free_port().expect("reserve port");
        let node = dir.path().join(format!("node-{number}"));
        fs::create_dir_all(&node).expect("create directory");
        let state = node.join("state");
        let text = format!(
            "[state]\ndirectory = \"{}\"\n[cores]\ncount = 1\npin = false\n[metrics]\nenabled = false\n\
             [cluster]\nlisten = \"{cluster}\"\nname = \"n{number}\"\n[[portal]]\nlisten = \"{portal}\"\n",
            state.display()
        );
        fs::write(node.join("ashlard.toml"), text).expect("create file");
    }
    for _ in 0..2 {
        run(dir.path(), || {
            let members = || {
                api(&dir.path().join("node-2"), async |channel| {
                    let response =
                        ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await?;
                    Ok(response.into_inner().cluster.unwrap_or_default().members.len())
                })
            };
            assert!(matches!(members(), Ok(2)), "both nodes are members when the banner is printed");
            let pid = fs::read_to_string(dir.path().join("node-2/pid")).expect("read PID file");
            let command = fs::read_to_string(format!("/proc/{}/cmdline", pid.trim())).expect("read cmdline");
            assert!(command.contains("node-2/ashlard.toml"), "{command}");
        });
        assert!(!dir.path().join("node-2/pid").exists(), "the PID file is removed at shutdown");
    }
    // The nodes must exit even if the parent is killed.
    let mut killed = start(dir.path());
    killed.0.kill().expect("kill process");
    killed.0.wait().expect("wait for process");
    for number in 1..=2 {
        let socket = dir.path().join(format!("node-{number}/state/api.sock"));
        eventually("the nodes exit", || UnixStream::connect(&socket), Result::is_err);
    }
    eventually("the console exits", || is_console_running(dir.path()), |is_running| !is_running);
}
