//! Renders forms and their problems.

use std::time::UNIX_EPOCH;

use maud::{Html, html};

use super::form::{Confirmation, Field, Form, Input, Variant};
use super::problem::Problem;
use super::values::{ACCEPTED, CONFIRM, PREVIEW, REVIEWED, Values};
use crate::context::Context;
use crate::view::{self, ButtonStyle, Page, Section, Tone};

/// A form in its current state.
pub(super) struct Shown {
    pub(super) form: Form,
    pub(super) variants: Vec<Variant>,
    pub(super) fields: Vec<Field>,
    pub(super) values: Values,
    pub(super) problem: Option<Problem>,
    /// Why the objects that the form describes may be out of date.
    pub(super) stale_reason: Option<String>,
}

impl Shown {
    fn is_invalid(&self, name: &str) -> bool {
        matches!(&self.problem, Some(Problem::Invalid { field, .. }) if *field == name)
    }

    /// The focus starts where the user has to type next. The consequences of a destructive action are read first.
    fn has_focus(&self, name: &str) -> bool {
        if self.problem.is_some() || self.form.confirmation.is_some() {
            return self.is_invalid(name);
        }
        self.fields.first().is_some_and(|field| field.name == name)
    }
}

pub(super) fn form(cx: &Context, section: Section, shown: &Shown) -> Page {
    let form = &shown.form;
    let rendered_ns = cx.now.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
    let token = match &shown.problem {
        Some(Problem::Unconfirmed(question)) => Some(&question.token),
        _ => None,
    };
    let button_style = if form.confirmation.is_some() || token.is_some() {
        ButtonStyle::Danger
    } else {
        ButtonStyle::Primary
    };
    let body = html! {
        form.card.action method="post" action=(cx.uri) data-preview {
            input type="hidden" name="csrf_token" value=(cx.csrf_token);
            // Tells a double click from a second use of the form.
            input type="hidden" name="rendered" value=(rendered_ns);
            @if let Some(problem) = &shown.problem { (alert(problem, "problem")) }
            (variants(&shown.variants))
            p { (view::sentence(cx, &form.summary)) }
            div.stack.tight id="action-status" data-live {
                @if let Some(reason) = &shown.stale_reason {
                    (view::callout(Tone::Warning, html! { "This form may be out of date: " (view::prose(reason)) }))
                }
                @if let Some(status) = &form.status { (status) }
            }
            @for field in &shown.fields { (input(shown, field)) }
            @if let Some(confirmation) = &form.confirmation { (confirm(shown, confirmation)) }
            @if let Some(token) = token {
                label.row {
                    // Not required: a user who changes the fields instead gets a new question, or none.
                    input type="checkbox" name=(ACCEPTED) value=(token) aria-describedby="problem";
                    "I accept the consequences above"
                }
            }
            div.row {
                (view::submit_button(cx, form.button, button_style))
                a.button href=(form.parent.url) { "Cancel" }
            }
            div.stack.tight.action-command {
                h2 { "Equivalent command" }
                div id="action-command" data-preview-part { (view::command(&form.command.to_string())) }
                noscript {
                    button.button type="submit" name=(PREVIEW) value="command" formnovalidate { "Update the command" }
                }
            }
        }
    };
    let page = Page::new(section, cx.names.apply(&form.title), body)
        .parent(cx.names.apply(&form.parent.label), &form.parent.url)
        .fixed();
    match &shown.problem {
        Some(problem) => page.http_status(problem.http_status()),
        None => page,
    }
}

/// Explains why there is no form. The problem of a `submission` matters more: an object may be gone because of it.
pub(super) fn without_form(section: Section, cause: &Problem, submission: Option<&Problem>) -> Page {
    let body = html! {
        div.card.action {
            @if let Some(problem) = submission.filter(|problem| *problem != cause) { (alert(problem, "problem")) }
            (alert(cause, "cause"))
            div.row { a.button href="/" { "Go to the overview" } }
        }
    };
    let status = submission.unwrap_or(cause).http_status();
    Page::new(section, "This action is not available", body).fixed().http_status(status)
}

fn variants(variants: &[Variant]) -> Html {
    html! {
        @if !variants.is_empty() {
            nav.action-variants aria-label="Variants of this form" {
                @for Variant { link, is_current } in variants {
                    a href=(link.url) aria-current=[is_current.then_some("page")] { (link.label) }
                }
            }
        }
    }
}

fn alert(problem: &Problem, id: &str) -> Html {
    let message = html! {
        strong { (problem.heading()) }
        @for detail in problem.details() { p { (view::prose(&view::capitalize(detail))) } }
        @if let Some(remedy) = problem.remedy() { p { (remedy) } }
    };
    html! { div id=(id) role="alert" { (view::callout(Tone::Critical, message)) } }
}

fn input(shown: &Shown, field: &Field) -> Html {
    let name = field.name;
    let id = format!("field-{name}");
    let value = shown.values.get(name);
    let invalid = shown.is_invalid(name).then_some("true");
    let described_by = if invalid.is_some() { format!("problem {id}-help") } else { format!("{id}-help") };
    html! {
        div.field {
            label for=(id) {
                (field.label)
                @if matches!(field.input, Input::OptionalText | Input::Lines) { span.muted { " (optional)" } }
            }
            @if let Input::Select(choices) = &field.input {
                select id=(id) name=(name) aria-describedby=(described_by) aria-invalid=[invalid]
                    autofocus[shown.has_focus(name)] {
                    // Otherwise the browser would select the first choice in place of one that has vanished.
                    @if !choices.iter().any(|choice| choice.value == value) {
                        option value=(value) selected { "Choose…" }
                    }
                    @for choice in choices {
                        option value=(choice.value) selected[choice.value == value] { (choice.label) }
                    }
                }
            } @else if matches!(field.input, Input::Secret) {
                // Unlike `off`, `new-password` keeps a browser from filling in a password that it has stored.
                input id=(id) name=(name) type="password" aria-describedby=(described_by) aria-invalid=[invalid]
                    autofocus[shown.has_focus(name)] autocomplete="new-password";
                @if !shown.values.secret(name).is_empty() {
                    p.error { "Enter this again. The console never sends a secret back to the browser." }
                }
            } @else if matches!(field.input, Input::Lines) {
                textarea id=(id) name=(name) rows="2" aria-describedby=(described_by) aria-invalid=[invalid]
                    spellcheck="false" { (value) }
            } @else {
                input id=(id) name=(name) type="text" value=(value) aria-describedby=(described_by)
                    aria-invalid=[invalid] required[matches!(field.input, Input::RequiredText)]
                    autofocus[shown.has_focus(name)] autocomplete="off" autocapitalize="none" spellcheck="false";
            }
            p.hint id={ (id) "-help" } { (view::prose(&field.help)) }
        }
    }
}

fn confirm(shown: &Shown, confirmation: &Confirmation) -> Html {
    let invalid = shown.is_invalid(CONFIRM).then_some("true");
    // The user has to type again what applied to other consequences.
    let is_current = shown.values.get(REVIEWED) == confirmation.digest();
    let typed = if is_current { shown.values.get(CONFIRM) } else { "" };
    html! {
        div.stack.tight.action-confirmation {
            h2 { "Consequences" }
            ul id="consequences" { @for text in &confirmation.consequences { li { (view::prose(text)) } } }
            input type="hidden" name=(REVIEWED) value=(confirmation.digest());
            div.field {
                label id="confirm-label" for="field-confirm" data-preview-part {
                    "To confirm, type " (confirmation.subject)
                    @if !confirmation.expected.is_empty() { ": " code { (confirmation.expected) } }
                }
                input id="field-confirm" name=(CONFIRM) type="text" value=(typed) aria-describedby="consequences"
                    aria-invalid=[invalid] required autofocus[shown.has_focus(CONFIRM)] autocomplete="off"
                    autocapitalize="none" spellcheck="false";
            }
        }
    }
}
