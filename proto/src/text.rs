//! Escapes text from callers, hosts and backup targets before it reaches a terminal or a log.

use std::borrow::Cow;

/// Returns whether a character controls a terminal, ends a line, or reverses the order in which text is shown.
fn is_special(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces control characters, other than those in `kept`, with `\uXXXX`. A JSON string keeps its value.
pub fn escape<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_escaped = |character: char| is_special(character) && !kept.contains(&character);
    if !text.contains(is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_escaped(character) {
            escaped += &format!("\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_json_keeps_its_value() {
        let hostile = "é\x1b[2J\r\u{9b}\u{202e}\n";
        assert_eq!(escape(hostile, &['\n']), "é\\u001b[2J\\u000d\\u009b\\u202e\n");
        let json = serde_json::Value::from(hostile).to_string();
        assert_eq!(serde_json::from_str::<String>(&escape(&json, &[])).expect("parse JSON"), hostile);
    }
}
