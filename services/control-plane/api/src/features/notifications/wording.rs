//! The subject, text and JSON of a notification. `docs/how-to/monitoring.md` describes them.

use std::time::{Duration, UNIX_EPOCH};

use ashlar_control::health::{IncidentNotice, IncidentPhase};
use ashlar_transfer::Letter;
use serde_json::{Value, json};
use uuid::Uuid;

/// Length of the summary in a subject or headline. Ten headlines fit into [`CONTENT_BYTES_MAX`].
const SUMMARY_BYTES_MAX: usize = 120;

/// Length of each text of an incident. They can quote errors, and list many objects.
const FIELD_BYTES_MAX: usize = 1000;

/// Discord refuses a longer message.
const CONTENT_BYTES_MAX: usize = 2000;

/// The last millisecond that RFC 3339 can express.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

const TEST: &str =
    "This is a test. Ashlar will send a message here when an incident begins, worsens or ends.";

/// One message. Without notices, it is a test.
pub(super) struct Message<'a> {
    pub(super) cluster: Uuid,
    /// The name of the node that sends it.
    pub(super) node: &'a str,
    pub(super) notices: &'a [IncidentNotice],
}

/// Returns what a receiver of 0.6 gets if its mail server cannot be verified. It names nothing in the cluster.
pub(super) fn unverified_server_letter() -> Letter {
    let body = "An incident has begun, worsened or ended. Run `ashlar status` on a node to see it.\n\n\
        The details were withheld, because the mail server has no TLS or no valid certificate. To get them again, \
        find the receiver with `ashlar notification list`, and repeat `ashlar notification add` with --replace. \
        Give it the CA of the server with --ca-file, or accept that others can read the mail with \
        --server smtp+insecure://HOST.\n";
    Letter {
        subject: "[Ashlar] Incident; the mail server cannot be verified".to_owned(),
        body: body.to_owned(),
    }
}

/// Returns a single line of limited length. Tenants and hosts choose some of the names in a text.
fn line(text: &str, bytes_max: usize) -> String {
    let end = text.floor_char_boundary(bytes_max);
    let ellipsis = if end < text.len() { "..." } else { "" };
    text[..end].replace(char::is_control, " ") + ellipsis
}

fn format_time(time_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MS_MAX)))
        .to_string()
}

fn phase_name(phase: IncidentPhase) -> &'static str {
    match phase {
        IncidentPhase::Began => "began",
        IncidentPhase::Worsened => "worsened",
        IncidentPhase::Ended => "ended",
    }
}

fn headline(notice: &IncidentNotice) -> String {
    let change = match notice.phase {
        IncidentPhase::Ended => "ended".to_owned(),
        phase => format!("{} ({})", phase_name(phase), notice.severity.name()),
    };
    format!("Incident {} {change}: {}", notice.id, line(&notice.summary, SUMMARY_BYTES_MAX))
}

fn paragraph(notice: &IncidentNotice) -> String {
    let began = format_time(notice.began_ms);
    let lasted = match notice.phase {
        IncidentPhase::Ended => humantime::format_duration(Duration::from_secs(notice.lasted_s)).to_string(),
        IncidentPhase::Began | IncidentPhase::Worsened => String::new(),
    };
    let fields = [
        ("Began", &began),
        ("Lasted", &lasted),
        ("Cause", &notice.cause),
        ("Impact", &notice.impact),
        ("In progress", &notice.activity),
        ("To do", &notice.remedy),
    ];
    let mut text = headline(notice) + "\n";
    for (label, value) in fields.into_iter().filter(|(_, value)| !value.is_empty()) {
        text += &format!("  {label}: {}\n", line(value, FIELD_BYTES_MAX));
    }
    text
}

fn incident_json(notice: &IncidentNotice) -> Value {
    json!({
        "id": notice.id.0,
        "phase": phase_name(notice.phase),
        "severity": notice.severity.name(),
        "planned": notice.is_planned,
        "kind": notice.kind,
        "begin_time": format_time(notice.began_ms),
        "lasted_seconds": notice.lasted_s,
        "summary": line(&notice.summary, FIELD_BYTES_MAX),
        "cause": line(&notice.cause, FIELD_BYTES_MAX),
        "impact": line(&notice.impact, FIELD_BYTES_MAX),
        "activity": line(&notice.activity, FIELD_BYTES_MAX),
        "remedy": line(&notice.remedy, FIELD_BYTES_MAX),
    })
}

impl Message<'_> {
    /// Names the most severe incident that has not ended, or else the one that ended last.
    pub(super) fn subject(&self) -> String {
        let has_ended = |notice: &IncidentNotice| {
            self.notices.iter().rfind(|last| last.id == notice.id).map(|last| last.phase)
                == Some(IncidentPhase::Ended)
        };
        let foremost =
            self.notices.iter().max_by_key(|notice| (!has_ended(notice)).then_some(notice.severity));
        let Some(foremost) = foremost else { return "[Ashlar] Test".to_owned() };
        let headline = headline(foremost);
        match self.notices.len() - 1 {
            0 => format!("[Ashlar] {headline}"),
            more => format!("[Ashlar] {headline} (and {more} more)"),
        }
    }

    fn signature(&self) -> String {
        format!("Sent by node {} of Ashlar cluster {}.\n", self.node, self.cluster)
    }

    pub(super) fn text(&self) -> String {
        let mut paragraphs = Vec::from_iter(self.notices.iter().map(paragraph));
        if paragraphs.is_empty() {
            paragraphs.push(format!("{TEST}\n"));
        }
        paragraphs.push(self.signature());
        paragraphs.join("\n")
    }

    /// Chat tools take `text` or `content`, and ignore the other fields.
    pub(super) fn json(&self) -> Value {
        let text = self.text();
        let mut content = text.clone();
        if content.len() > CONTENT_BYTES_MAX {
            content = self.notices.iter().map(|notice| headline(notice) + "\n").collect();
            content += &self.signature();
            content.truncate(content.floor_char_boundary(CONTENT_BYTES_MAX));
        }
        json!({
            // Slack would take `<!channel>` for a mention.
            "text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
            "content": content,
            "allowed_mentions": { "parse": [] },
            "cluster": self.cluster.to_string(),
            "node": self.node,
            "incidents": Vec::from_iter(self.notices.iter().map(incident_json)),
        })
    }
}

#[cfg(test)]
mod tests {
    use ashlar_control::health::{IncidentId, Severity};

    use super::*;

    fn notice(id: u64, phase: IncidentPhase, severity: Severity, summary: &str) -> IncidentNotice {
        IncidentNotice {
            id: IncidentId(id),
            phase,
            severity,
            is_planned: false,
            kind: "NodeDown".to_owned(),
            began_ms: 0,
            lasted_s: 90,
            summary: summary.to_owned(),
            cause: String::new(),
            impact: "2 volumes are degraded".to_owned(),
            activity: String::new(),
            remedy: String::new(),
        }
    }

    fn message(notices: &[IncidentNotice]) -> Message<'_> {
        Message { cluster: Uuid::nil(), node: "a", notices }
    }

    #[test]
    fn subject_names_what_still_needs_attention() {
        let notices = [
            notice(1, IncidentPhase::Began, Severity::Critical, "pool a/fast is full"),
            notice(2, IncidentPhase::Began, Severity::Warning, "node c is down"),
            notice(1, IncidentPhase::Ended, Severity::Critical, "pool a/fast is full"),
        ];
        assert_eq!(
            message(&notices).subject(),
            "[Ashlar] Incident 2 began (warning): node c is down (and 2 more)"
        );
        let text = "Incident 2 began (warning): node c is down\n  Began: 1970-01-01T00:00:00Z\n  \
            Impact: 2 volumes are degraded\n\n\
            Incident 1 ended: pool a/fast is full\n  Began: 1970-01-01T00:00:00Z\n  Lasted: 1m 30s\n  \
            Impact: 2 volumes are degraded\n\n\
            Sent by node a of Ashlar cluster 00000000-0000-0000-0000-000000000000.\n";
        assert_eq!(message(&notices[1..]).text(), text);
    }

    #[test]
    fn long_and_hostile_texts_keep_every_id_within_the_limit_of_chat_tools() {
        let text = "<!channel>\r\nBcc: ä".repeat(500);
        let hostile = |id| IncidentNotice {
            cause: text.clone(),
            ..notice(id, IncidentPhase::Worsened, Severity::Critical, &text)
        };
        let notices = Vec::from_iter((1000..1010).map(hostile));
        assert!(!message(&notices).subject().contains(char::is_control));
        let json = message(&notices).json();
        let content = json["content"].as_str().expect("content is text");
        assert!(content.len() <= CONTENT_BYTES_MAX);
        assert!(notices.iter().all(|notice| content.contains(&notice.id.to_string())), "{content}");
        assert!(json["text"].as_str().is_some_and(|text| !text.contains('<') && !text.contains("\nBcc")));
    }
}
