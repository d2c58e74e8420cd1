//! Severities, incidents, and the objects of health conditions.

use ashlar_proto::v1::{Health, Incident, ObjectReference, Severity};

pub fn severity(severity: Severity) -> &'static str {
    match severity {
        Severity::Unspecified => "unknown",
        Severity::Ok => "ok",
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

/// Returns whether an operator has caused an incident, and it does no more harm than is expected.
pub fn is_routine(incident: &Incident) -> bool {
    incident.planned && incident.severity() == Severity::Warning
}

/// Returns `planned`, or else the severity.
pub fn incident_label(incident: &Incident) -> &'static str {
    if is_routine(incident) { "planned" } else { severity(incident.severity()) }
}

/// Returns the severity, and whether planned work is its only cause.
pub fn overall(health: &Health) -> &'static str {
    if !health.incidents.is_empty() && health.incidents.iter().all(is_routine) {
        return "warning (planned)";
    }
    severity(health.status())
}

/// Returns the type and the name of an object, such as `volume db`.
pub fn object_name(object: &ObjectReference) -> String {
    match object.r#type.as_str() {
        "member" => format!("node number {}", object.display_name),
        kind => format!("{kind} {}", object.display_name).trim_end().to_owned(),
    }
}
