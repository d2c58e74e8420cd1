//! The reasons for which a browser does not get in.

use std::time::Duration;

use ashlar_proto::delegation::InvalidDelegation;
use humantime::format_duration;

/// Each message is shown to the user, and contains no secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Denial {
    #[error(
        "This console has no passwords. You log in with a link that works once, and stay logged in by a cookie."
    )]
    NoSession,
    #[error("Your session has expired, or the console was restarted.")]
    SessionEnded,
    #[error("Your session has ended.")]
    LoggedOut,
    #[error("The cluster refused the login: {0}.")]
    Rejected(String),
    #[error("The console cannot reach the cluster to check your login: {0}.")]
    Unavailable(String),
    #[error("The console has reached its limit of logins. Try again in a few minutes.")]
    Busy,
    #[error("This link is not valid: {0}. Check that you have copied all of it.")]
    InvalidLink(#[from] InvalidDelegation),
    #[error("This link has been used, has expired, or is from an earlier start of the console.")]
    UnknownLink,
    #[error("This link has been used. Each browser needs a link of its own.")]
    UsedLink,
    #[error("This link has expired. If it is new, check the clock of the machine that created it.")]
    ExpiredLink,
    #[error(
        "This link is older than the console's start. If it is new, check the clock of the machine that created it."
    )]
    LinkPredatesStart,
    #[error(
        "This link is dated {} ahead of the console's clock. Reload this page after that time, or correct the clocks.",
        format_duration(*.0)
    )]
    EarlyLink(Duration),
    #[error("This link was created for a console with another address.")]
    ForeignLink,
}
