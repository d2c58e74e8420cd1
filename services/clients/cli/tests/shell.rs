//! Tests of help, version, completion, man pages and usage errors.

use std::os::unix::net::UnixListener;
use std::time::{Duration, Instant};

use crate::fixture::{ashlar, succeed};

#[test]
fn version_matches_package() {
    for argument in ["--version", "version"] {
        let text = succeed(ashlar().arg(argument));
        assert_eq!(text.trim(), format!("ashlar {}", env!("CARGO_PKG_VERSION")));
    }
}

#[test]
fn every_shell_has_a_completion_script() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        assert!(succeed(ashlar().args(["completion", shell])).contains("ashlar"), "{shell}");
    }
}

#[test]
fn completion_offers_commands_and_options() {
    let complete = |line: &str| {
        let text = succeed(ashlar().args(["complete", "--"]).args(line.split(' ')));
        Vec::from_iter(text.lines().filter_map(|line| line.split('\t').next())).join(" ")
    };
    assert_eq!(complete("ashlar nvme disc"), "discover");
    assert_eq!(complete("ashlar backup target "), "list add set remove help");
    assert_eq!(complete("ashlar volume clone --sn"), "--snapshot-provisioning");
    assert_eq!(complete("ashlar volume wait db --for h"), "healthy");
}

#[test]
fn completion_is_quick_and_silent_without_a_cluster() {
    let directory = tempfile::tempdir().expect("create temp directory");
    let stalled = directory.path().join("stalled.sock");
    let _listener = UnixListener::bind(&stalled).expect("bind socket");
    for socket in [stalled, directory.path().join("missing.sock")] {
        let start = Instant::now();
        let mut command = ashlar();
        command.args(["complete", "--", "ashlar", "volume", "show", "--api"]).arg(&socket).arg("");
        let output = command.output().expect("run ashlar");
        assert!(
            output.status.success() && output.stdout.is_empty() && output.stderr.is_empty(),
            "{output:?}"
        );
        // A request would time out after 10 s.
        assert!(start.elapsed() < Duration::from_secs(8), "{socket:?}");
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
