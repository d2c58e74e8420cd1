//! The parameters of an action's URL, and the contents of its fields.

use std::collections::BTreeMap;

use ashlar_client::units::parse_volume_size;
use ashlar_proto::names::{Name, check_snapshot_name};

use super::problem::Problem;

/// The field in which the user types the name of what a destructive action affects.
pub(super) const CONFIRM: &str = "confirm";

/// The hidden field with the digest of the consequences that the form has shown.
pub(super) const REVIEWED: &str = "reviewed";

/// The button that only updates the command, for browsers without JavaScript.
pub(super) const PREVIEW: &str = "preview";

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Values(BTreeMap<String, String>);

impl Values {
    /// A link can fill in fields, but never the confirmation.
    pub(super) fn from_link(mut query: BTreeMap<String, String>) -> Self {
        for name in [CONFIRM, REVIEWED, PREVIEW] {
            query.remove(name);
        }
        Self(query)
    }

    pub(super) fn with_submitted(mut self, body: BTreeMap<String, String>) -> Self {
        self.0.extend(body);
        self
    }

    pub(super) fn set_default(&mut self, name: &str, value: &str) {
        self.0.entry(name.to_owned()).or_insert_with(|| value.to_owned());
    }

    /// Returns a value without surrounding spaces. A missing one is empty.
    pub(super) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", |value| value.trim())
    }

    /// Returns a value, or the word that stands for it in a command until it is filled in.
    pub(super) fn get_or<'a>(&'a self, name: &str, placeholder: &'a str) -> &'a str {
        match self.get(name) {
            "" => placeholder,
            value => value,
        }
    }

    /// Returns a parameter that identifies an object.
    pub(super) fn identifier(&self, name: &str) -> Result<String, Problem> {
        match self.get(name) {
            "" => Err(Problem::NotFound(format!("The link does not name a {name}"))),
            value => Ok(value.to_owned()),
        }
    }

    pub(super) fn size_bytes(&self, field: &'static str) -> Result<u64, Problem> {
        parse_volume_size(self.get(field)).map_err(|error| Problem::invalid(field, error))
    }

    /// Parses a field that may be empty.
    pub(super) fn parse_optional<T, E: ToString>(
        &self,
        field: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, Problem> {
        match self.get(field) {
            "" => Ok(None),
            text => parse(text).map(Some).map_err(|error| Problem::invalid(field, error)),
        }
    }

    pub(super) fn volume_name(&self, field: &'static str) -> Result<&str, Problem> {
        let name = self.get(field);
        Name::parse(name).map_err(|error| Problem::invalid(field, error))?;
        Ok(name)
    }

    /// Returns the name of a new snapshot or backup.
    pub(super) fn snapshot_name(&self, field: &'static str) -> Result<&str, Problem> {
        let name = self.get(field);
        check_snapshot_name(name).map_err(|error| Problem::invalid(field, error))?;
        Ok(name)
    }

    #[cfg(test)]
    pub(super) fn of(pairs: &[(&str, &str)]) -> Self {
        Self(pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_cannot_confirm() {
        let values = Values::from_link(Values::of(&[("name", " db "), (CONFIRM, "db")]).0);
        assert_eq!(values.get("name"), "db");
        assert_eq!(values.get(CONFIRM), "");
    }

    #[test]
    fn sizes_have_the_syntax_of_the_command_line() {
        let parse = |text| Values::of(&[("size", text)]).size_bytes("size").ok();
        assert_eq!(parse("1.5 GiB"), Some(3 << 29));
        assert_eq!(parse("256m"), Some(256 << 20));
        assert_eq!(parse("10"), None);
    }
}
