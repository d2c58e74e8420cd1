//! Output and exit codes for `--check`, invalid arguments and startup errors.

use std::fs::File;
use std::net::TcpListener;
use std::process::Command;

use crate::process::{SETTINGS, empty_node, run, write};
use crate::volumes::temp_dir;

/// Runs the daemon with a configuration and returns its exit code and stderr.
fn run_with_config(text: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let directory = tempfile::tempdir().expect("create directory");
    let path = write(directory.path(), text);
    let path = path.to_str().expect("valid UTF-8");
    let output = run(&[&["--config", path], arguments].concat());
    let stderr = String::from_utf8_lossy(&output.stderr).replace(path, "FILE");
    (output.status.code(), stderr)
}

#[test]
fn example_passes_its_own_check() {
    let example = run(&["--print-example-config"]);
    assert!(example.status.success());
    let text = String::from_utf8(example.stdout).expect("valid UTF-8");
    assert_eq!(run_with_config(&text, &["--check"]), (Some(0), String::new()));
}

#[test]
fn check_accepts_a_valid_configuration() {
    let directory = tempfile::tempdir().expect("create directory");
    let path = write(directory.path(), SETTINGS);
    let path = path.to_str().expect("valid UTF-8");
    let output = run(&["--config", path, "--check"]);
    assert!(output.status.success());
    assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{path} is valid\n"));
}

#[test]
fn configuration_errors_name_the_line_key_and_valid_values() {
    let unknown =
        "FILE:2: cores.cuonts: unknown key; expected one of `cpus`, `count`, `pin`, `threads`, `spin_us`\n";
    let range = "FILE:2: scrub.interval_h: -1 is invalid; expected 0 to 8760\n";
    for (text, message) in [("[cores]\ncuonts = 1\n", unknown), ("[scrub]\ninterval_h = -1\n", range)] {
        for arguments in [&[][..], &["--check"]] {
            assert_eq!(run_with_config(text, arguments), (Some(1), message.to_owned()));
        }
    }
}

#[test]
fn stdout_write_failure_is_an_error_not_a_panic() {
    let directory = tempfile::tempdir().expect("create directory");
    let path = write(directory.path(), SETTINGS);
    let path = path.to_str().expect("valid UTF-8");
    for arguments in [&["--print-example-config"][..], &["--config", path, "--check"]] {
        let full = File::options().write(true).open("/dev/full").expect("open /dev/full");
        let mut program = Command::new(env!("CARGO_BIN_EXE_ashlard"));
        let output = program.args(arguments).stdout(full).output().expect("run ashlard");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.starts_with("failed to write to standard output: No space left"), "{stderr}");
    }
}

#[test]
fn unknown_arguments_are_refused() {
    assert_eq!(run(&["--colour"]).status.code(), Some(2));
    assert_eq!(run(&["--config", "FILE", "--name", "a"]).status.code(), Some(2));
}

#[test]
fn bind_errors_name_the_address() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let address = taken.local_addr().expect("get local address");
    let directory = temp_dir();
    let config = empty_node(directory.path());
    let metrics = config.replacen("127.0.0.1:0", &address.to_string(), 1);
    let portal = config
        .replace("[[portal]]\nlisten = \"127.0.0.1:0\"", &format!("[[portal]]\nlisten = \"{address}\""));
    for (text, message) in [
        (metrics, format!("failed to listen on {address} for metrics: Address already in use")),
        (portal, format!("failed to listen on {address}: Address already in use")),
    ] {
        let (status, stderr) = run_with_config(&text, &[]);
        assert_eq!(status, Some(1), "{stderr}");
        assert!(stderr.contains(&message), "{stderr}");
    }
}
