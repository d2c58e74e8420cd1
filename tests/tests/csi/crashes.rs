//! Kills the node plugin around each external command and checks that a restarted plugin converges. Runs over IPv6.

use ashlar_tests::guest::{Guest, Kernel};
use tonic::Code;

use crate::csi::api;
use crate::csi::fixture::Plugin;
use crate::csi::pods::{claim, expand_volume, mount_capability};
use crate::csi::worker::{Claim, IPV6, Step, Worker, attach, cluster, detach, wait_for};

/// Retries a step until it succeeds, restarting the plugin after each kill. Returns the number of kills.
fn retry_across_kills(worker: &mut Worker, step: Step, claim: &Claim) -> usize {
    worker.run("rm -rf /kills; mkdir /kills");
    let mut kills = 0;
    while let Err(status) = worker.step(step, claim) {
        let now: usize = worker.run("ls /kills | wc -l").parse().expect("value is a number");
        if now > kills {
            kills = now;
            worker.run("rm /csi.sock");
            worker.start_plugin();
        } else {
            assert!([Code::Unavailable, Code::Aborted].contains(&status.code()), "{step:?}: {status:?}");
        }
    }
    kills
}

/// Stages, publishes, expands and removes a volume. Returns the worker's state and the kill count after each step.
fn run_lifecycle(plugin: &Plugin, worker: &mut Worker, name: &str) -> (Vec<String>, Vec<usize>) {
    let claim = claim(plugin, name, 64 << 20, mount_capability("ext4"));
    let host = attach(plugin, &claim);
    let steps = [Step::Stage(&host), Step::Publish, Step::Expand, Step::Unpublish, Step::Unstage];
    let mut states = Vec::new();
    let mut kills = Vec::new();
    for step in steps {
        if matches!(step, Step::Expand) {
            expand_volume(plugin, &claim);
        }
        kills.push(retry_across_kills(worker, step, &claim));
        // Missing paths are connected in the background.
        let paths = if matches!(step, Step::Unstage) { 0 } else { 2 };
        worker.run(&wait_for(&format!("[ $(cat /sys/class/nvme/nvme*/state | grep -c live) = {paths} ]")));
        states.push(worker.run(&format!("volume_state {}", claim.volume)));
    }
    detach(plugin, &claim);
    (states, kills)
}

#[test]
#[ignore = "make test-long: restarts the plugin about 20 times in a guest"]
fn plugin_killed_at_every_step_converges_to_the_same_state() {
    let cluster = cluster(2, IPV6);
    let plugin = Plugin::start(&api(&cluster));
    // QEMU translates the guest's address to another one for the portals than for the API, which uses IPv4.
    let guest = Guest::builder(Kernel::V6_1, "csi-kills");
    let mut worker = Worker::start_with(&cluster, guest, "--without-isolation addresses");
    let (baseline, kills) = run_lifecycle(&plugin, &mut worker, "calm");
    assert_eq!(kills, [0; 5]);
    worker.run("arm_killers");
    let (seen, kills) = run_lifecycle(&plugin, &mut worker, "killed");
    assert_eq!(seen, baseline);
    // One kill before and one after each command. The number of commands in staging depends on the order of the kills.
    assert!(kills[0] >= 10 && kills[1..] == [2, 2, 2, 2], "{kills:?}");
    worker.finish();
}
