//! The reasons for which a browser does not get in.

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
    #[error(
        "This console no longer accepts your login, but the cluster has not revoked it yet. The console \
         keeps trying. If it restarts before it succeeds, run `ashlar credential delete {name}`."
    )]
    NotRevoked { name: String },
    #[error(
        "This browser no longer has your login, but the cluster could not be asked to revoke it: {0}. Find it with \
         `ashlar credential list`, and delete it."
    )]
    NotChecked(String),
    #[error("The cluster refused the login: {0}.")]
    Rejected(String),
    #[error("The cluster cannot check your login: {0}.")]
    Unavailable(String),
    #[error("This link is incomplete or damaged. Check that you have copied all of it.")]
    InvalidLink,
    #[error("This link has been used, has expired, or is from an earlier start of the console.")]
    UnknownLink,
}
