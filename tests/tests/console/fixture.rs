//! Commands and forms that the console's tests share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::{ashlar, succeed, wait_until};
use ashlar_tests::console::{Console, Reply, Visitor};
use ashlar_tests::node::Node;
use serde_json::Value;

pub(super) const CREATE_VOLUME: &str = "/actions/create-volume";

/// Returns the inputs of [`CREATE_VOLUME`] for a small volume.
pub(super) fn volume_inputs(name: &str) -> [(&str, &str); 3] {
    [("name", name), ("size", "8M"), ("replicas", "1")]
}

/// Runs a command whose arguments contain no spaces.
pub(super) fn run(cluster: &Cluster, line: &str) -> String {
    cluster.run(&Vec::from_iter(line.split(' ')))
}

/// Creates a credential and returns its file.
pub(super) fn credential(cluster: &Cluster, name: &str, options: &str) -> PathBuf {
    let path = cluster.nodes[0].directory().join(format!("{name}.json"));
    run(cluster, &format!("credential create {name} {} {options}", path.display()));
    path
}

/// Waits until one of `nodes` has audited the creation of a volume by a client, and returns the record.
pub(super) fn audited_creation(nodes: &[Node], volume: &str) -> String {
    let is_wanted = |line: &&str| {
        line.contains("method=\"VolumeService/CreateVolume\"")
            && line.contains(&format!("{volume}\""))
            && !line.contains("principal=\"member:")
    };
    let find = || nodes.iter().find_map(|node| node.log().lines().find(is_wanted).map(str::to_owned));
    wait_until("the call is audited", || find().is_some());
    find().expect("the log only grows")
}

/// Returns text that leaves an attribute or an element if it is not escaped. `source` tells where it came from.
pub(super) fn attack(source: &str) -> String {
    format!("\"><xss-{source}>")
}

/// Checks that no page contains an [`attack`] as markup, and that those of `sources` are shown as text.
pub(super) fn assert_escaped(pages: &BTreeMap<String, Reply>, sources: &[&str]) {
    for (path, page) in pages {
        // The content security policy forbids the others.
        for markup in ["<xss-", "<script>", "<style", " style=\""] {
            assert!(!page.body.contains(markup), "{path} contains {markup}: {}", page.body);
        }
    }
    for source in sources {
        let escaped = format!("&quot;&gt;&lt;xss-{source}&gt;");
        assert!(
            pages.values().any(|page| page.body.contains(&escaped)),
            "none of {:?} shows {source}",
            pages.keys()
        );
    }
}

pub(super) fn list(cluster: &Cluster, kind: &str) -> Vec<Value> {
    let response: Value =
        serde_json::from_str(&run(cluster, &format!("{kind} list -o json"))).expect("parse JSON");
    response[format!("{kind}s")].as_array().cloned().unwrap_or_default()
}

/// Returns the UID of the object of a `kind` whose `field` has this `value`.
pub(super) fn uid(cluster: &Cluster, kind: &str, field: &str, value: &str) -> String {
    let objects = list(cluster, kind);
    let found =
        objects.iter().find(|object| object[field] == value).and_then(|object| object["uid"].as_str());
    found.unwrap_or_else(|| panic!("no {kind} has the {field} {value}: {objects:?}")).to_owned()
}

pub(super) fn post(
    console: &Console,
    user: &Visitor,
    path: &str,
    fields: &BTreeMap<String, String>,
) -> Reply {
    user.post(path, fields, &[("origin", &console.origin)])
}

/// Runs the command that a form shows in a shell, once the form shows `expected` in it.
pub(super) fn run_shown(cluster: &Cluster, user: &Visitor, form: &str, expected: &str) {
    let shown = || {
        let page = user.get(&format!("/actions/{form}")).body;
        let (_, rest) = page.split_once("id=\"action-command\"")?.1.split_once("<code>")?;
        Some(rest.split_once("</code>")?.0.replace("&quot;", "\"").replace("&amp;", "&"))
    };
    wait_until(&format!("{form} shows {expected}"), || shown().is_some_and(|line| line.contains(expected)));
    let line = shown().expect("form has a command");
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("ashlar() {{ \"$0\" \"$@\"; }}; {line}")).arg(ashlar().get_program());
    // Some commands name files.
    shell.current_dir(cluster.nodes[0].directory());
    succeed(shell.env("ASHLAR_API", cluster.nodes[0].directory().join("state/api.sock")));
}

/// Submits a form that must fail with `status`, and returns the page that explains why.
pub(super) fn refusal(
    console: &Console,
    user: &Visitor,
    form: &str,
    inputs: &[(&str, &str)],
    status: u16,
) -> String {
    let reply = post(console, user, form, &user.fill(form, inputs));
    assert_eq!(reply.status, status, "{}", reply.body);
    reply.body
}

/// Waits until `page` has a button for an action, and returns the URL of the first.
pub(super) fn button(user: &Visitor, page: &str, action: &str) -> String {
    let path = format!("/actions/{action}");
    let find = || user.get(page).links().into_iter().find(|link| link.starts_with(&path));
    wait_until(&format!("{page} links to {path}"), || find().is_some());
    find().expect("the button remains")
}

/// Creates a healthy volume, and returns its UID.
pub(super) fn create_volume(cluster: &Cluster, name: &str, options: &str) -> String {
    run(cluster, &format!("volume create {name} --size 8M {options}"));
    cluster.wait_until_healthy(name);
    cluster.volume(name)["uid"].as_str().expect("volume has a UID").to_owned()
}

/// Checks that no secret is in one of `pages`, in any page that links lead to, or in a log.
pub(super) fn assert_hidden(
    cluster: &Cluster,
    console: &Console,
    user: &Visitor,
    mut pages: Vec<String>,
    secrets: &[&str],
) {
    pages.extend(user.crawl().into_values().map(|page| page.body));
    pages.extend([console.log(), cluster.nodes[0].log()]);
    for secret in secrets {
        for text in &pages {
            assert!(!text.contains(secret), "{secret} is in {text}");
        }
    }
}
