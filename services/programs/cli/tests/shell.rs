//! Tests of help, version, completion, man pages and usage errors.

use crate::fixture::{ashlar, succeed};

#[test]
fn version_matches_package() {
    let text = succeed(ashlar().arg("--version"));
    assert_eq!(text.trim(), format!("ashlar {}", env!("CARGO_PKG_VERSION")));
}

#[test]
fn completion_scripts_include_subcommands() {
    for shell in ["bash", "zsh", "fish"] {
        let script = succeed(ashlar().args(["completion", shell]));
        assert!(script.contains("perf") && script.contains("discover"), "{shell}");
    }
}

#[test]
fn man_writes_one_page_per_command() {
    let directory = tempfile::tempdir().expect("create temp directory");
    succeed(ashlar().arg("man").arg(directory.path()));
    for page in
        ["ashlar.1", "ashlar-perf.1", "ashlar-io-verify.1", "ashlar-nvme-log.1", "ashlar-device-check.1"]
    {
        assert!(directory.path().join(page).exists(), "{page}");
    }
}

#[test]
fn invalid_arguments_are_usage_errors() {
    for args in [&["perf"][..], &["perf", "--rw", "sideways"], &["fly"], &[]] {
        let output = ashlar().args(args).output().expect("run ashlar");
        assert_eq!(output.status.code(), Some(2), "{args:?}");
    }
}

#[test]
fn invalid_nqn_is_usage_error() {
    let error = crate::fixture::fail(ashlar().args(["perf", "--subsystem", "my-volume"]), 2);
    assert!(error.contains("nqn."), "{error}");
}

#[test]
fn help_lists_exit_codes() {
    let help = succeed(ashlar().arg("--help"));
    assert!(help.contains("6 unavailable"), "{help}");
}
