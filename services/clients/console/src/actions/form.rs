//! The description of a form, and the checks that follow from it.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use maud::Html;
use ring::digest::{SHA256, digest};

use super::command::Command;
use super::problem::Problem;
use super::values::{CONFIRM, REVIEWED, SECRET_PREFIX, Values};

pub(super) struct Form {
    /// Names the action, the kind of object and the object: "Delete volume db".
    pub(super) title: String,
    /// The page from which the form is reached.
    pub(super) parent: Link,
    /// What the action does. It may contain `code` spans.
    pub(super) summary: String,
    /// Shown above the fields, and kept up to date.
    pub(super) status: Option<Html>,
    /// Set if the action is destructive.
    pub(super) confirmation: Option<Confirmation>,
    pub(super) button: &'static str,
    pub(super) command: Command,
}

pub(super) struct Link {
    pub(super) label: String,
    pub(super) url: String,
}

impl Link {
    pub(super) fn new(label: &str, url: &str) -> Self {
        Self { label: label.to_owned(), url: url.to_owned() }
    }
}

/// One of several forms for the same task, such as those for S3 and for a directory.
pub(super) struct Variant {
    pub(super) link: Link,
    pub(super) is_current: bool,
}

pub(super) struct Confirmation {
    /// Sentences that depend neither on the fields nor on the clock, because any change voids the confirmation.
    pub(super) consequences: Vec<String>,
    /// What has to be typed, such as "the name of the volume".
    pub(super) subject: &'static str,
    pub(super) expected: String,
}

impl Confirmation {
    pub(super) fn digest(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(digest(&SHA256, self.consequences.join("\n").as_bytes()))
    }

    pub(super) fn check(&self, values: &Values) -> Result<(), Problem> {
        if values.get(REVIEWED) != self.digest() {
            return Err(Problem::Outdated);
        }
        if self.expected.is_empty() || values.get(CONFIRM) != self.expected {
            return Err(Problem::invalid(
                CONFIRM,
                format!("Type {} exactly: {}", self.subject, self.expected),
            ));
        }
        Ok(())
    }
}

pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    pub(super) input: Input,
    pub(super) default: String,
    pub(super) help: String,
}

pub(super) enum Input {
    RequiredText,
    OptionalText,
    /// Optional, and may have line breaks.
    Lines,
    /// Never sent back to the browser. The action checks whether it is needed.
    Secret,
    Select(Vec<Choice>),
}

pub(super) struct Choice {
    pub(super) value: String,
    pub(super) label: String,
}

impl Choice {
    pub(super) fn new(value: &str, label: &str) -> Self {
        Self { value: value.to_owned(), label: label.to_owned() }
    }
}

impl Field {
    pub(super) fn required(name: &'static str, label: &'static str) -> Self {
        Self { name, label, input: Input::RequiredText, default: String::new(), help: String::new() }
    }

    pub(super) fn optional(name: &'static str, label: &'static str) -> Self {
        Self { input: Input::OptionalText, ..Self::required(name, label) }
    }

    pub(super) fn secret(name: &'static str, label: &'static str) -> Self {
        debug_assert!(name.starts_with(SECRET_PREFIX), "the name of a field marks it as secret");
        Self { input: Input::Secret, ..Self::required(name, label) }
    }

    /// The field for the certificates of a private CA, for which a command has `--ca-file`.
    pub(super) fn ca_certificates() -> Self {
        let field = Self { input: Input::Lines, ..Self::required("ca", "CA certificates") };
        field.with_help("In PEM format, if the nodes do not trust the server's certificate yet.")
    }

    /// The first choice is the default.
    pub(super) fn select(name: &'static str, label: &'static str, choices: Vec<Choice>) -> Self {
        let default = choices.first().map(|choice| choice.value.clone()).unwrap_or_default();
        Self { input: Input::Select(choices), default, ..Self::required(name, label) }
    }

    pub(super) fn with_default(self, value: &str) -> Self {
        Self { default: value.to_owned(), ..self }
    }

    pub(super) fn with_help(self, text: impl Into<String>) -> Self {
        Self { help: text.into(), ..self }
    }
}

pub(super) fn fill_defaults(fields: &[Field], values: &mut Values) {
    for field in fields {
        values.set_default(field.name, &field.default);
    }
}

pub(super) fn validate(fields: &[Field], values: &Values) -> Result<(), Problem> {
    for field in fields {
        let value = values.get(field.name);
        let label = field.label;
        if !matches!(field.input, Input::Secret)
            && let Some(secret) = values.misplaced_secret(field.name)
        {
            return Err(Problem::invalid(field.name, format!("{label} must not contain {secret}")));
        }
        match &field.input {
            Input::RequiredText if value.is_empty() => {
                return Err(Problem::invalid(field.name, format!("{label} is required")));
            }
            Input::Select(choices) if !choices.iter().any(|choice| choice.value == value) => {
                return Err(Problem::invalid(field.name, format!("{label}: choose one of those listed")));
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn confirmation(consequence: &str) -> Confirmation {
        Confirmation { consequences: vec![consequence.to_owned()], subject: "it", expected: "db".to_owned() }
    }

    #[test]
    fn confirmation_needs_the_exact_name() {
        let shown = confirmation("trash");
        let check = |typed| shown.check(&Values::of(&[(REVIEWED, &shown.digest()), (CONFIRM, typed)]));
        assert_eq!(check("db"), Ok(()));
        for typed in ["", "DB", "db2", "yes"] {
            assert!(matches!(check(typed), Err(Problem::Invalid { field: CONFIRM, .. })), "{typed}");
        }
    }

    #[test]
    fn confirmation_is_void_once_the_consequences_change() {
        let values = Values::of(&[(REVIEWED, &confirmation("trash").digest()), (CONFIRM, "db")]);
        assert_eq!(confirmation("permanent").check(&values), Err(Problem::Outdated));
    }

    #[test]
    fn vanished_choice_is_not_replaced_by_the_default() {
        let fields = [Field::select("target", "Target", vec![Choice::new("a", "a")])];
        let mut values = Values::of(&[("target", "b")]);
        fill_defaults(&fields, &mut values);
        assert!(matches!(validate(&fields, &values), Err(Problem::Invalid { field: "target", .. })));
    }
}
