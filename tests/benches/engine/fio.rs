//! Baseline: runs fio directly on a region of each device that the engine does not use.

use std::path::Path;
use std::process::{Command, Stdio};

use ashlar_reactor::next_iteration;
use ashlar_tests::loop_device::LoopDevice;
use serde_json::Value;

use crate::fixture::error_context;

/// The fio workload for each device.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Job {
    /// `randread`, `randwrite` or `write`.
    pub(crate) rw: &'static str,
    pub(crate) kib: u32,
    pub(crate) queues: usize,
    pub(crate) depth: usize,
    pub(crate) seconds: u64,
}

/// Result of a fio run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outcome {
    /// I/Os per second of the slowest device.
    pub(crate) iops: f64,
    /// CPU time per I/O, in microseconds.
    pub(crate) cpu_us: f64,
}

/// Runs the job on all devices in parallel. Blocks the data core, so the engine must be idle.
pub(crate) async fn run(devices: &[LoopDevice], job: Job) -> Result<Outcome, String> {
    let Job { rw, kib, queues, depth, seconds } = job;
    let mut fio = Command::new("fio");
    fio.args(["--direct=1", "--ioengine=io_uring", "--time_based", "--output-format=json", "--offset=50%"]);
    fio.args(["--size=128m".to_owned(), format!("--bs={kib}k"), format!("--rw={rw}")]);
    fio.args([format!("--iodepth={depth}"), format!("--numjobs={queues}"), format!("--runtime={seconds}")]);
    for device in devices {
        let path = device.path().display();
        fio.args([format!("--name={path}"), format!("--filename={path}")]);
    }
    let output = fio.stdin(Stdio::null()).output().map_err(error_context("run fio"))?;
    // The core's cached clock is refreshed in the next iteration.
    next_iteration().await;
    if !output.status.success() {
        return Err(format!("fio failed: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    let report: Value = serde_json::from_slice(&output.stdout).map_err(error_context("parse fio output"))?;
    let jobs = report["jobs"].as_array().ok_or("fio output has no jobs array")?;
    let side = if rw == "randread" { "read" } else { "write" };
    let number = |job: &Value, name: &str| job.pointer(name).and_then(Value::as_f64).unwrap_or(f64::NAN);
    let iops = |job: &Value| number(job, &format!("/{side}/iops"));
    let device_iops = |path: &Path| {
        let own = jobs.iter().filter(|job| job["jobname"].as_str() == path.to_str());
        own.map(iops).sum::<f64>()
    };
    let busy = |job: &Value| (number(job, "/usr_cpu") + number(job, "/sys_cpu")) * 1e4;
    Ok(Outcome {
        iops: devices.iter().map(|device| device_iops(device.path())).fold(f64::INFINITY, f64::min),
        cpu_us: jobs.iter().map(busy).sum::<f64>() / jobs.iter().map(iops).sum::<f64>(),
    })
}
