//! Tests of `ashlar context`. Contexts with a live cluster are tested in `tests/tests/cluster`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::process::Command;

use crate::fixture::{ashlar, fail, succeed};

#[test]
fn contexts_are_added_used_and_removed() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let path = |name: &str| directory.path().join(name);
    let cli = |args: &[&str]| -> Command {
        let mut command = ashlar();
        command.args(args).env("XDG_CONFIG_HOME", path("config"));
        command.env_remove("ASHLAR_API").env_remove("ASHLAR_CONTEXT");
        command
    };
    let path_string = |name: &str| path(name).to_str().expect("valid UTF-8 string").to_owned();
    let credential = r#"{"addresses":["10.0.0.1:4421"],"ca_certificate":"","certificate":"","key":"k"}"#;
    fs::write(path("credential"), credential).expect("write file");
    fs::write(path("other"), "{}").expect("write file");
    let _socket = UnixListener::bind(path("socket")).expect("bind socket");

    assert_eq!(succeed(&mut cli(&["context", "list"])).lines().count(), 1);
    succeed(&mut cli(&["context", "add", "prod", &path_string("credential")]));
    succeed(&mut cli(&["context", "add", "lab", &path_string("socket")]));
    let mode = fs::metadata(path("config/ashlar/contexts/prod")).expect("file exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "the file contains a private key");
    fail(&mut cli(&["context", "add", "prod", &path_string("credential")]), 4);
    fail(&mut cli(&["context", "add", "../prod", &path_string("credential")]), 2);
    fail(&mut cli(&["context", "add", "bad", &path_string("other")]), 2);
    fail(&mut cli(&["context", "add", "bad", &path_string("nothing")]), 3);
    succeed(&mut cli(&["context", "use", "prod"]));
    let rendered = succeed(&mut cli(&["context", "list"]));
    let lines: Vec<Vec<&str>> =
        rendered.lines().skip(1).map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(lines, [vec!["lab", path_string("socket").as_str()], vec!["prod", "yes", "10.0.0.1:4421"]]);

    // The context's credential is used instead of the local node, and fails because it has no CA certificate.
    let error = fail(&mut cli(&["volume", "list"]), 6);
    assert!(error.contains("contexts/prod"), "{error}");
    let error = fail(cli(&["volume", "list"]).env("ASHLAR_API", path("gone")), 6);
    assert!(error.contains("gone"), "{error}");
    fail(&mut cli(&["volume", "list", "--context", "missing"]), 3);
    let both = cli(&["volume", "list", "--context", "lab", "--api", "x"]).output().expect("run ashlar");
    assert_eq!(both.status.code(), Some(2));
    succeed(&mut cli(&["context", "remove", "prod"]));
    assert!(fail(&mut cli(&["volume", "list"]), 6).contains("/var/lib/ashlar/api.sock"));
    fail(&mut cli(&["context", "use", "prod"]), 3);
}

/// All commands print through the same functions, and this one needs no cluster.
#[test]
fn control_characters_reach_neither_stdout_nor_stderr() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let cli = |args: &[&str]| -> Command {
        let mut command = ashlar();
        command.args(args).env("XDG_CONFIG_HOME", directory.path());
        command.env_remove("ASHLAR_API").env_remove("ASHLAR_CONTEXT");
        command
    };
    let file = directory.path().join("credential");
    let credential = r#"{"addresses":["a\u001b[2J:1"],"ca_certificate":"","certificate":"","key":"k"}"#;
    fs::write(&file, credential).expect("write file");
    succeed(cli(&["context", "add", "prod"]).arg(&file));
    let stdout = succeed(&mut cli(&["context", "list"]));
    let stderr = fail(&mut cli(&["context", "add", "lab", "a\x1b[2J"]), 3);
    for text in [stdout, stderr] {
        assert!(text.contains("a\\u001b[2J") && !text.contains('\x1b'), "{text:?}");
    }
}
