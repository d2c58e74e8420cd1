//! Commands and forms that the console's tests share.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::wait_until;
use ashlar_tests::console::Reply;
use ashlar_tests::node::Node;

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
