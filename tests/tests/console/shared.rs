//! A console that serves several users over TLS, each with their own credential.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::Instant;

use ashlar_tests::cluster::{Cluster, configuration};
use ashlar_tests::command::{ashlar, wait_until};
use ashlar_tests::console::{Console, Visitor};
use ashlar_tests::metrics::api_calls;
use ashlar_tests::node::Node;
use ashlar_tests::ports::free_ports;

use super::fixture::{
    CREATE_VOLUME, audited_creation, button, create_volume, credential, refusal, run, uid, volume_inputs,
};

struct Site {
    console: Console,
    cluster: Cluster,
    metrics: SocketAddr,
}

impl Site {
    fn start() -> Self {
        let ports = free_ports(3).expect("reserve ports");
        let metrics = ports[2];
        let node = Node::start(&ports[..1], |directory| {
            let text = configuration(directory, "a", ports[0], ports[1]);
            text.replace("[metrics]\nenabled = false", &format!("[metrics]\nlisten = \"{metrics}\""))
        });
        let cluster = Cluster::form(vec![node.expect("start process")]);
        Self { console: Console::shared(&credential(&cluster, "web", "--role console")), cluster, metrics }
    }

    fn log_in(&self, credential: &Path) -> Visitor {
        self.console.log_in(&self.console.link_for(credential, "1h"))
    }
}

#[test]
fn users_see_and_do_what_their_own_credentials_allow() {
    let site = Site::start();
    let cluster = &site.cluster;
    run(cluster, "project create shop");
    run(cluster, "volume create orders --project shop --size 8M --replicas 1");
    let alice = site.log_in(&credential(cluster, "alice", "--role admin"));
    let viewer = site.log_in(&credential(cluster, "victor", "--role viewer"));
    let tenant = site.log_in(&credential(cluster, "tina", "--role admin --project shop"));

    alice.submit(CREATE_VOLUME, &volume_inputs("payroll"));
    let record = audited_creation(&cluster.nodes, "payroll");
    assert!(record.contains("principal=\"credential:alice via "), "{record}");
    // Alice's pages are now in the cache.
    let pages = alice.crawl();
    assert!(["payroll", "orders", "/actions/"].iter().all(|text| pages["/volumes"].body.contains(text)));

    let pages = viewer.crawl();
    assert!(pages["/volumes"].body.contains("payroll"));
    for (path, page) in &pages {
        assert!(!page.body.contains("/actions/"), "{path}: {}", page.body);
    }
    let form = viewer.fill("/", &volume_inputs("refused"));
    assert!(form.contains_key("csrf_token"));
    assert_eq!(viewer.post(CREATE_VOLUME, &form, &[]).status, 403);
    // Nor does one session's token work in another.
    assert_eq!(alice.post(CREATE_VOLUME, &form, &[]).status, 403);
    assert!(!run(cluster, "volume list").contains("refused"));

    let uid = cluster.volume("payroll")["uid"].as_str().expect("volume has a UID").to_owned();
    let pages = tenant.crawl();
    assert!(pages["/volumes"].body.contains("orders"));
    let device = cluster.nodes[0].directory().display().to_string();
    for (path, page) in &pages {
        assert!(
            ["payroll", &uid, &device].iter().all(|text| !page.body.contains(text)),
            "{path}: {}",
            page.body
        );
    }
    assert_eq!(tenant.get(&format!("/volumes/{uid}")).status, 404);
    assert!(!tenant.get(&format!("/actions/delete-volume?volume={uid}")).body.contains("payroll"));
    assert!(!tenant.get("/nodes").body.contains("/nodes/"));
}

#[test]
fn weekly_forms_work_for_a_project_and_reach_no_other() {
    let site = Site::start();
    let Site { console, cluster, .. } = &site;
    run(cluster, "project create shop");
    let own = create_volume(cluster, "shop/orders", "--replicas 1");
    let foreign = create_volume(cluster, "payroll", "--replicas 1");
    let alice = site.log_in(&credential(cluster, "alice", "--role admin"));
    let tenant = site.log_in(&credential(cluster, "tina", "--role admin --project shop"));

    let directory = cluster.nodes[0].directory().join("target");
    fs::create_dir(&directory).expect("create target");
    let path = directory.display().to_string();
    let add_target = "/actions/add-target?kind=directory";
    let target = [("name", "offsite"), ("url", &path), ("encryption", "off")];
    alice.submit(add_target, &target);
    run(cluster, "backup create shop/orders@mine");
    run(cluster, "backup create default/payroll@theirs");
    let delete_backup = |name: &str| {
        let backup = uid(cluster, "backup", "display_name", name);
        format!("/actions/delete-backup?backup=backupTargets/offsite/backups/{backup}")
    };

    let nqn = "nqn.2014-08.org.example:web1";
    let forms: [(&str, &[(&str, &str)]); 4] = [
        ("add-host", &[("name", "web1"), ("nqn", nqn)]),
        ("grant-host", &[("nqn", "nqn.2014-08.org.example:web2")]),
        ("edit-volume", &[("iops", "1000")]),
        ("add-policy", &[("name", "nightly"), ("target", "offsite")]),
    ];
    tenant.wait_for(&format!("/actions/add-policy?volume={own}"), "Backups to offsite");
    for (action, inputs) in forms {
        let page = refusal(console, &tenant, &format!("/actions/{action}?volume={foreign}"), inputs, 404);
        assert!(!page.contains("payroll"), "{page}");
        tenant.submit(&format!("/actions/{action}?volume={own}"), inputs);
    }
    assert!(run(cluster, "credential list").contains("shop/web1"));
    assert!(run(cluster, "policy list").contains("orders@nightly"));
    assert_eq!(cluster.volume("shop/orders")["host_nqns"][0], "nqn.2014-08.org.example:web2");
    tenant.submit(&button(&tenant, &format!("/volumes/{own}"), "revoke-host"), &[("confirm", "orders")]);

    let page = refusal(console, &tenant, &delete_backup("theirs"), &[("confirm", "theirs")], 404);
    assert!(!page.contains("payroll"), "{page}");
    tenant.submit(&delete_backup("mine"), &[("confirm", "mine")]);
    assert!(run(cluster, "backup list").contains("theirs"));
    refusal(console, &tenant, add_target, &target, 403);
    let webhook = [("name", "chat"), ("secret-url", "http://127.0.0.1:1")];
    refusal(console, &tenant, "/actions/add-receiver?kind=webhook", &webhook, 403);
}

#[test]
fn used_forged_expired_and_revoked_logins_get_nothing() {
    let site = Site::start();
    let Site { console, cluster, .. } = &site;
    let alice = credential(cluster, "alice", "--role admin");
    let bob = credential(cluster, "bob", "--role viewer");
    let link = console.link_for(&alice, "1h");
    let mut lasting = console.visitor();
    assert!(lasting.log_in(&link).header("set-cookie").contains("Secure"));
    assert_eq!(lasting.get("/volumes").status, 200);
    assert_eq!(console.visitor().log_in(&link).status, 401);

    let forged_link = format!("{}/login?token={}", console.origin, "0".repeat(32));
    let genuine_link = console.link_for(&alice, "1h");
    // More than the console verifies at once. None may be turned away unverified.
    thread::scope(|scope| {
        for _ in 0..40 {
            scope.spawn(|| assert_eq!(console.visitor().log_in(&forged_link).status, 401));
        }
        assert_eq!(console.visitor().log_in(&genuine_link).status, 303);
    });

    let mut brief = console.visitor();
    wait_until("a short session starts", || brief.log_in(&console.link_for(&alice, "2s")).status == 303);
    wait_until("the short session ends", || {
        assert_eq!(lasting.get("/volumes").status, 200);
        brief.get("/volumes").status == 401
    });

    // Another console, even with the same credential, accepts neither the link nor the cookie.
    let twin = Console::shared(&alice.with_file_name("web.json"));
    assert_eq!(twin.visitor().log_in(&console.link_for(&alice, "1h")).status, 401);
    let mut thief = twin.log_in(&twin.link_for(&bob, "1h"));
    let (_, secret) = lasting.cookie.split_once('=').expect("cookie has a value");
    thief.cookie = format!("{}={secret}", thief.cookie.split_once('=').expect("cookie has a name").0);
    assert_eq!(thief.get("/volumes").status, 401);

    let viewer = site.log_in(&bob);
    let unused = console.link_for(&alice, "1h");
    run(cluster, "credential delete alice");
    wait_until("Alice's session ends", || lasting.get("/volumes").status == 401);
    assert_eq!(console.visitor().log_in(&unused).status, 401);
    assert_eq!(viewer.get("/volumes").status, 200);
    run(cluster, "credential delete web");
    wait_until("all sessions end with the console's credential", || viewer.get("/volumes").status == 401);

    let (_, token) = link.split_once("token=").expect("link has a token");
    for secret in [token, secret] {
        assert!(!console.log().contains(secret) && !cluster.nodes[0].log().contains(secret));
    }
}

fn login_names(cluster: &Cluster) -> Vec<String> {
    find_logins(&run(cluster, "credential list"))
}

fn find_logins(listing: &str) -> Vec<String> {
    listing.split_whitespace().filter(|word| word.starts_with("login.")).map(str::to_owned).collect()
}

#[test]
fn login_is_revoked_by_its_deletion_a_logout_or_the_next_login_of_its_browser() {
    let site = Site::start();
    let alice = credential(&site.cluster, "alice", "--role admin");
    let deleted = site.log_in(&alice);
    let name = login_names(&site.cluster).pop().expect("the login is listed");
    let mut other = site.log_in(&alice);
    assert_eq!(deleted.get("/volumes").status, 200);
    run(&site.cluster, &format!("credential delete {name}"));
    wait_until("the deleted login ends", || deleted.get("/volumes").status == 401);
    assert_eq!(other.get("/volumes").status, 200);

    let before = login_names(&site.cluster);
    assert_eq!(other.log_in(&site.console.link_for(&alice, "1h")).status, 303);
    let after = login_names(&site.cluster);
    assert!(after.len() == 1 && after != before, "{before:?}, then {after:?}");

    let reply = other.post("/logout", &other.fill("/", &[]), &[]);
    assert!(reply.body.contains("Your session has ended"), "{}", reply.body);
    assert!(login_names(&site.cluster).is_empty());
    assert_eq!(other.get("/volumes").status, 401);
}

#[test]
fn login_outlasts_the_quorum_and_a_restart_of_the_console() {
    let mut cluster = Cluster::start(3);
    let own = credential(&cluster, "web", "--role console");
    let alice = credential(&cluster, "alice", "--role admin");
    let mut console = Console::shared(&own);
    let mut lasting = console.visitor();
    let cookie = lasting.log_in(&console.link_for(&alice, "4weeks")).header("set-cookie").to_owned();
    let (_, max_age) = cookie.split_once("Max-Age=").expect("the cookie outlasts the browser");
    assert!(max_age.parse::<u64>().expect("parse seconds") > 27 * 24 * 3600, "{cookie}");
    let leaving = console.log_in(&console.link_for(&alice, "1h"));
    let form = leaving.fill("/", &[]);
    let unused = console.link_for(&alice, "1h");
    // This read also brings the node that remains up to date.
    assert_eq!(login_names(&cluster).len(), 3);

    for node in &mut cluster.nodes[1..] {
        node.suspend().expect("suspend node");
    }
    console.restart(&own);
    lasting.wait_for("/", "NoLeader");
    let refused = ashlar().args(["console", "login", &console.origin, "--api"]).arg(&alice).output();
    let refusal = String::from_utf8_lossy(&refused.expect("run command").stderr).into_owned();
    assert!(refusal.contains("no quorum") && refusal.contains("`ashlar console` on a node"), "{refusal}");
    let reply = console.visitor().log_in(&unused);
    assert!(reply.status == 503 && reply.body.contains("no quorum"), "{}", reply.body);
    let reply = leaving.post("/logout", &form, &[]);
    assert!(reply.body.contains("not revoked yet"), "{}", reply.body);
    assert!(reply.header("set-cookie").contains("Max-Age=0"));
    // A browser that has left the slow logout for another page still has the cookie.
    let reply = leaving.get("/");
    assert!(reply.status == 401 && reply.body.contains("not revoked yet"), "{}", reply.body);
    assert!(reply.header("set-cookie").contains("Max-Age=0"));

    for node in &mut cluster.nodes[1..] {
        node.resume().expect("resume node");
    }
    // A code is used up even if the response is lost, so it is tried only after the cluster has committed again.
    wait_until("the console revokes the login", || {
        let listing = cluster.command(&["credential", "list"]).output().expect("run command");
        find_logins(&String::from_utf8_lossy(&listing.stdout)).len() == 2
    });
    wait_until("the link works", || console.visitor().log_in(&unused).status == 303);
    assert_eq!(login_names(&cluster).len(), 2);
    assert_eq!(lasting.get("/volumes").status, 200);
}

#[test]
fn ten_logins_with_one_credential_cause_one_call_per_refresh() {
    let site = Site::start();
    let alice = credential(&site.cluster, "alice", "--role admin");
    let visitors = Vec::from_iter((0..10).map(|_| site.log_in(&alice)));
    let refreshes_per_second = [("VolumeService/ListVolumes", 1), ("ClusterService/GetHealth", 2)];
    let before = refreshes_per_second.map(|(method, _)| api_calls(site.metrics, method));
    let started_at = Instant::now();
    thread::scope(|scope| {
        for visitor in &visitors {
            scope.spawn(move || (0..10).for_each(|_| assert_eq!(visitor.get("/volumes").status, 200)));
        }
    });
    for ((method, rate), before) in refreshes_per_second.into_iter().zip(before) {
        let calls = api_calls(site.metrics, method) - before;
        // A slow machine only raises this limit.
        let refreshes_max = rate * (started_at.elapsed().as_secs() + 1);
        assert!(
            (1..=refreshes_max).contains(&calls),
            "{calls} calls of {method} in {refreshes_max} refreshes"
        );
    }
}
