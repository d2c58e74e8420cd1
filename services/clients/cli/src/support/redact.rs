//! Redacts secrets from bundle contents. Secrets are never collected deliberately, but they can appear in configuration
//! files and logs.

use ashlar_client::exit::{Exit, Failure, Outcome};
use regex::{Captures, Regex};

/// Replacement text for a secret.
const REDACTED: &str = "[redacted]";

/// Patterns that match secrets. The `before` capture group is kept as context.
const PATTERNS: &[&str] = &[
    // PEM keys and certificates, including those escaped in JSON strings.
    r"(?s)-----BEGIN [A-Z0-9 ]+-----.*?(?:-----END [A-Z0-9 ]+-----|\z)",
    // NVMe host keys in nvme-cli format (NVMe Base 2.0 §8.13.5.8, NVMe-TCP 1.0 §3.6.1.5).
    r#"(?:DHHC-1|NVMeTLSkey-1):[^\s"'\\]+"#,
    // Join token secrets and other long hexadecimal strings.
    r"\b[0-9A-Fa-f]{64,}\b",
    r#"(?i)(?P<before>\b(?:bearer|basic)\s+)[\w.~+/=-]{8,}"#,
    // Host NQNs are the only access control for volumes. Keep a prefix so that hosts can still be told apart.
    concat!(
        r"(?i)(?P<before>\bnqn\.[\w.:-]*?(?::uuid:|:(?:csi|host)\.[\w.-]*?)[0-9a-f]{8})",
        r"(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b",
    ),
    // The ID of a registered host is usually the end of its NQN.
    r#"(?P<before>\bhost_id"\s*:\s*"[0-9a-f]{8})(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b"#,
    r"(?P<before>://[^\s/:@]*:)[^\s/@]+@",
    // Values of keys whose names suggest a secret.
    concat!(
        r"(?i)(?P<before>(?:secret|passw|passphrase|token|credential|authorization|psk|",
        r"(?:api|private|host|ctrl|dhchap)[-_]?key)",
        r#"[\w-]*[\\"']*\s*[=:]\s*)"#,
        r#"(?:"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|\\"[^"\n]*"|[^\s,}\]"']+)"#,
    ),
];

/// The compiled redaction patterns.
#[derive(Debug, Clone)]
pub(super) struct Redactor(Vec<Regex>);

impl Redactor {
    pub(super) fn new() -> Outcome<Self> {
        let patterns: Result<_, _> = PATTERNS.iter().copied().map(Regex::new).collect();
        // Fail instead of writing an unredacted bundle.
        patterns.map(Self).map_err(|error| Failure::new(Exit::Failed, "compiling redaction patterns", error))
    }

    /// Returns `text` with secrets replaced.
    pub(super) fn redact(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for pattern in &self.0 {
            text = pattern.replace_all(&text, replacement).into_owned();
        }
        text
    }
}

/// Returns the text that replaces one match of a pattern.
fn replacement(captures: &Captures<'_>) -> String {
    let before = captures.name("before").map_or("", |before| before.as_str());
    let secret = captures[0].strip_prefix(before).unwrap_or_default();
    // Preserve quotes so that JSON and TOML stay parseable.
    let encloses = |quote: &&str| secret.starts_with(quote) && secret.ends_with(quote);
    let quote = ["\\\"", "\"", "'"].into_iter().find(encloses).unwrap_or_default();
    let is_empty_string = !quote.is_empty() && secret.len() <= 2 * quote.len();
    if is_empty_string { captures[0].to_owned() } else { format!("{before}{quote}{REDACTED}{quote}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_secrets_are_redacted() {
        let redactor = Redactor::new().expect("compile patterns");
        let token = "0123456789abcdef".repeat(4);
        for (text, expected) in [
            ("password = \"open sesame\" # old", "password = \"[redacted]\" # old"),
            ("{\"api_key\":\"x7\",\"a\":1}", "{\"api_key\":\"[redacted]\",\"a\":1}"),
            ("{\"next_page_token\": \"\"}", "{\"next_page_token\": \"\"}"),
            ("log: {\\\"token\\\": \\\"x 7\\\"} end", "log: {\\\"token\\\": \\\"[redacted]\\\"} end"),
            ("hosts = [\"DHHC-1:00:ia6z:\"]", "hosts = [\"[redacted]\"]"),
            ("Authorization: Bearer abcdefgh.x", "Authorization: [redacted] [redacted]"),
            ("GET http://me:pw@host/x", "GET http://me:[redacted]host/x"),
            (&format!("join 10.0.0.1:4421/{token}"), "join 10.0.0.1:4421/[redacted]"),
            ("-----BEGIN PRIVATE KEY-----\nMII\n-----END PRIVATE KEY-----\nx", "[redacted]\nx"),
            (
                "\"-----BEGIN EC PRIVATE KEY-----\\nMII\\n-----END EC PRIVATE KEY-----\\n\"",
                "\"[redacted]\\n\"",
            ),
            ("-----BEGIN PRIVATE KEY-----\nMII cut off", "[redacted]"),
            (
                "\"nqn.2014-08.org.nvmexpress:uuid:47c4e13d-648a-4739-83f5-b6323569d949\"",
                "\"nqn.2014-08.org.nvmexpress:uuid:47c4e13d[redacted]\"",
            ),
            (
                "nqn.2026-01.io.ashlar:csi.node-1.example.47c4e13d-648a-4739-83f5-b6323569d949 left",
                "nqn.2026-01.io.ashlar:csi.node-1.example.47c4e13d[redacted] left",
            ),
            (
                "nqn.2026-01.io.ashlar:host.web1.0123456789abcdef.47c4e13d-648a-4739-83f5-b6323569d949",
                "nqn.2026-01.io.ashlar:host.web1.0123456789abcdef.47c4e13d[redacted]",
            ),
            ("nqn.2026-01.io.ashlar:volume.47c4e13d-648a-4739-83f5-b6323569d949", ""),
            ("volume db is on 47c4e13d-648a-4739-83f5-b6323569d949", ""),
            ("listen = \"127.0.0.1:4420\"\npath = \"/dev/x\"", ""),
        ] {
            let expected = if expected.is_empty() { text } else { expected };
            assert_eq!(redactor.redact(text), expected);
        }
    }
}
