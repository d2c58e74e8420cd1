//! The parameters of an action's URL, and the contents of its fields.
//!
//! Only [`Values::secret`] returns a secret. Pages and commands are built from [`Values::get`], and so show none.

use std::collections::BTreeMap;

use ashlar_client::units::parse_volume_size;
use ashlar_proto::names::{Name, check_snapshot_name};

use super::problem::Problem;

/// The field in which the user types the name of what a destructive action affects.
pub(super) const CONFIRM: &str = "confirm";

/// The hidden field with the digest of the consequences that the form has shown.
pub(super) const REVIEWED: &str = "reviewed";

/// The check box with the token of the consequences that the API has previewed.
pub(super) const ACCEPTED: &str = "accepted";

/// Marks a submission that only updates the command.
pub(super) const PREVIEW: &str = "preview";

/// Starts the name of each field for a password, a key or a token.
pub(super) const SECRET_PREFIX: &str = "secret-";

/// The fields for the address of a server.
const SERVER_FIELDS: [&str; 2] = ["endpoint", "server"];

#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Values(BTreeMap<String, String>);

impl Values {
    /// A link can fill in fields, but never the confirmation or a secret.
    pub(super) fn from_link(mut query: BTreeMap<String, String>) -> Self {
        for name in [CONFIRM, REVIEWED, ACCEPTED, PREVIEW] {
            query.remove(name);
        }
        query.retain(|name, _| !name.starts_with(SECRET_PREFIX));
        Self(query)
    }

    pub(super) fn with_submitted(mut self, body: BTreeMap<String, String>) -> Self {
        self.0.extend(body);
        self
    }

    pub(super) fn set_default(&mut self, name: &str, value: &str) {
        self.0.entry(name.to_owned()).or_insert_with(|| value.to_owned());
    }

    /// Returns a value without surrounding spaces. A missing one is empty, and so is one that must not be shown.
    pub(super) fn get(&self, name: &str) -> &str {
        if name.starts_with(SECRET_PREFIX) || self.misplaced_secret(name).is_some() {
            ""
        } else {
            self.secret(name)
        }
    }

    /// Like [`Self::get`], for a value that goes only into a request.
    pub(super) fn secret(&self, name: &str) -> &str {
        self.0.get(name).map_or("", |value| value.trim())
    }

    /// Names the secret that was entered in a field that is not meant for one, if there is any.
    pub(super) fn misplaced_secret(&self, name: &str) -> Option<&'static str> {
        if self.secret(name).contains("PRIVATE KEY-----") {
            return Some("a private key");
        }
        self.is_url_with_login(name).then_some("a user and password")
    }

    /// Recognizes `SCHEME://USER:PASSWORD@HOST`. A URL parser would miss a password that contains a slash.
    fn is_url_with_login(&self, name: &str) -> bool {
        let value = self.secret(name);
        let Some((scheme, rest)) = value.split_once("://") else {
            // Without a scheme, it could also be an NQN or a path.
            return SERVER_FIELDS.contains(&name) && value.contains('@');
        };
        scheme.bytes().all(|byte| byte.is_ascii_alphanumeric())
            && rest.rsplit_once('@').is_some_and(|(login, _)| login.contains(':'))
    }

    /// Returns a value, or the word that stands for it in a command until it is filled in.
    pub(super) fn get_or<'a>(&'a self, name: &str, placeholder: &'a str) -> &'a str {
        match self.get(name) {
            "" => placeholder,
            value => value,
        }
    }

    /// Returns the `confirmation` of a request.
    pub(super) fn confirmation(&self) -> String {
        self.get(ACCEPTED).to_owned()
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
        let values = Values::from_link(Values::of(&[("name", " db "), (CONFIRM, "db"), (ACCEPTED, "any")]).0);
        assert_eq!(values.get("name"), "db");
        assert_eq!([values.get(CONFIRM), &values.confirmation()], ["", ""]);
    }

    #[test]
    fn secret_comes_only_from_a_submission_and_is_not_shown() {
        let given = Values::of(&[("secret-key", " hunter2\n"), ("url", "s3://id:hunter/2@bucket")]);
        assert_eq!(Values::from_link(given.0.clone()).secret("secret-key"), "");
        let submitted = Values::default().with_submitted(given.0);
        assert_eq!(submitted.secret("secret-key"), "hunter2");
        assert_eq!([submitted.get("secret-key"), submitted.get("url")], ["", ""]);
        assert_eq!(Values::of(&[("url", "s3://bucket/a@b")]).get("url"), "s3://bucket/a@b");
    }

    #[test]
    fn sizes_have_the_syntax_of_the_command_line() {
        let parse = |text| Values::of(&[("size", text)]).size_bytes("size").ok();
        assert_eq!(parse("1.5 GiB"), Some(3 << 29));
        assert_eq!(parse("256m"), Some(256 << 20));
        assert_eq!(parse("10"), None);
    }
}
