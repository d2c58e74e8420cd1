//! The error with which the API asks a caller to confirm the consequences of a change (CONTROL C91).

use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt};

use crate::reason::{DOMAIN, Reason, truncate_message};

/// The value of a request's `confirmation` that accepts whatever the consequences are.
pub const CONFIRM_ANY: &str = "any";

/// The key of the token in the metadata of `ErrorInfo`.
const TOKEN_KEY: &str = "confirmation";

/// A change that was not made, because it has to be confirmed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// What the change would do, in sentences without a capital or a period.
    pub consequences: Vec<String>,
    /// The `confirmation` with which the request succeeds, as long as its consequences stay the same.
    pub token: String,
}

impl Question {
    pub fn to_status(&self) -> Status {
        let reason = Reason::ConfirmationRequired;
        let metadata = [(TOKEN_KEY.to_owned(), self.token.clone())];
        let mut details = ErrorDetails::with_error_info(reason.text(), DOMAIN, metadata);
        for consequence in &self.consequences {
            details.add_precondition_failure_violation(reason.text(), "", consequence);
        }
        let message = format!(
            "repeat the request with the confirmation {} to accept that {}",
            self.token,
            self.consequences.join("; ")
        );
        Status::with_error_details(reason.code(), truncate_message(message), details)
    }

    /// Returns the question that an error asks, if it asks one.
    pub fn from_status(status: &Status) -> Option<Self> {
        Reason::from_status(status).filter(|reason| *reason == Reason::ConfirmationRequired)?;
        let token = status.get_details_error_info()?.metadata.remove(TOKEN_KEY)?;
        let violations = status.get_details_precondition_failure()?.violations;
        Some(Self { consequences: violations.into_iter().map(|found| found.description).collect(), token })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn question_round_trips_through_status() {
        let question =
            Question { consequences: vec!["a".to_owned(), "b".to_owned()], token: "1f".to_owned() };
        assert_eq!(Question::from_status(&question.to_status()), Some(question));
        assert_eq!(Question::from_status(&Reason::NameTaken.status("x")), None);
    }
}
