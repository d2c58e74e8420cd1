//! Tests of the offline `ashlar device` commands, and of an unreachable API.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::fixture::{ashlar, fail, succeed};
use ashlar_tests::obsolete_device::make_obsolete;
use serde_json::Value;

/// Creates a temporary directory on a file system that supports direct I/O.
fn directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("create temp directory")
}

fn formatted(directory: &Path) -> PathBuf {
    let path = directory.join("device");
    succeed(ashlar().args(["device", "format", "--create", "1g", "--label", "left"]).arg(&path));
    path
}

fn json(args: &[&str], path: &Path) -> Value {
    let text = succeed(ashlar().args(["-o", "json", "device"]).args(args).arg(path));
    serde_json::from_str(&text).expect("parse JSON output")
}

#[test]
fn new_device_is_consistent_and_empty() {
    let directory = directory();
    let path = formatted(directory.path());
    let report = json(&["inspect", "--extents"], &path);
    assert_eq!(report["label"], "left");
    assert_eq!(report["bytes"], 1 << 30);
    assert_eq!(report["node"], Value::Null, "the device is unassigned");
    assert_eq!(report["lane_list"].as_array().map(Vec::len), Some(4));
    assert_eq!(report["extent_list"], Value::Array(Vec::new()));
    let checked = json(&["check", "--data"], &path);
    assert_eq!(checked["errors"], 0, "{checked}");
    assert_eq!(checked["warnings"], 0, "{checked}");
    let table = succeed(ashlar().args(["device", "inspect"]).arg(&path));
    assert!(table.contains("left") && table.contains("in doubt"), "{table}");
}

#[test]
fn format_keeps_existing_contents_unless_forced() {
    let directory = directory();
    let path = formatted(directory.path());
    let before = json(&["inspect"], &path)["device"].clone();
    let error = fail(ashlar().args(["device", "format"]).arg(&path), 4);
    assert!(error.contains("Ashlar device") && error.contains("--force"), "{error}");
    assert_eq!(json(&["inspect"], &path)["device"], before);
    let again = json(&["format", "--force"], &path);
    assert_ne!(again["device"], before);
}

#[test]
fn a_device_in_use_is_a_conflict() {
    let directory = directory();
    let path = formatted(directory.path());
    let lock = File::open(&path).expect("open");
    lock.try_lock().expect("lock device");
    let error = fail(ashlar().args(["device", "inspect"]).arg(&path), 4);
    assert!(error.contains("in use"), "{error}");
}

#[test]
fn unformatted_file_is_rejected_and_unmodified() {
    let directory = directory();
    let path = directory.path().join("file");
    fs::write(&path, vec![7; 1 << 20]).expect("write");
    for command in ["inspect", "check"] {
        let error = fail(ashlar().args(["device", command]).arg(&path), 3);
        assert!(error.contains("not an Ashlar device"), "{error}");
        assert!(!error.contains("device format"), "{error}");
    }
    fail(ashlar().args(["device", "inspect"]).arg(directory.path().join("missing")), 3);
    let missing = fail(ashlar().args(["device", "format"]).arg(directory.path().join("missing")), 3);
    assert!(missing.contains("use --create"), "{missing}");
    let small = fail(ashlar().args(["device", "format"]).arg(&path), 5);
    assert!(small.contains("too small"), "{small}");
    assert!(fs::read(&path).expect("read").iter().all(|byte| *byte == 7));
    let exists = fail(ashlar().args(["device", "format", "--create", "1g"]).arg(&path), 4);
    assert!(exists.contains("exists") && exists.contains("omit --create"), "{exists}");
}

/// Returns the bytes allocated to a file.
fn allocated_bytes(path: &Path) -> u64 {
    fs::metadata(path).expect("file exists").blocks() * 512
}

#[test]
fn new_file_is_preallocated_unless_sparse() {
    let directory = directory();
    let [preallocated, sparse, oversized] =
        ["whole", "sparse", "none"].map(|name| directory.path().join(name));
    succeed(ashlar().args(["device", "format", "--create", "1g"]).arg(&preallocated));
    assert!(allocated_bytes(&preallocated) >= 1 << 30);
    let mode = fs::metadata(&preallocated).expect("file exists").mode();
    assert_eq!(mode & 0o777, 0o600, "volume data must be readable only by the owner");
    succeed(ashlar().args(["device", "format", "--create", "1g", "--sparse"]).arg(&sparse));
    assert!((1..1 << 28).contains(&allocated_bytes(&sparse)), "{} bytes allocated", allocated_bytes(&sparse));
    let error = fail(ashlar().args(["device", "format", "--create", "15t"]).arg(&oversized), 5);
    assert!(error.contains("--sparse"), "{error}");
    assert!(!oversized.exists(), "a failed format removes the file");
}

#[test]
fn check_reports_corrupt_superblock() {
    let directory = directory();
    let path = formatted(directory.path());
    let file = File::options().write(true).open(&path).expect("open");
    file.write_all_at(&[0x55; 4096], 0).expect("write");
    let checked = json(&["check"], &path);
    assert_eq!(checked["errors"], 0, "three copies are left");
    let text = checked["findings"].to_string();
    assert!(text.contains("superblock copy 0"), "{text}");
}

#[test]
fn device_of_an_earlier_version_is_refused_untouched() {
    let directory = directory();
    let path = formatted(directory.path());
    make_obsolete(&path);
    let modified = || fs::metadata(&path).and_then(|file| file.modified()).expect("read modification time");
    let before = modified();
    let image = directory.path().join("image");
    let salvage = ["salvage", "--volume", "db", "--image", image.to_str().expect("path is UTF-8")];
    for arguments in [&["inspect"][..], &["check"], &salvage] {
        let error = fail(ashlar().arg("device").args(arguments).arg(&path), 5);
        assert!(error.contains(&path.display().to_string()), "{error}");
        assert!(error.contains("0.5 or earlier") && error.contains("`ashlar backup recover`"), "{error}");
    }
    assert_eq!(modified(), before);
}

#[test]
fn missing_api_socket_is_unavailable() {
    let error = fail(ashlar().args(["volume", "show", "--api", "/nowhere/api.sock"]), 6);
    assert!(error.contains("--api") && error.contains("No such file"), "{error}");
}
