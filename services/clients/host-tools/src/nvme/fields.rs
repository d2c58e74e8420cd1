//! Renders a decoded NVMe structure as a list of field names, values and descriptions.

use ashlar_client::output::{self, Column};
use serde::ser::{Serialize, SerializeMap, Serializer};

/// A field's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Value {
    Number(u128),
    /// A bit field, shown in hexadecimal.
    Bits(u64),
    Text(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Field {
    name: String,
    value: Value,
    meaning: String,
}

/// Masks and names of the bits in a field.
pub(crate) type BitNames = &'static [(u64, &'static str)];

/// Fields in the structure's order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Fields(Vec<Field>);

impl Fields {
    /// Adds a numeric field.
    pub(crate) fn number(&mut self, name: &str, value: impl Into<u128>, meaning: impl Into<String>) {
        self.push(name, Value::Number(value.into()), meaning.into());
    }

    /// Adds a text field.
    pub(crate) fn text(&mut self, name: &str, value: impl Into<String>, meaning: impl Into<String>) {
        self.push(name, Value::Text(value.into()), meaning.into());
    }

    /// Adds a bit field, described by the names of its set bits.
    pub(crate) fn bits(&mut self, name: &str, value: impl Into<u64>, names: BitNames) {
        let value = value.into();
        let mut rest = value;
        let mut set = Vec::new();
        for (mask, text) in names {
            if value & mask == *mask {
                set.push((*text).to_owned());
                rest &= !mask;
            }
        }
        if rest != 0 {
            set.push(format!("{rest:#x}"));
        }
        self.push(name, Value::Bits(value), set.join(", "));
    }

    fn push(&mut self, name: &str, value: Value, meaning: String) {
        self.0.push(Field { name: name.to_owned(), value, meaning });
    }

    /// Renders a table, omitting zero or empty fields that have no description.
    pub(crate) fn table(&self) -> String {
        let mut table =
            output::table(&[Column::Text("field"), Column::Text("value"), Column::Text("meaning")]);
        for field in &self.0 {
            let is_empty = match &field.value {
                Value::Number(0) | Value::Bits(0) => true,
                Value::Text(text) => text.is_empty(),
                _ => false,
            };
            if is_empty && field.meaning.is_empty() {
                continue;
            }
            let value = match &field.value {
                Value::Number(number) => number.to_string(),
                Value::Bits(bits) => format!("{bits:#x}"),
                Value::Text(text) => text.clone(),
            };
            table.add_row([field.name.as_str(), &value, &field.meaning]);
        }
        output::render_table(&table)
    }

    /// Returns a field's value and description.
    #[cfg(test)]
    pub(crate) fn get(&self, name: &str) -> Option<(&Value, &str)> {
        let field = self.0.iter().find(|field| field.name == name)?;
        Some((&field.value, &field.meaning))
    }
}

impl Serialize for Fields {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for field in &self.0 {
            match &field.value {
                // SMART counters have 128 bits. Values above `u64` are emitted as strings, which JSON parsers preserve.
                Value::Number(number) => match u64::try_from(*number) {
                    Ok(number) => map.serialize_entry(&field.name, &number)?,
                    Err(_) => map.serialize_entry(&field.name, &number.to_string())?,
                },
                Value::Bits(bits) => map.serialize_entry(&field.name, bits)?,
                Value::Text(text) => map.serialize_entry(&field.name, text)?,
            }
        }
        map.end()
    }
}

/// Decodes a padded ASCII field, replacing non-printable bytes with dots.
pub(crate) fn ascii(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|&byte| byte == 0).unwrap_or(bytes.len());
    let text: String = bytes
        .iter()
        .take(end)
        .map(|&byte| if byte.is_ascii_graphic() || byte == b' ' { char::from(byte) } else { '.' })
        .collect();
    text.trim().to_owned()
}

/// Formats bytes in hexadecimal. Returns an empty string if all are zero.
pub(crate) fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    if bytes.iter().all(|&byte| byte == 0) {
        return String::new();
    }
    let mut text = String::with_capacity(bytes.len() * 2);
    for byte in bytes {
        // Writing into a String never fails.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_bits_are_named_and_unknown_ones_shown() {
        let mut fields = Fields::default();
        fields.bits("oncs", 0x8105_u16, &[(1, "Compare"), (4, "Dataset Management"), (2, "never")]);
        let (value, meaning) = fields.get("oncs").expect("field exists");
        assert_eq!(*value, Value::Bits(0x8105));
        assert_eq!(meaning, "Compare, Dataset Management, 0x8100");
    }

    #[test]
    fn table_omits_empty_fields() {
        let mut fields = Fields::default();
        fields.number("rab", 0_u8, "");
        fields.number("mdts", 0_u8, "no limit");
        fields.text("sn", "", "");
        let table = fields.table();
        assert!(table.contains("mdts") && !table.contains("rab") && !table.contains("sn"), "{table}");
    }

    #[test]
    fn json_keeps_every_field_in_order() {
        let mut fields = Fields::default();
        fields.number("b", 7_u8, "");
        fields.number("a", u128::MAX, "");
        fields.text("c", "x", "");
        let json = serde_json::to_string(&fields).expect("serialize to JSON");
        assert_eq!(json, r#"{"b":7,"a":"340282366920938463463374607431768211455","c":"x"}"#);
    }

    #[test]
    fn non_printable_bytes_are_sanitized() {
        assert_eq!(ascii(b"Ashlar \x1b[31m \0junk"), "Ashlar .[31m");
        assert_eq!(hex(&[0, 0]), "");
        assert_eq!(hex(&[0x0a, 0xff]), "0aff");
    }
}
