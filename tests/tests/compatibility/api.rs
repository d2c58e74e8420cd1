//! Runs `buf breaking` with the rules in `proto/buf.yaml`, and names what it finds.

use std::path::Path;
use std::process::Command;

use ashlar_tests::command::succeed;
use ashlar_tests::minio::conda_program;
use serde_json::Value;

use super::changelog::Break;
use super::repository_path;

/// The exit code of buf if it has findings.
const EXIT_FINDINGS: i32 = 100;

fn buf() -> Command {
    let mut command = conda_program("buf");
    command.current_dir(repository_path("proto"));
    command
}

/// Returns the current API as a buf image, without comments.
pub(super) fn image() -> Vec<u8> {
    let output = buf().args(["build", "--exclude-source-info", "--output", "-"]).output().expect("run buf");
    assert!(output.status.success(), "buf build failed: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Returns the incompatible changes since the image at `recorded`.
pub(super) fn breaks(recorded: &Path) -> Vec<Break> {
    let mut command = buf();
    command.args(["breaking", "--error-format", "json", "--against"]).arg(recorded);
    let output = command.output().expect("run buf");
    if output.status.success() {
        return Vec::new();
    }
    let findings = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.code() == Some(EXIT_FINDINGS) && !findings.is_empty(),
        "buf breaking failed: {findings}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let image = succeed(buf().arg("build").arg(recorded).args(["--output", "-#format=json"]));
    let image: Value = serde_json::from_str(&image).expect("parse image");
    let to_break = |line: &str| {
        let finding: Value = serde_json::from_str(line).expect("parse finding");
        // No row of the changelog may excuse this, because nothing was compared.
        assert_ne!(finding["type"], "COMPILE", "the API does not compile: {finding}");
        let problem = finding["message"].as_str().expect("a finding has a message").to_owned();
        Break { name: recorded_name(&image, finding["path"].as_str(), &problem), problem }
    };
    findings.lines().map(to_break).collect()
}

/// Returns the quoted text that follows `noun` in a message of buf.
fn quoted<'a>(message: &'a str, noun: &str) -> Option<&'a str> {
    let start = message.to_ascii_lowercase().find(&format!("{noun} \""))?;
    message[start..].split('"').nth(1)
}

/// Returns the item of a JSON array whose `key` has this value.
fn find<'a>(items: &'a Value, key: &str, value: &Value) -> Option<&'a Value> {
    items.as_array()?.iter().find(|item| item[key] == *value)
}

/// Returns what a finding is about: a name such as `ashlar.v1.Volume.size_bytes`, or else a file.
///
/// buf gives a field or an enum value by its number, or by its new name. Users know the name in `image`.
fn recorded_name(image: &Value, path: Option<&str>, message: &str) -> String {
    let path = path.or_else(|| quoted(message, "file")).expect("a finding names a file");
    let Some(owner) = ["message", "enum", "service"].iter().find_map(|noun| quoted(message, noun)) else {
        return path.to_owned();
    };
    let file = find(&image["file"], "name", &path.into()).unwrap_or(&Value::Null);
    let member = |noun: &str, types: &str, members: &str| {
        let number = quoted(message, noun)?;
        let definition = find(&file[types], "name", &owner.into());
        let member = definition.and_then(|found| find(&found[members], "number", &number.parse().ok()?));
        Some(member.and_then(|member| member["name"].as_str()).unwrap_or(number))
    };
    let member = quoted(message, "rpc")
        .or_else(|| member("field", "messageType", "field"))
        .or_else(|| member("enum value", "enumType", "value"));
    let parts = [file["package"].as_str(), Some(owner), member];
    Vec::from_iter(parts.into_iter().flatten()).join(".")
}
