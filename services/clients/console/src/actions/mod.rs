//! The forms that change the cluster. `GET /actions/NAME` shows one, and `POST` to the same URL runs it.
//!
//! An [`Action`] loads the objects that its URL names by UID, describes its form, and makes its calls. Validation,
//! confirmation, repeated submissions and the display of errors are the same for all.

mod action;
mod backups;
mod command;
mod disks;
mod downloads;
mod form;
mod hosts;
mod nodes;
mod page;
mod policies;
mod problem;
mod projects;
mod rebuilds;
mod receivers;
mod snapshots;
mod submissions;
mod targets;
mod values;
mod volume_settings;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::extract::{Form, Query, State};
use axum::response::{IntoResponse as _, Redirect, Response};
use axum::routing::{MethodRouter, get};
use futures_util::TryFutureExt as _;

use self::action::{Action, Done, Source};
use self::downloads::Downloads;
use self::problem::Problem;
use self::submissions::{Submission, Submissions};
use self::values::{PREVIEW, Values};
use crate::context::{Context, Quorum};
use crate::view::notice;

/// How often a submission reads a stale state again. On a busy cluster, a refresh is sometimes only late.
const LOAD_ATTEMPTS: u32 = 40;

const LOAD_INTERVAL: Duration = Duration::from_millis(250);

type Parameters = BTreeMap<String, String>;

/// What all sessions share.
#[derive(Clone, Default)]
struct Shared {
    submissions: Arc<Submissions>,
    downloads: Arc<Downloads>,
}

pub(crate) fn routes() -> Router {
    let shared = Shared::default();
    Router::new()
        .route("/actions/create-volume", handlers::<volumes::Create>())
        .route("/actions/resize-volume", handlers::<volumes::Resize>())
        .route("/actions/delete-volume", handlers::<volumes::Delete>())
        .route("/actions/undelete-volume", handlers::<volumes::Undelete>())
        .route("/actions/create-snapshot", handlers::<snapshots::Create>())
        .route("/actions/clone-volume", handlers::<snapshots::CreateClone>())
        .route("/actions/revert-volume", handlers::<snapshots::Revert>())
        .route("/actions/back-up", handlers::<backups::Create>())
        .route("/actions/restore-backup", handlers::<backups::Restore>())
        .route("/actions/add-disk", handlers::<disks::Add>())
        .route("/actions/replace-disk", handlers::<disks::Replace>())
        .route("/actions/start-maintenance", handlers::<nodes::StartMaintenance>())
        .route("/actions/end-maintenance", handlers::<nodes::EndMaintenance>())
        .route("/actions/drain-node", handlers::<nodes::Drain>())
        .route("/actions/uncordon-node", handlers::<nodes::Uncordon>())
        .route("/actions/delete-snapshot", handlers::<snapshots::Delete>())
        .route("/actions/delete-backup", handlers::<backups::Delete>())
        .route("/actions/edit-volume", handlers::<volume_settings::Edit>())
        .route("/actions/start-rebuild", handlers::<rebuilds::Start>())
        .route("/actions/add-target", handlers::<targets::Add>())
        .route(targets::NEW_KEY_PATH, get(targets::new_key))
        .route("/actions/add-policy", handlers::<policies::Add>())
        .route("/actions/add-receiver", handlers::<receivers::Add>())
        .route("/actions/remove-receiver", handlers::<receivers::Remove>())
        .route("/actions/add-host", handlers::<hosts::Add>())
        .route("/actions/allow-host", handlers::<hosts::Allow>())
        .route("/actions/grant-host", handlers::<hosts::Grant>())
        .route("/actions/revoke-host", handlers::<hosts::Revoke>())
        .with_state(shared.clone())
        .merge(downloads::routes(shared.downloads))
}

fn handlers<A: Action>() -> MethodRouter<Shared> {
    get(open::<A>).post(submit::<A>)
}

async fn open<A: Action>(cx: Context, Query(query): Query<Parameters>) -> Response {
    show::<A>(&cx, Values::from_link(query), None).await
}

async fn submit<A: Action>(
    cx: Context,
    State(Shared { submissions, downloads }): State<Shared>,
    Query(query): Query<Parameters>,
    Form(body): Form<Parameters>,
) -> Response {
    let values = Values::from_link(query).with_submitted(body);
    if !values.get(PREVIEW).is_empty() {
        return show::<A>(&cx, values, None).await;
    }
    // A project counts as one user, because its administrators can create more credentials.
    let user = cx.user.project.as_ref().map_or_else(|| cx.user.name.clone(), |project| format!("{project}/"));
    let submission =
        Submission { user: user.clone(), path: cx.uri.path().to_owned(), values: values.clone() };
    let session = cx.csrf_token.clone();
    // A repeated submission leads to the same download, and no submission keeps a copy of the file.
    let work = perform::<A>(cx.clone(), values.clone())
        .map_ok(move |done| downloads.hold(user, session, SystemTime::now(), done));
    match submissions.run_once(submission, cx.now, work).await {
        Ok(done) => Redirect::to(&notice::attach(&cx, &done.url, &done.message)).into_response(),
        Err(problem) => show::<A>(&cx, values, Some(problem)).await,
    }
}

/// Renders the form, with the `problem` of its last submission.
async fn show<A: Action>(cx: &Context, mut values: Values, problem: Option<Problem>) -> Response {
    let mut source = Source::new(cx);
    let page = match A::load(&mut source, &values).await {
        Ok(action) => {
            let fields = action.fields(cx.now);
            form::fill_defaults(&fields, &mut values);
            let shown = page::Shown {
                form: action.form(cx, &values),
                variants: action.variants(),
                fields,
                values,
                problem,
                stale_reason: source.into_stale_reason(),
            };
            page::form(cx, A::SECTION, &shown)
        }
        Err(cause) => page::without_form(A::SECTION, &cause, problem.as_ref()),
    };
    page.render(cx).await
}

async fn perform<A: Action>(cx: Context, mut values: Values) -> Result<Done, Problem> {
    // The call would time out, and leave the user with an unknown outcome.
    if cx.quorum == Quorum::Lost {
        return Err(Problem::Unavailable(
            "Your request was not sent: the control plane has no quorum".to_owned(),
        ));
    }
    let action = load_for_submission::<A>(&cx, &values).await?;
    let fields = action.fields(cx.now);
    form::fill_defaults(&fields, &mut values);
    form::validate(&fields, &values)?;
    if let Some(confirmation) = action.form(&cx, &values).confirmation {
        confirmation.check(&values)?;
    }
    action.run(&cx, &values).await
}

/// A destructive action is confirmed only against the current state. For the others, the checks of the API suffice.
async fn load_for_submission<A: Action>(cx: &Context, values: &Values) -> Result<A, Problem> {
    let mut last_reason = String::new();
    for _ in 0..LOAD_ATTEMPTS {
        let mut source = Source::new(cx);
        let action = A::load(&mut source, values).await?;
        let is_destructive = action.form(cx, values).confirmation.is_some();
        match source.into_stale_reason() {
            Some(reason) if is_destructive => last_reason = reason,
            _ => return Ok(action),
        }
        tokio::time::sleep(LOAD_INTERVAL).await;
    }
    Err(Problem::Unavailable(format!("Your request was not sent: {last_reason}")))
}
