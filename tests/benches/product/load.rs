//! Runs load generators and parses their results.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::error::{BenchError, io};

/// Runs a program and parses its stdout as JSON.
pub(crate) fn json(program: &'static str, path: &Path, arguments: &[String]) -> Result<Value, BenchError> {
    let output = Command::new(path)
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .map_err(io("running a load generator"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        return Err(BenchError::Failed { program, stderr });
    }
    serde_json::from_slice(&output.stdout)
        .map_err(|error| BenchError::Output { program, expected: format!("JSON ({error})") })
}

/// Returns the number at a JSON pointer.
pub(crate) fn number(program: &'static str, document: &Value, pointer: &str) -> Result<f64, BenchError> {
    document
        .pointer(pointer)
        .and_then(Value::as_f64)
        .ok_or_else(|| BenchError::Output { program, expected: pointer.to_owned() })
}

/// Splits a command line on whitespace.
pub(crate) fn split_args(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

/// Returns the lower median.
pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(f64::NAN)
}

/// Formats a value in thousands, such as `812.4k`.
pub(crate) fn thousands(value: f64) -> String {
    format!("{:.1}k", value / 1000.0)
}
