//! What the pages say about a running cluster.

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use ashlar_tests::console::{Console, Visitor};

use super::fixture::run;

const GENERATED_NAME: &str = "pvc-18545714-5d23-40ba-9efc-f7a99e53fcf3";

/// Returns the path of the only volume's page.
fn volume_page(user: &Visitor) -> String {
    let mut links = user.get("/volumes").links().into_iter();
    links.find(|link| link.starts_with("/volumes/")).expect("the volume is listed")
}

#[test]
fn pages_show_the_names_that_users_know() {
    let cluster = Cluster::start(1);
    let claim = "--label pvc-namespace=shop --label pvc-name=orders";
    run(&cluster, &format!("volume create {GENERATED_NAME} --size 8M --replicas 1 {claim}"));
    let worker = "nqn.2026-01.io.ashlar:csi.worker1.8329ea62-dee9-8004-916a-b36cca7c3201";
    run(&cluster, &format!("volume grant {GENERATED_NAME} {worker}"));
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());

    user.wait_for("/activity?q=shop/orders", "Volume shop/orders now allows host worker1");
    for path in ["/", "/activity", "/backups"] {
        let page = user.get(path).body;
        assert!(!page.contains(GENERATED_NAME) && !page.contains("nqn."), "{path}: {page}");
    }
    let page = user.get(&volume_page(&user)).body;
    assert!(page.contains("<h1>shop/orders</h1>") && page.contains(">worker1</strong>"), "{page}");
    assert!(!page.contains("epoch"), "{page}");
}

#[test]
fn reservation_counts_toward_the_capacity_before_anything_is_written() {
    let cluster = Cluster::start(1);
    run(&cluster, "volume create db --size 64M --replicas 1");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    for path in ["/", "/nodes"] {
        wait_until(&format!("{path} shows the reservation"), || {
            let page = user.get(path).body;
            page.contains("0 B written, ") && page.contains(" MiB more reserved")
        });
    }
    let status = run(&cluster, "status");
    assert!(status.contains("reserved or written") && !status.contains("(0.0 %)"), "{status}");
}

#[test]
fn snapshots_have_sizes() {
    let cluster = Cluster::start(1);
    run(&cluster, "volume create db --size 16M --replicas 1 --allow-any-host");
    run(&cluster, "io verify --volume db --length 8M");
    run(&cluster, "snapshot create db@before");
    let console = Console::local(&cluster.nodes[0]);
    let user = console.log_in(&console.link());
    user.wait_for(&volume_page(&user), r#"<td class="num">0 B</td><td class="num wide-only">8 MiB</td>"#);
}
