//! Tests of `ashlar support-bundle` with a stopped node. Running nodes are tested in `tests/tests/cluster`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;

use crate::fixture::{ashlar, fail, succeed};
use flate2::read::GzDecoder;
use serde_json::Value;

/// Returns the contents of an archive's files, keyed by file name.
fn read_archive(path: &Path) -> BTreeMap<String, String> {
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(path).expect("file exists")));
    let read = |entry: std::io::Result<tar::Entry<'_, _>>| {
        let mut entry = entry.expect("read archive entry");
        let mut text = String::new();
        entry.read_to_string(&mut text).expect("read entry as UTF-8");
        let name = entry
            .path()
            .expect("read entry path")
            .file_name()
            .expect("entry has a file name")
            .display()
            .to_string();
        (name, text)
    };
    archive.entries().expect("read archive").map(read).collect()
}

#[test]
fn bundle_of_stopped_node_lists_missing_files_and_has_no_secrets() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let path = |name: &str| directory.path().join(name);
    let token = "5ec2e7".repeat(11);
    let key = "-----BEGIN PRIVATE KEY-----\nTUlJRXNlY3JldA\n-----END PRIVATE KEY-----\n";
    let config = "[metrics]\nlisten = \"127.0.0.1:1\"\npassword = \"hunter2\" # mine\n";
    fs::write(path("config"), config).expect("write file");
    fs::write(path("log"), format!("it starts\njoin 10.0.0.1:4421/{token}\n{key}")).expect("write file");
    // The credential passed to `--api` must not appear in the bundle.
    let credential = serde_json::json!({
        "addresses": ["127.0.0.1:1"], "ca_certificate": "", "certificate": "", "key": "TUlJRXNlY3JldA"
    });
    fs::write(path("credential"), credential.to_string()).expect("write file");
    let add_args = |command: &mut std::process::Command| {
        command.arg("support-bundle").arg(path("bundle"));
        command.arg("--config").arg(path("config")).arg("--log").arg(path("log"));
        command.arg("--api").arg(path("credential"));
    };
    let mut command = ashlar();
    add_args(&mut command);
    let output = succeed(&mut command);
    assert!(output.contains("cluster.json, ") && output.contains("metrics from 127.0.0.1:1"), "{output}");
    let files = read_archive(&path("bundle"));
    let names: Vec<&str> = files.keys().map(String::as_str).collect();
    assert_eq!(names, ["about.json", "ashlard.toml", "log-1.txt", "machine.txt"]);
    assert!(files["ashlard.toml"].contains("password = \"[redacted]\" # mine"), "{files:?}");
    assert!(files["log-1.txt"].starts_with("it starts\njoin 10.0.0.1:4421/[redacted]\n"), "{files:?}");
    let all = format!("{files:?}{output}");
    for secret in ["hunter2", "5ec2e7", "TUlJRXNlY3JldA"] {
        assert!(!all.contains(secret), "{secret} in {all}");
    }
    let manifest: Value = serde_json::from_str(&files["about.json"]).expect("parse manifest");
    let parts = manifest["parts"].as_array().expect("value is an array");
    assert!(
        parts.iter().any(|part| part["file"] == "volumes.json" && part["missing"].is_string()),
        "{manifest}"
    );
    // An existing file is not overwritten.
    let mut again = ashlar();
    add_args(&mut again);
    fail(&mut again, 4);
}
