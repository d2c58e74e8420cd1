//! Hands the user a file with a secret that an action has generated, such as a host's credential.
//!
//! The file is kept in memory until the session that ran the action downloads it, once. It is never part of a page, so
//! neither a reload nor the browser's history shows it again.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::extract::{Path, State};
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::get;
use maud::{Html, html};
use parking_lot::Mutex;
use uuid::Uuid;

use super::action::Done;
use crate::context::Context;
use crate::view::{self, Page, Section, Tone};

const PATH: &str = "/actions/downloads";

/// Long enough for an interruption. After it, a browser that was left open no longer gives the file away.
const LIFETIME: Duration = Duration::from_mins(15);

/// As many as a cluster can have credentials. Beyond it, the oldest file is dropped.
const DOWNLOADS_MAX: usize = 1000;

/// The same for one user, who must not be able to displace the files of the others.
const USER_DOWNLOADS_MAX: usize = 32;

#[derive(Clone, PartialEq, Eq)]
pub(super) struct Download {
    pub(super) title: String,
    /// Must need no escaping.
    pub(super) file_name: String,
    /// `None` once the file has been downloaded.
    pub(super) contents: Option<Vec<u8>>,
    /// What to do with the file, which ends in `command`. It may contain `code` spans.
    pub(super) instructions: String,
    pub(super) command: String,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download").field("file_name", &self.file_name).finish_non_exhaustive()
    }
}

struct Entry {
    id: String,
    user: String,
    /// The CSRF token, which only one session has.
    session: String,
    expires_at: SystemTime,
    download: Download,
    next_url: String,
}

#[derive(Default)]
pub(super) struct Downloads {
    /// Oldest first.
    entries: Mutex<VecDeque<Entry>>,
}

impl Downloads {
    /// Takes the file out of `done`, if it has one, and sends the user to its page instead.
    pub(super) fn hold(&self, user: String, session: String, now: SystemTime, done: Done) -> Done {
        let Some(download) = done.download else { return done };
        let id = Uuid::new_v4().to_string();
        let url = format!("{PATH}/{id}");
        let mut entries = self.entries.lock();
        entries.retain(|entry| now < entry.expires_at);
        let own = Vec::from_iter((0..entries.len()).filter(|index| entries[*index].user == user));
        if own.len() == USER_DOWNLOADS_MAX {
            entries.remove(own[0]);
        } else if entries.len() == DOWNLOADS_MAX {
            entries.pop_front();
        }
        entries.push_back(Entry {
            id,
            user,
            session,
            expires_at: now + LIFETIME,
            download,
            next_url: done.url,
        });
        Done::new(url, done.message)
    }

    fn with_entry<T>(
        &self,
        id: &str,
        session: &str,
        now: SystemTime,
        read: impl FnOnce(&mut Entry) -> T,
    ) -> Option<T> {
        let mut entries = self.entries.lock();
        entries.retain(|entry| now < entry.expires_at);
        entries.iter_mut().find(|entry| entry.id == id && entry.session == session).map(read)
    }

    /// Returns the name and the contents of a file, the first time.
    fn take(&self, id: &str, session: &str, now: SystemTime) -> Option<(String, Vec<u8>)> {
        self.with_entry(id, session, now, |Entry { download, .. }| {
            Some((download.file_name.clone(), download.contents.take()?))
        })?
    }
}

pub(super) fn routes(downloads: Arc<Downloads>) -> Router {
    // A browser may load a link in advance, so only a POST uses up the download.
    Router::new().route(&format!("{PATH}/{{id}}"), get(show).post(send)).with_state(downloads)
}

async fn show(cx: Context, State(downloads): State<Arc<Downloads>>, Path(id): Path<String>) -> Response {
    let page = downloads.with_entry(&id, &cx.csrf_token, cx.now, |entry| {
        Page::new(Section::Volumes, &entry.download.title, steps(&cx, entry))
    });
    let reason = "This file is no longer available. If you do not have it, remove the host's access, and add the host \
                  again under another name.";
    page.unwrap_or_else(|| view::not_found(Section::Volumes, reason)).render(&cx).await
}

async fn send(cx: Context, State(downloads): State<Arc<Downloads>>, Path(id): Path<String>) -> Response {
    match downloads.take(&id, &cx.csrf_token, cx.now) {
        Some((file_name, contents)) => attachment(&file_name, contents),
        None => Redirect::to(cx.uri.path()).into_response(),
    }
}

fn steps(cx: &Context, entry: &Entry) -> Html {
    let download = &entry.download;
    html! {
        div.card.action {
            h2 { "1. Download the file" }
            @if download.contents.is_some() {
                p {
                    "It contains a private key, of which the cluster has no copy. You can download it once, within "
                    (LIFETIME.as_secs() / 60) " minutes."
                }
                form method="post" action=(cx.uri.path()) {
                    input type="hidden" name="csrf_token" value=(cx.csrf_token);
                    button.button.primary type="submit" { "Download " (download.file_name) }
                }
            } @else {
                (view::callout(Tone::Info, html! {
                    code { (download.file_name) } " has been downloaded, and the console no longer has it."
                }))
            }
            h2 { "2. Use it" }
            p { (view::prose(&download.instructions)) }
            (view::command(&download.command))
            div.row { a.button href=(entry.next_url) { "Done" } }
        }
    }
}

/// `file_name` must need no escaping.
pub(super) fn attachment(file_name: &str, contents: Vec<u8>) -> Response {
    let headers = [
        (CONTENT_TYPE, "application/octet-stream".to_owned()),
        (CONTENT_DISPOSITION, format!("attachment; filename=\"{file_name}\"")),
    ];
    (headers, contents).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: SystemTime = SystemTime::UNIX_EPOCH;

    /// Returns the ID of a new file of the session `own`.
    fn hold(downloads: &Downloads, user: &str) -> String {
        let download = Download {
            title: String::new(),
            file_name: "web1.json".to_owned(),
            contents: Some(b"key".to_vec()),
            instructions: String::new(),
            command: String::new(),
        };
        let done = Done { download: Some(download), ..Done::new(String::new(), String::new()) };
        let done = downloads.hold(user.to_owned(), "own".to_owned(), START, done);
        assert_eq!(done.download, None);
        done.url.rsplit('/').next().expect("URL ends in the ID").to_owned()
    }

    #[test]
    fn file_is_returned_once_to_its_session_and_for_a_while() {
        let downloads = Downloads::default();
        let id = hold(&downloads, "alice");
        assert_eq!(downloads.take(&id, "other", START), None);
        assert_eq!(downloads.take(&id, "own", START), Some(("web1.json".to_owned(), b"key".to_vec())));
        assert_eq!(downloads.take(&id, "own", START), None);
        assert_eq!(downloads.take(&hold(&downloads, "alice"), "own", START + LIFETIME), None);
    }

    #[test]
    fn user_displaces_only_their_own_files() {
        let downloads = Downloads::default();
        let other = hold(&downloads, "alice");
        let ids = Vec::from_iter((0..DOWNLOADS_MAX).map(|_| hold(&downloads, "shop/")));
        assert!(downloads.take(&ids[0], "own", START).is_none());
        assert!(downloads.take(&other, "own", START).is_some());
    }

    #[test]
    fn files_are_limited() {
        let downloads = Downloads::default();
        let ids = Vec::from_iter((0..=DOWNLOADS_MAX).map(|user| hold(&downloads, &user.to_string())));
        assert!(downloads.take(&ids[0], "own", START).is_none());
        assert!(downloads.take(&ids[1], "own", START).is_some());
    }
}
