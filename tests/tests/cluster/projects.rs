//! The command line with several projects, for the cluster's administrator and for that of a project.

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{ashlar, succeed, wait_until};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn volumes_with_one_name_are_told_apart_and_a_tenant_needs_no_prefix() {
    let cluster = Cluster::start(1);
    let directory = tempfile::tempdir().expect("create directory");
    let credential = directory.path().join("shop.credential");
    let admin = |line: &str| cluster.run(&words(line));
    let tenant = |line: &str| succeed(ashlar().args(words(line)).env("ASHLAR_API", &credential));

    admin("project create shop --quota 48m");
    let created =
        admin(&format!("credential create boss {} --role admin --project shop", credential.display()));
    assert!(created.contains("project shop"), "{created}");
    tenant("volume create db --size 32m --replicas 1");
    assert!(!admin("volume list").contains("project"), "all volumes are in one project");
    admin("volume show db");

    admin("volume create db --size 16m --replicas 1");
    tenant("volume wait db");
    tenant("snapshot create db@daily");
    assert!(admin("volume list").contains("project"));
    for line in ["snapshot list", "replica list", "volume show", "node show a"] {
        let output = admin(line);
        assert!(output.contains("shop/db"), "{line}: {output}");
    }
    for line in ["volume list", "snapshot list", "replica list db", "replica list shop/db"] {
        for output in [tenant(line), admin(&format!("--project shop {line}"))] {
            assert_eq!(output.lines().count(), 2, "{line}: {output}");
            assert!(output.contains(" db ") && !output.contains("shop"), "{line}: {output}");
        }
    }
    let warning = |nqn: &str| {
        let output = cluster.command(&["volume", "grant", "default/db", nqn]).output().expect("run ashlar");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    admin("host create nqn.2014-08.org.example:keyed");
    assert_eq!(warning("nqn.2014-08.org.example:keyed"), "");
    let text = warning("nqn.2014-08.org.example:\u{202e}bare");
    assert!(text.contains("example:\\u202ebare has no keys"), "{text}");
    admin("volume revoke default/db --all");
    let status = tenant("status");
    assert!(status.contains("of its quota of 48 MiB") && !status.contains("nodes:"), "{status}");
    cluster.expect_failure(&words("volume list --project shpo"), 3);

    cluster.expect_failure(&words("volume rename db shop/db"), 4);
    admin("project set shop --quota 32m");
    assert!(cluster.expect_failure(&words("volume rename db shop/logs"), 5).contains("quota"));
    admin("project set shop --quota none");
    admin("volume rename db shop/logs");
    assert!(tenant("volume list").contains("logs"));

    let deleted = tenant("volume delete logs --yes");
    tenant(
        deleted.split("`ashlar ").nth(1).and_then(|rest| rest.split('`').next()).expect("find the remedy"),
    );
    cluster.expect_failure(&words("project delete shop"), 5);

    let is_audited =
        |line: &str| ["CreateSnapshot", "credential:boss", "shop"].iter().all(|part| line.contains(part));
    wait_until("the tenant's calls are audited with its project", || {
        cluster.nodes[0].log().lines().any(is_audited)
    });
}
