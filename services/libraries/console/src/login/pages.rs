//! The pages for a browser without a session. They show nothing about the cluster, and load no script.

use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};
use maud::{DOCTYPE, Markup, html};

use super::denial::Denial;
use crate::assets::{icon_url, stylesheet_url};

/// How a user gets a new link.
#[derive(Debug, Clone)]
pub(super) enum Remedy {
    /// From the terminal in which the console runs.
    Terminal,
    /// By signing one for the console at this origin.
    Sign(String),
}

/// The answer to a request that is not logged in.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(super) denial: Denial,
    pub(super) remedy: Remedy,
}

fn document(title: &str, content: &Markup) -> Html<String> {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · Ashlar" }
                link rel="icon" href=(icon_url());
                link rel="stylesheet" href=(stylesheet_url());
            }
            body.login {
                main {
                    p.login-brand { img src=(icon_url()) alt="" width="28" height="28"; "Ashlar" }
                    h1 { (title) }
                    (content)
                }
            }
        }
    };
    Html(page.into_string())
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
    document("Log in to the console", &content).into_response()
}

fn instructions(remedy: &Remedy) -> Markup {
    html! {
        @match remedy {
            Remedy::Terminal => {
                p { "For a new link, press Enter in the terminal in which the console runs, or run:" }
                pre { code { "ashlar console" } }
            }
            Remedy::Sign(origin) => {
                p { "For a new link, run this on a machine that has your credential:" }
                pre { code { "ashlar console login " (origin) } }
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
            Denial::SessionEnded => (StatusCode::UNAUTHORIZED, "Log in again"),
            Denial::Rejected(_) => (StatusCode::UNAUTHORIZED, "Login refused"),
            Denial::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "Cluster unreachable"),
            Denial::Busy => (StatusCode::SERVICE_UNAVAILABLE, "Too many logins"),
            Denial::InvalidLink(_)
            | Denial::UnknownLink
            | Denial::UsedLink
            | Denial::ExpiredLink
            | Denial::LinkPredatesStart
            | Denial::EarlyLink(_)
            | Denial::ForeignLink => (StatusCode::UNAUTHORIZED, "This link does not work"),
        };
        let content = html! {
            p { (self.denial) }
            @if status == StatusCode::SERVICE_UNAVAILABLE {
                p { "Reload this page to try again." }
            } @else {
                (instructions(&self.remedy))
            }
        };
        (status, document(title, &content)).into_response()
    }
}
