//! YAML output.

use serde_json::Value;

/// Formats a value as a YAML document.
pub fn yaml(value: &Value) -> String {
    // JSON is valid YAML, so it serves as the fallback.
    serde_saphyr::to_string(value).unwrap_or_else(|_| format!("{value}\n"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lists_and_fields_are_indented_and_strings_stay_strings() {
        let value = json!({
            "volumes": [
                { "name": "db", "hosts": ["nqn:a", "plain"], "blocks": { "lost": 0 }, "empty": [] },
                { "name": "no", "size": 5 },
            ],
            "id": "1e3",
            "none": null,
        });
        let expected = r#"id: "1e3"
none: null
volumes:
- blocks:
    lost: 0
  empty: []
  hosts:
  - nqn:a
  - plain
  name: db
- name: "no"
  size: 5
"#;
        assert_eq!(yaml(&value), expected);
        assert_eq!(yaml(&json!([])), "[]\n");
    }
}
