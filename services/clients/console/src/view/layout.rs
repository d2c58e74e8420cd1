//! The frame of every page: navigation, the health of the cluster, and banners.
//!
//! `assets/console.js` keeps the elements with `data-live` up to date.

use ashlar_proto::v1::Health;
use axum::http::StatusCode;
use axum::response::{self, IntoResponse, Response};
use maud::{DOCTYPE, Html, html};

use super::components::{NO_QUORUM_ID, empty_state};
use super::health::health_badge;
use super::icon::Icon;
use super::notice;
use super::status::{Tone, callout};
use super::text::{capitalize, prose};
use crate::assets;
use crate::cluster::{Reading, query};
use crate::context::{Context, Quorum};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Overview,
    Volumes,
    Nodes,
    Backups,
    Activity,
    Notifications,
}

impl Section {
    const ALL: [Self; 6] =
        [Self::Overview, Self::Volumes, Self::Nodes, Self::Backups, Self::Activity, Self::Notifications];

    pub(crate) fn is_visible(self, cx: &Context) -> bool {
        match self {
            Self::Nodes => cx.sees_cluster(),
            Self::Notifications => cx.sees_cluster() && cx.can_change(),
            Self::Overview | Self::Volumes | Self::Backups | Self::Activity => true,
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Overview => "Overview",
            Self::Volumes => "Volumes",
            Self::Nodes => "Nodes",
            Self::Backups => "Backups",
            Self::Activity => "Activity",
            Self::Notifications => "Notifications",
        }
    }

    fn path(self) -> &'static str {
        match self {
            Self::Overview => "/",
            Self::Volumes => "/volumes",
            Self::Nodes => "/nodes",
            Self::Backups => "/backups",
            Self::Activity => "/activity",
            Self::Notifications => "/notifications",
        }
    }

    fn icon(self) -> Icon {
        match self {
            Self::Overview => Icon::Overview,
            Self::Volumes => Icon::Volume,
            Self::Nodes => Icon::Node,
            Self::Backups => Icon::Backup,
            Self::Activity => Icon::Activity,
            Self::Notifications => Icon::Bell,
        }
    }
}

struct Breadcrumb {
    label: String,
    url: String,
}

/// A page for a user who has logged in.
pub(crate) struct Page {
    section: Section,
    title: String,
    body: Html,
    parents: Vec<Breadcrumb>,
    status: Option<Html>,
    subtitle: Option<Html>,
    actions: Option<Html>,
    is_live: bool,
    http_status: StatusCode,
}

impl Page {
    /// The elements of `body` are stacked, with a gap between them.
    pub(crate) fn new(section: Section, title: impl Into<String>, body: Html) -> Self {
        Self {
            section,
            title: title.into(),
            body,
            parents: Vec::new(),
            status: None,
            subtitle: None,
            actions: None,
            is_live: true,
            http_status: StatusCode::OK,
        }
    }

    /// Adds a link to the trail above the title.
    pub(crate) fn parent(mut self, label: impl Into<String>, url: impl Into<String>) -> Self {
        self.parents.push(Breadcrumb { label: label.into(), url: url.into() });
        self
    }

    /// Sets the badges beside the title.
    pub(crate) fn status(self, status: Html) -> Self {
        Self { status: Some(status), ..self }
    }

    pub(crate) fn subtitle(self, subtitle: Html) -> Self {
        Self { subtitle: Some(subtitle), ..self }
    }

    /// Sets the buttons beside the title. Viewers do not get them.
    pub(crate) fn actions(self, actions: Html) -> Self {
        Self { actions: Some(actions), ..self }
    }

    /// Keeps the body as it was loaded, as a form needs. The frame is still updated.
    pub(crate) fn fixed(self) -> Self {
        Self { is_live: false, ..self }
    }

    pub(crate) fn http_status(self, http_status: StatusCode) -> Self {
        Self { http_status, ..self }
    }

    pub(crate) async fn render(self, cx: &Context) -> Response {
        let health = cx.read(query::Health).await;
        let body = html! {
            a.skip-link href="#main" { "Skip to content" }
            div.shell {
                (sidebar(cx, self.section, &health))
                main id="main" tabindex="-1" {
                    div.banners role="alert" {
                        div id="offline-banner" hidden { (offline_banner()) }
                        div id="banner" data-live { (banner(&health, cx.quorum)) }
                    }
                    div.stack id="content" data-live[self.is_live] {
                        (notice::render(cx))
                        (self.heading(cx))
                        (self.body)
                    }
                }
            }
        };
        document(self.http_status, &self.title, body)
    }

    fn heading(&self, cx: &Context) -> Html {
        html! {
            div.page-head {
                div.page-title {
                    @if !self.parents.is_empty() {
                        nav.breadcrumbs aria-label="Breadcrumbs" {
                            @for parent in &self.parents { a href=(parent.url) { (parent.label) } }
                        }
                    }
                    div.row {
                        h1 { (self.title) }
                        @if let Some(status) = &self.status { (status) }
                    }
                    @if let Some(subtitle) = &self.subtitle { div.subtitle { (subtitle) } }
                }
                @if cx.can_change() {
                    @if let Some(actions) = &self.actions { div.row.page-actions { (actions) } }
                }
            }
        }
    }
}

pub(crate) fn not_found(section: Section, reason: &str) -> Page {
    let back = html! { a.button href=(section.path()) { "Go to " (section.label()) } };
    let body =
        html! { div.card { (empty_state("There is nothing at this address", &capitalize(reason), back)) } };
    Page::new(section, "Not found", body).http_status(StatusCode::NOT_FOUND)
}

/// Renders a page without navigation or data from the cluster, for a user who may not have logged in.
pub(crate) fn standalone_page(status: StatusCode, title: &str, body: Html) -> Response {
    let body = html! {
        main.standalone {
            div.brand { (brand()) }
            div.card { div.card-body { h1 { (title) } (body) } }
        }
    };
    document(status, title, body)
}

fn document(status: StatusCode, title: &str, body: Html) -> Response {
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · Ashlar" }
                link rel="icon" type="image/svg+xml" href=(assets::icon_url());
                link rel="stylesheet" href=(assets::stylesheet_url());
                // Not deferred, so that the chosen theme applies before the first paint.
                script src=(assets::script_url()) {}
            }
            body { (body) div.visually-hidden id="announcement" role="status" {} }
        }
    };
    (status, response::Html(document.into_string())).into_response()
}

fn brand() -> Html {
    html! { img src=(assets::icon_url()) alt="" width="24" height="24"; span { "Ashlar" } }
}

fn sidebar(cx: &Context, current: Section, health: &Reading<Health>) -> Html {
    let sections = Section::ALL.into_iter().filter(|section| section.is_visible(cx));
    let access = if cx.can_change() { "Administrator" } else { "Read-only" };
    html! {
        header.sidebar {
            a.brand href="/" { (brand()) }
            nav.sections aria-label="Sections" {
                @for section in sections {
                    a href=(section.path()) aria-current=[(section == current).then_some("page")] {
                        (section.icon()) span { (section.label()) }
                    }
                }
            }
            a.cluster-health id="cluster-health" href="/" data-live {
                span.muted { "Health" }
                (health_badge(health))
            }
            div.account {
                div.account-name {
                    strong { (cx.user.name) }
                    span.muted { (access) @if let Some(project) = &cx.user.project { " in " (project) } }
                }
                button.icon-button.needs-script type="button" data-theme-toggle
                    aria-label="Switch between light and dark" title="Switch between light and dark" {
                    (Icon::Theme)
                }
                form method="post" action="/logout" {
                    input type="hidden" name="csrf_token" value=(cx.csrf_token);
                    button.icon-button aria-label="Log out" title="Log out" { (Icon::LogOut) }
                }
            }
        }
    }
}

/// The script reveals this banner when its polls fail.
fn offline_banner() -> Html {
    let message = html! {
        strong { "The console is not responding." }
        " This page shows the last known state, and updates when the connection is back."
    };
    callout(Tone::Critical, message)
}

fn banner(health: &Reading<Health>, quorum: Quorum) -> Html {
    if quorum == Quorum::Lost {
        let message = html! {
            strong { "The control plane has no quorum." }
            " Actions are disabled and failovers are blocked until a majority of the voters is back."
            " This page may be out of date."
        };
        return html! { div id=(NO_QUORUM_ID) { (callout(Tone::Critical, message)) } };
    }
    match health {
        Reading::Stale { reason, .. } | Reading::Unknown { reason } => {
            let message = html! {
                strong { "The current state of the cluster is unknown." }
                " " (prose(&capitalize(reason)))
            };
            callout(Tone::Warning, message)
        }
        Reading::Fresh(_) | Reading::NotFound { .. } | Reading::Forbidden { .. } => html! {},
    }
}
