//! The tables of list commands, in a pipe and on a terminal.

use std::process::Command;

use ashlar_tests::built;
use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{succeed, wait_until};

fn run(cluster: &Cluster, line: &str) -> String {
    cluster.run(&Vec::from_iter(line.split(' ')))
}

/// Runs a command on a pseudoterminal with 80 columns.
fn run_on_terminal(cluster: &Cluster, line: &str) -> String {
    let mut script = Command::new("script");
    script.args([
        "--quiet",
        "--return",
        "--command",
        &format!("stty cols 80 rows 24; \"$ASHLAR\" {line}"),
        "/dev/null",
    ]);
    script.env("ASHLAR", built::binary("ashlar").expect("build binary"));
    script.env("ASHLAR_API", cluster.nodes[0].directory().join("state/api.sock"));
    succeed(&mut script)
}

/// Returns the words of the first line that has the word `name`, separated by single spaces.
fn row(table: &str, name: &str) -> String {
    let mut rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    rows.find(|words| words.contains(&name)).unwrap_or_else(|| panic!("{name} in {table}")).join(" ")
}

#[test]
fn long_name_folds_no_row_in_a_pipe_and_only_its_own_on_a_terminal() {
    let cluster = Cluster::start(1);
    let long = "x".repeat(63);
    for name in ["db", &long] {
        run(&cluster, &format!("volume create {name} --size 16m --replicas 1"));
        cluster.wait_until_healthy(name);
        run(&cluster, &format!("snapshot create {name}@daily"));
    }
    for (line, later_cell) in
        [("volume list", "healthy"), ("replica list", "in sync"), ("snapshot list", "ready")]
    {
        // A primary that is slow to answer makes the status unknown for one call.
        wait_until(&format!("{line} has one line per row"), || run(&cluster, line).lines().count() == 3);

        let mut shown = String::new();
        wait_until(&format!("the short row of {line} has {later_cell}"), || {
            shown = run_on_terminal(&cluster, line);
            let short_row = shown.lines().skip(1).find(|line| line.contains(" db"));
            short_row.is_some_and(|line| line.contains(later_cell))
        });
        assert!(shown.lines().all(|line| line.chars().count() <= 80) && shown.contains(&long), "{shown}");
    }

    run(&cluster, "volume grant db nqn.2026-01.com.example:web1");
    let mut listed = String::new();
    wait_until("both volumes are healthy", || {
        listed = run(&cluster, "volume list");
        ["db", &long].iter().all(|name| row(&listed, name).contains(" healthy 1/1 "))
    });
    assert!(
        row(&listed, "db").ends_with("healthy 1/1 a nqn.2026-01.com.example:web1 (not connected)"),
        "{listed}"
    );
    assert!(row(&listed, &long).ends_with("healthy 1/1 a -"), "{listed}");
}

#[test]
fn volume_list_counts_only_the_replicas_that_are_usable() {
    let mut cluster = Cluster::start(2);
    run(&cluster, "volume create db --size 16m --replicas 2");
    cluster.wait_until_healthy("db");
    run(&cluster, "volume move db a");
    wait_until("both replicas are counted", || run(&cluster, "volume list").contains(" 2/2 "));
    cluster.nodes[1].crash().expect("kill node");
    wait_until("one replica is counted", || run(&cluster, "volume list").contains(" 1/2 "));
}
