//! Why an action has not succeeded.

use ashlar_client::api::is_outcome_unknown;
use ashlar_proto::confirmation::Question;
use ashlar_proto::reason::Reason;
use axum::http::StatusCode;
use tonic::{Code, Status};

/// Nothing was changed, unless the variant or its text says otherwise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Problem {
    Invalid {
        field: &'static str,
        message: String,
    },
    NotFound(String),
    Forbidden(String),
    /// The text says how to get a new link.
    LoginTooOld(String),
    /// The state that the form needs cannot be read.
    Unavailable(String),
    /// The consequences are no longer those that the user has read.
    Outdated,
    /// The API wants the consequences confirmed.
    Unconfirmed(Question),
    Refused(String),
    /// A call was sent, and may have taken effect.
    OutcomeUnknown(String),
    /// Why a node must not be stopped yet. It may have entered maintenance.
    Blocked(Vec<String>),
}

impl Problem {
    pub(super) fn invalid(field: &'static str, message: impl ToString) -> Self {
        Self::Invalid { field, message: message.to_string() }
    }

    /// For the field `name`. `object` is a kind and a name, such as "Target offsite".
    pub(super) fn name_taken(object: &str) -> Self {
        Self::invalid("name", format!("{object} already exists; choose another name"))
    }

    /// Converts the error of a call that creates `object`. For a name that is taken, the API suggests a CLI option.
    pub(super) fn of_creation(status: Status, object: &str) -> Self {
        match Reason::from_status(&status) {
            Some(Reason::NameTaken) => Self::name_taken(object),
            _ => status.into(),
        }
    }

    pub(super) fn heading(&self) -> &'static str {
        match self {
            Self::Invalid { .. } => "Check your input",
            Self::NotFound(_) => "Not found",
            Self::Forbidden(_) => "Not allowed",
            Self::LoginTooOld(_) => "Log in again to do this",
            Self::Unavailable(_) => "The current state is unknown",
            Self::Outdated => "Something has changed since you opened this form",
            Self::Unconfirmed(_) => "Confirm this change",
            Self::Refused(_) => "The request failed",
            Self::OutcomeUnknown(_) => "The outcome is unknown",
            Self::Blocked(_) => "Do not stop the node yet",
        }
    }

    pub(super) fn details(&self) -> &[String] {
        match self {
            Self::Invalid { message: text, .. }
            | Self::NotFound(text)
            | Self::Forbidden(text)
            | Self::LoginTooOld(text)
            | Self::Unavailable(text)
            | Self::Refused(text)
            | Self::OutcomeUnknown(text) => std::slice::from_ref(text),
            Self::Outdated => &[],
            Self::Unconfirmed(question) => &question.consequences,
            Self::Blocked(blockers) => blockers,
        }
    }

    pub(super) fn remedy(&self) -> Option<&'static str> {
        match self {
            Self::Invalid { .. } | Self::Forbidden(_) | Self::Refused(_) => None,
            Self::LoginTooOld(_) => Some("Open the link in this browser, and then open this form again."),
            Self::NotFound(_) => Some("It may have been deleted since this page was opened."),
            Self::Unavailable(_) => Some("Try again when the cluster is reachable and has a quorum."),
            Self::Outdated => Some("Your request was not sent. Read the consequences again, and confirm."),
            Self::Unconfirmed(_) => {
                Some("Nothing has been changed yet. To accept this, check the box below.")
            }
            Self::OutcomeUnknown(_) => {
                Some("The change may have been made. Check whether it was before you try again.")
            }
            Self::Blocked(_) => Some("Check again in a moment, or after resolving the cause."),
        }
    }

    pub(super) fn http_status(&self) -> StatusCode {
        match self {
            Self::Invalid { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            Self::NotFound(_) => StatusCode::NOT_FOUND,
            Self::Forbidden(_) | Self::LoginTooOld(_) => StatusCode::FORBIDDEN,
            Self::Outdated | Self::Unconfirmed(_) | Self::Refused(_) | Self::Blocked(_) => {
                StatusCode::CONFLICT
            }
            Self::Unavailable(_) | Self::OutcomeUnknown(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        if let Some(question) = Question::from_status(&status) {
            return Self::Unconfirmed(question);
        }
        let message = status.message().to_owned();
        match status.code() {
            _ if is_outcome_unknown(&status) => Self::OutcomeUnknown(message),
            _ if Reason::from_status(&status) == Some(Reason::LoginTooOld) => Self::LoginTooOld(message),
            Code::PermissionDenied | Code::Unauthenticated => Self::Forbidden(message),
            _ => Self::Refused(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_without_an_answer_is_not_reported_as_failed() {
        // A leader can commit a change and lose its office before it answers.
        for status in [Status::deadline_exceeded("x"), Status::unknown("x"), Reason::NoLeader.status("x")] {
            assert_eq!(Problem::from(status), Problem::OutcomeUnknown("x".to_owned()));
        }
        assert_eq!(Problem::from(Reason::NameTaken.status("x")), Problem::Refused("x".to_owned()));
    }

    #[test]
    fn old_login_is_not_reported_as_a_lack_of_rights() {
        assert_eq!(Problem::from(Reason::LoginTooOld.status("x")), Problem::LoginTooOld("x".to_owned()));
    }
}
