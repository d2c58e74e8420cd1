//! A local console against other sites, and against hostile data in the cluster.

use std::fs;
use std::path::{Path, PathBuf};

use ashlar_tests::cluster::Cluster;
use ashlar_tests::command::succeed;
use ashlar_tests::console::Console;
use ashlar_tests::minio::{CREDENTIALS, Minio, URL};
use serde_json::{Value, json};

use super::fixture::{CREATE_VOLUME, assert_escaped, attack, run, volume_inputs};

#[test]
fn only_the_holder_of_the_link_gets_in_and_other_sites_cannot_act() {
    let cluster = Cluster::start(1);
    let console = Console::local(&cluster.nodes[0]);
    let link = console.link();
    let mut stranger = console.visitor();
    for path in ["/", "/volumes", "/nodes", CREATE_VOLUME, "/missing"] {
        assert_eq!(stranger.get(path).status, 401, "{path}");
    }
    assert_eq!(stranger.log_in(&format!("{}/login?token=guess", console.origin)).status, 401);

    // A link preview does not use up the link, but a login does.
    assert_eq!(stranger.get(link.strip_prefix(&console.origin).expect("link is local")).status, 200);
    let mut user = console.visitor();
    let cookie = user.log_in(&link).header("set-cookie").to_owned();
    assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite"), "{cookie}");
    assert_eq!(stranger.log_in(&link).status, 401);
    assert_eq!(stranger.get("/").status, 401);

    // DNS rebinding: another site's name resolves to the console's address.
    for host in ["attacker.example", "127.0.0.1.attacker.example", "localhost.attacker.example:4480"] {
        assert_eq!(user.get_with("/", &[("host", host)]).status, 421, "{host}");
    }
    let localhost = console.origin.replace("http://127.0.0.1", "localhost");
    assert_eq!(user.get_with("/", &[("host", &localhost)]).status, 200);

    // Cross-site request forgery. Cookies do not distinguish ports, so a page on another port has the cookie.
    let form = user.fill(CREATE_VOLUME, &volume_inputs("forged"));
    let foreign = [
        ("origin", "https://attacker.example"),
        ("origin", "http://127.0.0.1:1"),
        ("origin", "null"),
        ("sec-fetch-site", "same-site"),
    ];
    for header in foreign {
        assert_eq!(user.post(CREATE_VOLUME, &form, &[header]).status, 403, "{header:?}");
    }
    let mut guessed = form.clone();
    guessed.insert("csrf_token".to_owned(), "guess".to_owned());
    assert_eq!(user.post(CREATE_VOLUME, &guessed, &[]).status, 403);
    guessed.remove("csrf_token");
    assert_eq!(user.post(CREATE_VOLUME, &guessed, &[]).status, 403);
    assert_eq!(user.get(&format!("{CREATE_VOLUME}?name=forged&size=8M&replicas=1")).status, 200);
    assert!(!run(&cluster, "volume list").contains("forged"));
    assert_eq!(user.post(CREATE_VOLUME, &form, &[("origin", &console.origin)]).status, 303);
    assert!(user.get("/volumes").body.contains("forged"), "the page after a change shows it");

    for reply in [user.get("/"), user.get("/missing"), stranger.get("/")] {
        let policy = reply.header("content-security-policy");
        assert!(
            policy.contains("default-src 'none'") && policy.contains("frame-ancestors 'none'"),
            "{policy}"
        );
        assert!(!policy.contains("unsafe") && !policy.contains('*'), "{policy}");
    }

    // The session ends on the server, even if the cookie is kept.
    assert!(user.post("/logout", &form, &[]).status < 400);
    assert_eq!(user.get("/").status, 401);
    assert!(!run(&cluster, "credential list").contains("temporary"), "a single node needs no credential");
}

fn only_entry(directory: &Path) -> PathBuf {
    fs::read_dir(directory).expect("list directory").next().expect("has an entry").expect("read entry").path()
}

/// Adds a series to a directory target, with altered copies of its only manifest. Anyone who can write to a target
/// without a key can do this.
fn forge_manifests(target: &Path) {
    let original = only_entry(&only_entry(&target.join("volumes")).join("manifests"));
    let original = fs::read_to_string(original).expect("read manifest");
    let directory = "volumes/foreign.00000000-0000-4000-8000-000000000001/manifests";
    fs::create_dir_all(target.join(directory)).expect("create directory");
    let valid = json!({
        "schedule": attack("schedule"),
        "filesystem": attack("filesystem"),
        "labels": { attack("key"): attack("label") },
        "settings": null,
    });
    // An error message must not quote this value as markup.
    let malformed = json!({ "size_bytes": attack("error") });
    for (number, changes) in [(1, valid), (2, malformed)] {
        let mut manifest: Value =
            serde_json::from_str(original.lines().next().expect("has a line")).expect("parse JSON");
        for (key, value) in changes.as_object().expect("changes are an object") {
            manifest[key] = value.clone();
        }
        let name = format!("{directory}/{number:010}.forged{number}.json");
        let digest = blake3::hash(format!("{name}\0{manifest}\n").as_bytes());
        fs::write(target.join(name), format!("{manifest}\n\"{}\"\n", digest.to_hex()))
            .expect("write manifest");
    }
}

#[test]
fn pages_escape_hostile_text_and_show_no_secret() {
    let minio = Minio::start();
    let cluster = Cluster::start(1);
    let directory = cluster.nodes[0].directory();
    let nqn = format!("nqn.2026-01.com.example:{}", attack("nqn"));
    run(&cluster, &format!("host create {nqn}"));
    let create = "volume create db --size 8M --replicas 1";
    // Only a forged manifest can contain such a label.
    cluster.expect_failure(&Vec::from_iter(format!("{create} --label a={}", attack("label")).split(' ')), 2);
    run(&cluster, &format!("{create} --label tier=gold --host {nqn}"));
    cluster.wait_until_healthy("db");

    let target = directory.join(attack("path"));
    fs::create_dir(&target).expect("create directory");
    run(&cluster, &format!("backup target add local {}", target.display()));
    run(&cluster, "backup create db@first");
    forge_manifests(&target);
    let backup_key = "3c".repeat(32);
    fs::write(directory.join("key"), &backup_key).expect("write key");
    let add =
        ["backup", "target", "add", "offsite", URL, "--endpoint", &minio.endpoint(), "--key-file", "key"];
    succeed(cluster.command(&add).envs(CREDENTIALS).current_dir(directory));
    run(&cluster, "volume create old --size 8M --replicas 1");
    run(&cluster, "volume delete old --yes");

    let console = Console::local(&cluster.nodes[0]);
    let link = console.link();
    let user = console.log_in(&link);
    // The first forged manifest is accepted, and the second is listed with an error.
    user.wait_for("/backups", "Complete, foreign");
    user.wait_for("/backups", "forged2");
    let mut pages = user.crawl();
    let reflected = "%22%3E%3Cxss-url%3E";
    for path in ["/", "/volumes/", "/volumes?q=", "/nodes/", "/backups?q=", "/actions/create-volume?name="] {
        let path = format!("{path}{reflected}");
        pages.insert(path.clone(), user.get(&path));
    }

    let keys = run(&cluster, &format!("host keys {nqn}"));
    let host_keys =
        Vec::from_iter(keys.split(['\n', ':']).filter(|part| part.len() > 40 && !part.contains(' ')));
    assert!(!host_keys.is_empty(), "{keys}");
    let [_, (_, secret_access_key)] = CREDENTIALS;
    let (_, token) = link.split_once("token=").expect("link has a token");
    let (_, session) = user.cookie.split_once('=').expect("cookie has a value");
    let secrets = [host_keys, vec![secret_access_key, &backup_key, token, session, "PRIVATE KEY"]].concat();
    for secret in secrets {
        assert!(!console.log().contains(secret), "the log contains {secret}");
        for (path, page) in &pages {
            assert!(!page.body.contains(secret), "{path} contains {secret}");
        }
    }
    assert_escaped(&pages, &["nqn", "path", "url"]);
}
