//! A local console whose node fails.

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{succeed, wait_until};
use ashlar_tests::console::{Console, Visitor};

use super::fixture::{CREATE_VOLUME, assert_escaped, attack, audited_creation, run, volume_inputs};

fn temporary_credentials(cluster: &Cluster) -> usize {
    run(cluster, "credential list").matches("temporary-console-").count()
}

/// Waits until the overview shows `text`, and nothing that is only the last known state.
fn wait_for_current(user: &Visitor, text: &str) {
    wait_until(&format!("the overview is current and shows {text}"), || {
        let page = user.get("/").body;
        page.contains(text) && !page.contains("Last known")
    });
}

#[test]
fn console_outlives_its_node_and_the_quorum() {
    let mut cluster = Cluster::start(3);
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    let mut second = Console::local(&cluster.nodes[0]);
    wait_until("both consoles can reach the other nodes", || temporary_credentials(&cluster) == 2);
    second.stop();
    assert_eq!(temporary_credentials(&cluster), 1);
    let listing = run(&cluster, "credential list");
    let name = listing.split_whitespace().find(|word| word.starts_with("temporary-console-"));
    run(&cluster, &format!("credential delete {}", name.expect("the credential is listed")));
    wait_until("the console replaces its deleted credential", || temporary_credentials(&cluster) == 1);
    let check = cluster.command(&["cluster", "check"]).output().expect("run command");
    assert!(!String::from_utf8_lossy(&check.stdout).contains("CredentialExpiring"));

    // A single node cannot enter maintenance.
    run(&cluster, &format!("node start-maintenance c --reason {}", attack("reason")));
    assert_escaped(&user.crawl(), &["reason"]);
    user.wait_for("/", "href=\"/actions/end-maintenance?node=");
    run(&cluster, "node end-maintenance c");

    // A frozen node keeps its socket open.
    cluster.nodes[0].suspend().expect("suspend node");
    wait_for_current(&user, "NodeDown");
    user.submit(CREATE_VOLUME, &volume_inputs("during"));
    let record = audited_creation(&cluster.nodes, "during");
    assert!(record.contains("principal=\"credential:temporary-console-"), "{record}");

    cluster.nodes[0].resume().expect("resume node");
    wait_until("the node has a quorum again", || {
        cluster.command(&["credential", "list"]).output().expect("run command").status.success()
    });
    user.submit(CREATE_VOLUME, &volume_inputs("after"));
    let record = audited_creation(&cluster.nodes, "after");
    assert!(record.contains("principal=\"uid:"), "{record}");

    cluster.nodes[0].crash().expect("kill node");
    let create = ["volume", "create", "unseen", "--size", "8M", "--replicas", "1"];
    wait_for_current(&user, "NodeDown");
    succeed(&mut cluster.command_on(1, &create));
    user.wait_for("/volumes", "unseen");

    cluster.nodes[1].crash().expect("kill node");
    user.wait_for("/", "NoLeader");
    user.wait_for("/volumes", "Last known");
    user.wait_for("/volumes", "aria-describedby=\"no-quorum\"");
    let page = user.get("/volumes").body;
    assert!(page.contains("id=\"no-quorum\"") && !page.contains("href=\"/actions/"), "{page}");
    let fields = user.fill(CREATE_VOLUME, &volume_inputs("late"));
    let refusal = user.post(CREATE_VOLUME, &fields, &[("origin", &console.origin)]).body;
    assert!(refusal.contains("was not sent: the control plane has no quorum"), "{refusal}");

    cluster.nodes[2].crash().expect("kill node");
    user.wait_for("/volumes", "failed to connect");
    let page = user.get("/volumes").body;
    assert!(page.contains("Last known") && page.contains("unseen"), "{page}");
}
