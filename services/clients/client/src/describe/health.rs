//! Severities, and the objects of health conditions.

use ashlar_proto::v1::{ObjectReference, Severity};

pub fn severity(severity: Severity) -> &'static str {
    match severity {
        Severity::Unspecified => "unknown",
        Severity::Ok => "ok",
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

/// Returns the type and the name of an object, such as `volume db`.
pub fn object_name(object: &ObjectReference) -> String {
    match object.r#type.as_str() {
        "member" => format!("node number {}", object.display_name),
        kind => format!("{kind} {}", object.display_name).trim_end().to_owned(),
    }
}
