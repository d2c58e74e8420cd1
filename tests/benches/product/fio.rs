//! The raw speed of devices, measured with fio.

use std::path::PathBuf;
use std::process::Command;

use ashlar_tests::testbed::json;

/// Runs the same job on all devices at once and returns their total IOPS. `options` is split at whitespace.
pub(crate) fn iops(devices: &[PathBuf], options: &str) -> f64 {
    let mut fio = Command::new("fio");
    fio.args([
        "--direct=1",
        "--ioengine=io_uring",
        "--norandommap",
        "--group_reporting",
        "--output-format=json",
    ]);
    fio.args(options.split_whitespace());
    for device in devices {
        // An unescaped colon separates file names.
        fio.arg("--name=raw").arg(format!("--filename={}", device.to_string_lossy().replace(':', "\\:")));
    }
    let report = json(&mut fio);
    ["read", "write"].iter().map(|rw| report["jobs"][0][rw]["iops"].as_f64().expect("fio reports IOPS")).sum()
}
