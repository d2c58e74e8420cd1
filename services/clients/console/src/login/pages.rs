//! The pages for a browser without a session. They show nothing about the cluster.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use maud::{Html, html};

use super::denial::Denial;
use crate::view::{command, prose, standalone_page};

/// How a user gets a new link.
#[derive(Debug, Clone)]
pub(super) enum Remedy {
    /// From the terminal in which the console runs.
    Terminal,
    /// By creating one for the console at this origin.
    Create(String),
}

/// The answer to a request that is not logged in.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(super) denial: Denial,
    pub(super) remedy: Remedy,
}

/// The page of a link. Only its button uses the link up, because chats and mail scanners open links too.
pub(super) fn confirmation(token: &str) -> Response {
    let content = html! {
        p { "This link works once. Use it in the browser that you want to work in." }
        form id="login" method="post" action="/login" {
            input type="hidden" name="token" value=(token);
            button.button.primary type="submit" autofocus { "Log in" }
        }
    };
    standalone_page(StatusCode::OK, "Log in to the console", content)
}

fn instructions(remedy: &Remedy) -> Html {
    html! {
        @match remedy {
            Remedy::Terminal => {
                p { "For a new link, press Enter in the terminal in which you started the console, or start another:" }
                (command("ashlar console"))
            }
            Remedy::Create(origin) => {
                p { "For a new link, run this on a machine that has your credential:" }
                (command(&format!("ashlar console login {origin}")))
                p { "Add " code { "--ttl 30d" } " to stay logged in for 30 days instead of 12 hours." }
                p.muted { "An administrator can create a credential with " code { "ashlar credential create" } "." }
            }
        }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let (status, title) = match self.denial {
            Denial::NoSession => (StatusCode::UNAUTHORIZED, "Log in to the console"),
            Denial::LoggedOut => (StatusCode::OK, "Logged out"),
            Denial::NotRevoked { .. } | Denial::NotChecked(_) => {
                (StatusCode::OK, "Logged out, but not revoked yet")
            }
            Denial::SessionEnded => (StatusCode::UNAUTHORIZED, "Log in again"),
            Denial::Rejected(_) => (StatusCode::UNAUTHORIZED, "Login refused"),
            Denial::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "Cluster unavailable"),
            Denial::InvalidLink | Denial::UnknownLink => {
                (StatusCode::UNAUTHORIZED, "This link does not work")
            }
        };
        let content = html! {
            p { (prose(&self.denial.to_string())) }
            @if status == StatusCode::SERVICE_UNAVAILABLE {
                p { "Reload this page to try again." }
            } @else {
                (instructions(&self.remedy))
            }
        };
        standalone_page(status, title, content)
    }
}
