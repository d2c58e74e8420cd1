//! Maps byte offsets in the configuration text to line numbers and dotted key paths.

use std::ops::Range;

use toml::de::{DeTable, DeValue};

use crate::error::Problem;

/// The text of a configuration file.
#[derive(Clone, Copy)]
pub(super) struct SourceMap<'a> {
    text: &'a str,
}

impl<'a> SourceMap<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text }
    }

    /// Returns the line number of a byte offset, starting at 1.
    pub(super) fn line(self, offset: usize) -> usize {
        let before = self.text.as_bytes().get(..offset).unwrap_or(self.text.as_bytes());
        1 + before.iter().filter(|&&byte| byte == b'\n').count()
    }

    /// Creates a problem located at `span`.
    pub(super) fn problem(self, span: Range<usize>, message: impl Into<String>) -> Problem {
        Problem { line: self.line(span.start), key: self.key(&span), message: message.into() }
    }

    /// Returns the innermost key whose name or value contains `span`, or an empty string.
    fn key(self, span: &Range<usize>) -> String {
        // Use the recovering parser, so that keys can be found despite syntax errors elsewhere.
        let (table, _) = DeTable::parse_recoverable(self.text);
        key_in(table.get_ref(), span).unwrap_or_default()
    }

    /// Detects `[[name]]` written in place of `[name]`. Serde would misread the array's items as struct fields.
    pub(super) fn repeated_table(self, names: &[&str]) -> Option<Problem> {
        let (table, _) = DeTable::parse_recoverable(self.text);
        names.iter().find_map(|name| {
            let value = table.get_ref().get(*name)?;
            let message = format!("[[{name}]] is invalid; expected a single [{name}] table");
            value.get_ref().is_array().then(|| self.problem(value.span(), message))
        })
    }

    /// Converts a parser error to a problem, replacing Rust and serde type names with TOML terms.
    pub(super) fn parse_problem(self, error: &toml::de::Error) -> Problem {
        let mut message = error.message().to_owned();
        for (from, to) in [
            ("expected i64", "expected an integer"),
            ("expected a map", "expected a table"),
            ("expected a sequence", "expected an array"),
            ("invalid type: map", "invalid type: table"),
            ("invalid type: sequence", "invalid type: array"),
        ] {
            message = message.replace(from, to);
        }
        let message = match message.strip_prefix("unknown field ").and_then(|rest| rest.split_once(", ")) {
            Some((_, expected)) => format!("unknown key; {expected}"),
            None => message.replace("missing field", "missing key"),
        };
        match error.span() {
            Some(span) => self.problem(span, message),
            None => Problem { line: 1, key: String::new(), message },
        }
    }
}

fn key_in(table: &DeTable<'_>, span: &Range<usize>) -> Option<String> {
    let mut matched = None;
    for (name, value) in table {
        if let Some(inner) = key_in_value(value.get_ref(), span) {
            return Some(format!("{}.{inner}", name.get_ref()));
        }
        if contains_start(&name.span(), span)
            || contains_start(&value.span(), span)
            || is_item(value.get_ref(), span)
        {
            matched = Some(name.get_ref().to_string());
        }
    }
    matched
}

/// Returns the key path of `span` relative to `value`, if `value` contains it.
fn key_in_value(value: &DeValue<'_>, span: &Range<usize>) -> Option<String> {
    match value {
        DeValue::Table(table) => key_in(table, span),
        DeValue::Array(items) => items.iter().find_map(|item| key_in_value(item.get_ref(), span)),
        _ => None,
    }
}

/// Returns whether `span` is in an array element or an array-of-tables header.
fn is_item(value: &DeValue<'_>, span: &Range<usize>) -> bool {
    let DeValue::Array(items) = value else { return false };
    items.iter().any(|item| contains_start(&item.span(), span))
}

fn contains_start(outer: &Range<usize>, inner: &Range<usize>) -> bool {
    outer.start <= inner.start && inner.start < outer.end
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "[log]\nlevel = \"info\"\n\n[[pool]]\nname = \"a\"\ntags = [\"x\", \"y\"]\n\
                        [[pool.device]]\nsource = { kind = \"file\" }\n";

    fn at(needle: &str) -> (usize, String) {
        let start = TEXT.find(needle).expect("needle is in the text");
        let problem = SourceMap::new(TEXT).problem(start..start + needle.len(), "");
        (problem.line, problem.key)
    }

    #[test]
    fn span_maps_to_line_and_key() {
        assert_eq!(at("\"info\""), (2, "log.level".to_owned()));
        assert_eq!(at("level"), (2, "log.level".to_owned()));
        assert_eq!(at("\"a\""), (5, "pool.name".to_owned()));
        assert_eq!(at("\"y\""), (6, "pool.tags".to_owned()));
        assert_eq!(at("[[pool]]"), (4, "pool".to_owned()));
        assert_eq!(at("[[pool.device]]"), (7, "pool.device".to_owned()));
        assert_eq!(at("\"file\""), (8, "pool.device.source.kind".to_owned()));
    }

    #[test]
    fn offset_past_end_maps_to_last_line() {
        let source = SourceMap::new("a = 1\n");
        assert_eq!(source.line(6), 2);
        assert_eq!(source.line(600), 2);
    }
}
